//! The calls that only Linux has. Servers run on Linux; on macOS, the commands and `flotilla dev` do without these.

#[cfg_attr(target_os = "linux", path = "linux.rs")]
#[cfg_attr(not(target_os = "linux"), path = "macos.rs")]
mod calls;

pub(crate) use calls::{
    OPEN_FILES_MAX, drop_from_cache, end_with_this_thread, is_mounted_noexec, limit_stall, limit_unsent,
    read_if_cached, short_path, terminal_closed,
};
