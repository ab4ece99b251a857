//! SIGTERM and SIGINT, from the first line of the program on.
#![allow(unsafe_code)]

use std::mem::MaybeUninit;
use std::ptr;

use anyhow::Context as _;
use libc::{SIGINT, SIGTERM, c_int, sighandler_t};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

/// Lets both signals end the first process of a container, as they end any other process. The kernel drops the signals for
/// which that process has no handler. Once a command listens for a signal, it decides what happens.
pub(crate) fn end_first_process() {
    if std::process::id() == 1 {
        for number in [SIGTERM, SIGINT] {
            // SAFETY: the handler only calls functions that are async-signal-safe.
            unsafe { libc::signal(number, end as *const () as sighandler_t) };
        }
    }
}

/// Listens for both signals from now on. The token is cancelled by the first one, so it counts however late somebody looks.
pub(crate) fn stop_request() -> anyhow::Result<CancellationToken> {
    let mut terminate = signal(SignalKind::terminate()).context("cannot wait for SIGTERM")?;
    let mut interrupt = signal(SignalKind::interrupt()).context("cannot wait for SIGINT")?;
    let requested = CancellationToken::new();
    let token = requested.clone();
    tokio::spawn(async move {
        tokio::select! { _ = terminate.recv() => {}, _ = interrupt.recv() => {} }
        token.cancel();
    });
    Ok(requested)
}

/// Exits with the status that shells report for this signal. tokio's handler also calls the one that it has replaced, so this
/// one only acts while it is installed itself.
extern "C" fn end(number: c_int) {
    let mut installed = MaybeUninit::<libc::sigaction>::zeroed();
    // SAFETY: zeros are a valid `sigaction`, and the call only writes to it. Both functions are async-signal-safe.
    unsafe {
        libc::sigaction(number, ptr::null(), installed.as_mut_ptr());
        if installed.assume_init_ref().sa_sigaction == end as *const () as sighandler_t {
            libc::_exit(128 + number);
        }
    }
}
