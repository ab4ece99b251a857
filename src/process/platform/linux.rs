//! The calls on Linux.

#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::num::NonZeroU64;
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{Advice, StatVfsMountFlags, fadvise, statvfs};
use rustix::io::{Errno, ReadWriteFlags, preadv2};
use rustix::process::{Signal, getpid, getppid, set_parent_process_death_signal};
use socket2::SockRef;
use tokio::process::Command;

/// How many open files a process can ask for if it has no hard limit; `None` for any number.
pub(crate) const OPEN_FILES_MAX: Option<u64> = None;

/// Fills `buffer` from the page cache, without waiting for the disk. Returns whether all bytes were there.
pub(crate) fn read_if_cached(file: &File, buffer: &mut [u8], offset: u64) -> bool {
    let length = buffer.len();
    preadv2(file, &mut [io::IoSliceMut::new(buffer)], offset, ReadWriteFlags::NOWAIT) == Ok(length)
}

/// Advises the kernel that a range of a file will not be read again.
pub(crate) fn drop_from_cache(file: &File, offset: u64, length: u64) {
    let _ = fadvise(file, offset, NonZeroU64::new(length), Advice::DontNeed);
}

/// Makes the kernel close a connection whose other end accepts no data for this long.
pub(crate) fn limit_stall(socket: &SockRef<'_>, timeout: Duration) -> io::Result<()> {
    socket.set_tcp_user_timeout(Some(timeout))
}

/// Limits how many bytes the kernel accepts beyond those that it can send at once.
pub(crate) fn limit_unsent(socket: &SockRef<'_>, bytes: u32) -> io::Result<()> {
    socket.set_tcp_notsent_lowat(bytes)
}

/// Whether the mount of a path forbids running programs; `None` if the path does not exist.
pub(crate) fn is_mounted_noexec(path: &Path) -> Option<bool> {
    Some(statvfs(path).ok()?.f_flag.contains(StatVfsMountFlags::NOEXEC))
}

/// A path to an open directory that fits into the address of a socket, which has about 100 bytes.
pub(crate) fn short_path(_directory: &Path, handle: &File) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}", handle.as_raw_fd()))
}

/// Makes the kernel send SIGTERM to the child when the calling thread dies, even if this process is killed.
///
/// The request ends with the child. So a process that someone else starts with the same command line does not depend on us.
pub(crate) fn end_with_this_thread(command: &mut Command) {
    let parent = getpid();
    let ask = move || {
        set_parent_process_death_signal(Some(Signal::TERM))?;
        // If the parent died before the request, the signal would never be sent.
        if getppid() != Some(parent) {
            return Err(Errno::SRCH.into());
        }
        Ok(())
    };
    // SAFETY: only async-signal-safe work is allowed between fork and exec. The closure makes two system calls,
    // allocates nothing and takes no lock.
    unsafe { command.pre_exec(ask) };
}

/// Never returns: SIGHUP ends the process, and [`end_with_this_thread`] its children.
pub(crate) async fn terminal_closed() {
    std::future::pending().await
}
