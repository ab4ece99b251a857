//! What macOS does in place of each call. `linux.rs` says what they are for.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use socket2::SockRef;
use tokio::process::Command;
use tokio::signal::unix::{SignalKind, signal};

/// `OPEN_MAX`. The kernel may refuse more, which would leave the default of 256.
pub(crate) const OPEN_FILES_MAX: Option<u64> = Some(10_240);

/// No call can tell, so every read goes to the blocking pool.
pub(crate) fn read_if_cached(_: &File, _buffer: &mut [u8], _offset: u64) -> bool {
    false
}

/// Leaves the cache to the kernel.
pub(crate) fn drop_from_cache(_: &File, _offset: u64, _length: u64) {}

/// Sets no limit: the clients of `flotilla dev` are on the same machine.
pub(crate) fn limit_stall(_: &SockRef<'_>, _: Duration) -> io::Result<()> {
    Ok(())
}

/// Leaves the size of the buffer to the kernel.
pub(crate) fn limit_unsent(_: &SockRef<'_>, _bytes: u32) -> io::Result<()> {
    Ok(())
}

/// Only the kubelet's directories are checked, and a Mac has none.
pub(crate) fn is_mounted_noexec(_: &Path) -> Option<bool> {
    None
}

/// The path relative to the current directory, if it is below that.
pub(crate) fn short_path(directory: &Path, _handle: &File) -> PathBuf {
    let current = std::env::current_dir().unwrap_or_default();
    directory.strip_prefix(current).unwrap_or(directory).to_owned()
}

/// There is no such signal, so a child outlives a parent that is killed.
pub(crate) fn end_with_this_thread(_: &mut Command) {}

/// Waits for SIGHUP, so that the caller can stop its children.
pub(crate) async fn terminal_closed() {
    match signal(SignalKind::hangup()) {
        Ok(mut hangup) => hangup.recv().await.unwrap_or_default(),
        Err(_) => std::future::pending().await,
    }
}
