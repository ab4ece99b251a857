//! What commands print: lines, tables and errors.

use std::fmt::Display;
use std::io::Write as _;
use std::os::fd::AsFd as _;

use comfy_table::{Table, presets};
use tokio::io::Interest;
use tokio::net::unix::pipe;

/// Returns `1 manifest` or `2 manifests`.
pub(super) fn counted<N: Display + PartialEq + From<u8>>(count: N, what: &str) -> String {
    format!("{count} {what}{}", if count == N::from(1) { "" } else { "s" })
}

/// A table without lines between its cells.
pub(super) fn table<const N: usize>(heads: [&str; N]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    table.set_header(heads);
    table
}

/// Prints a line to standard output. A closed pipe is ignored, and the command continues. If the line cannot be written
/// for another reason, such as a full disk, the process exits, because incomplete output must not look complete.
pub(super) fn say(line: impl Display) {
    if let Err(error) = writeln!(std::io::stdout(), "{line}").and_then(|()| std::io::stdout().flush())
        && error.kind() != std::io::ErrorKind::BrokenPipe
    {
        complain(format_args!("cannot write the output: {error}"));
        std::process::exit(1);
    }
}

/// Waits until the reader of standard output has closed it, as after `| head -1`. Waits forever if it is a file or a
/// terminal.
pub(super) async fn output_closed() {
    // The checked variant would make standard output non-blocking, also for `say`.
    match std::io::stdout().as_fd().try_clone_to_owned().and_then(pipe::Sender::from_owned_fd_unchecked) {
        // epoll reports an error for a pipe without a reader, even if nothing is written.
        Ok(output) => while output.ready(Interest::ERROR).await.is_ok_and(|ready| !ready.is_error()) {},
        Err(_) => std::future::pending().await,
    }
}

/// The name under which this program was started, for commands that it suggests.
pub(super) fn program() -> String {
    std::env::args().next().unwrap_or_else(|| "flotilla".to_owned())
}

/// Prints an error or a warning to standard error, without passwords in URLs.
pub(super) fn complain(line: impl Display) {
    let _ = writeln!(std::io::stderr(), "flotilla: {}", crate::values::url::without_logins(&line.to_string()));
}
