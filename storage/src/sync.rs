//! The only module with unsafe code or with calls that only Linux has. It makes sled's flush reach the disk, starts
//! write-back early, and opens files for direct I/O.
//!
//! sled 0.34 ends a flush with `sync_file_range`, which neither flushes the device nor makes a new file length durable
//! (measured with strace; sled issues 1351 and 1452). This module defines that C symbol and calls `fdatasync` instead.
//! Whenever a database is opened, it verifies that the linker has chosen this definition. On macOS, sled syncs the
//! whole file by itself.

#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::error::StorageError;

/// Whether sled's syncs pass through this module, which counts them.
pub(crate) const COUNTS_SYNCS: bool = cfg!(target_os = "linux");

static CALLS: AtomicU64 = AtomicU64::new(0);

/// Replaces the C library's function with this name in the whole program, and really syncs.
///
/// Returns the result of `fdatasync` and leaves its `errno`. The range is ignored: syncing more is always correct.
// SAFETY: the name and signature are the C library's, and callers may rely on no more than its contract, which
// fdatasync of the whole file fulfils and exceeds. Nothing else in the program defines the symbol.
#[cfg(target_os = "linux")]
#[unsafe(no_mangle)]
pub extern "C" fn sync_file_range(
    fd: libc::c_int,
    _offset: libc::off64_t,
    _nbytes: libc::off64_t,
    _flags: libc::c_uint,
) -> libc::c_int {
    CALLS.fetch_add(1, Ordering::Relaxed);
    // SAFETY: fdatasync does not access our memory, and returns EBADF for an invalid descriptor.
    unsafe { libc::fdatasync(fd) }
}

/// How many times sled has synced in this process.
pub fn sync_calls() -> u64 {
    CALLS.load(Ordering::Relaxed)
}

/// Fails with `SyncNotDurable` unless sled is linked to this module's [`sync_file_range`].
#[cfg(target_os = "linux")]
pub(crate) fn check_linked() -> Result<(), StorageError> {
    type Sync = unsafe extern "C" fn(libc::c_int, libc::off64_t, libc::off64_t, libc::c_uint) -> libc::c_int;
    let linked: Sync = libc::sync_file_range;
    let ours: Sync = sync_file_range;
    // black_box: this must compare the addresses that the linker has chosen, not what the compiler assumes.
    if std::hint::black_box(linked) as usize == std::hint::black_box(ours) as usize {
        Ok(())
    } else {
        Err(StorageError::SyncNotDurable)
    }
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn check_linked() -> Result<(), StorageError> {
    Ok(())
}

/// Opens a file for writes that bypass the page cache.
#[cfg(target_os = "linux")]
pub(crate) fn open_direct(path: &Path) -> io::Result<File> {
    use std::os::unix::fs::OpenOptionsExt as _;

    File::options().write(true).custom_flags(libc::O_DIRECT).open(path)
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn open_direct(_: &Path) -> io::Result<File> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Asks the kernel to start writing a range of dirty pages, without waiting, so that the final sync is short.
///
/// This is only a hint, so a failure is not reported. Only the later sync makes the data durable.
#[cfg(target_os = "linux")]
pub(crate) fn start_writeback(file: &File, offset: u64, length: u64) {
    use std::os::fd::AsRawFd as _;

    // A raw system call, because the C symbol with this name is the function above, which would wait for the device.
    // Other architectures order or split the arguments differently. There, the final sync just takes longer.
    #[cfg(any(target_arch = "x86_64", target_arch = "aarch64", target_arch = "riscv64"))]
    // SAFETY: the descriptor is open as long as `file` is borrowed, and no memory is passed.
    unsafe {
        libc::syscall(
            libc::SYS_sync_file_range,
            file.as_raw_fd() as libc::c_long,
            offset as libc::c_long,
            length as libc::c_long,
            libc::SYNC_FILE_RANGE_WRITE as libc::c_long,
        );
    }
    #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64", target_arch = "riscv64")))]
    let _ = (file.as_raw_fd(), offset, length);
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn start_writeback(_: &File, _offset: u64, _length: u64) {}
