//! What commands print: lines, tables and errors. No other file prints, so that all foreign text is [`escape`]d.

use std::fmt::Display;
use std::io::{BufRead, IsTerminal as _, Write as _};
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::fs::FileType;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::Interest;
use tokio::net::unix::pipe;

pub(crate) use super::table::{facts, is_fitted, table, time};
use crate::values::escape;
pub(crate) use crate::values::text::counted;
use crate::values::url::without_logins;

/// Whether standard output is reserved for JSON.
static IS_JSON: AtomicBool = AtomicBool::new(false);

static STATUS_LINE: LazyLock<Mutex<StatusLine>> =
    LazyLock::new(|| Mutex::new(StatusLine { is_shown: false, is_suspended: false, last_output: Instant::now() }));

/// Whether standard output is a file. Other output may reach the terminal, also through a pipe.
static IS_OUTPUT_TO_FILE: LazyLock<bool> = LazyLock::new(|| {
    rustix::fs::fstat(std::io::stdout())
        .is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile)
});

/// Returns to the beginning of the line, and erases it.
const ERASE_LINE: &str = "\r\x1b[K";

/// The last line of the terminal, which shows the progress.
struct StatusLine {
    /// If so, it must be erased before anything is printed.
    is_shown: bool,
    /// Whether something else uses the terminal.
    is_suspended: bool,
    last_output: Instant,
}

impl StatusLine {
    fn erase(&mut self) {
        if std::mem::take(&mut self.is_shown) {
            let _ = write!(std::io::stderr(), "{ERASE_LINE}");
        }
    }
}

/// From now on, standard output only gets JSON. All text for people goes to standard error.
pub(crate) fn reserve_for_json() {
    IS_JSON.store(true, Ordering::Relaxed);
}

/// From now on, tables fit the terminal, if text for people goes to one.
pub(crate) fn fit_tables() {
    let is_json = IS_JSON.load(Ordering::Relaxed);
    let width = if is_json { terminal_width(std::io::stderr()) } else { terminal_width(std::io::stdout()) };
    if let Some(width) = width {
        super::table::fit_to(width);
    }
}

/// `None` if the stream is not a terminal.
fn terminal_width(stream: impl AsFd) -> Option<usize> {
    let size = rustix::termios::tcgetwinsize(stream).ok()?;
    // A terminal without a window has no size.
    Some(if size.ws_col == 0 { 80 } else { usize::from(size.ws_col) })
}

/// Prints one line to standard output. Line ends in it are escaped.
pub(crate) fn say(line: impl Display) {
    write_out(&escape::line(&line.to_string()));
}

/// Prints several lines, such as a table. It cannot tell our line ends from foreign ones: prefer [`say`] and [`say_answer`].
pub(crate) fn say_lines(text: impl Display) {
    write_out(&escape::lines(&text.to_string()));
}

/// Prints a document. Files and other programs get its exact bytes.
pub(crate) fn say_document(text: &str) {
    if std::io::stdout().is_terminal() { say_lines(text) } else { write_out(text) }
}

/// Prints the answer of a node as JSON, or as the lines that `text` makes of it. `text` only sees escaped fields.
pub(crate) fn say_answer<T: Serialize + DeserializeOwned>(
    answer: &T,
    as_json: bool,
    text: impl FnOnce(&T) -> String,
) -> anyhow::Result<()> {
    if as_json {
        return say_json(answer);
    }
    say_lines(text(escape::fields(answer)?.as_ref().unwrap_or(answer)));
    Ok(())
}

/// Says why a list is empty. That goes to standard error, because a script would take it for an entry.
pub(crate) fn say_empty(answer: &impl Serialize, as_json: bool, reason: impl Display) -> anyhow::Result<()> {
    complain(reason);
    if as_json { say_json(answer) } else { Ok(()) }
}

/// Prints a value as one line of JSON.
pub(crate) fn say_json(value: &impl Serialize) -> anyhow::Result<()> {
    write_stdout(&escape::line(&serde_json::to_string(value)?));
    Ok(())
}

fn write_out(text: &str) {
    if IS_JSON.load(Ordering::Relaxed) { write_stderr(&escape::lines(text)) } else { write_stdout(text) }
}

/// A closed pipe is ignored, and the command continues. If the text cannot be written for another reason, such as a full
/// disk, the process exits, because incomplete output must not look complete.
fn write_stdout(text: &str) {
    let write = || writeln!(std::io::stdout(), "{text}").and_then(|()| std::io::stdout().flush());
    let written = if *IS_OUTPUT_TO_FILE { write() } else { above_status_line(write) };
    if let Err(error) = written
        && error.kind() != std::io::ErrorKind::BrokenPipe
    {
        complain(format_args!("cannot write the output: {error}"));
        std::process::exit(1);
    }
}

/// Waits until the reader of standard output has closed it, as after `| head -1`. Waits forever if it is a file or a
/// terminal.
pub(crate) async fn output_closed() {
    // The checked variant would make standard output non-blocking, also for `say`.
    match std::io::stdout().as_fd().try_clone_to_owned().and_then(pipe::Sender::from_owned_fd_unchecked) {
        // epoll reports an error for a pipe without a reader, even if nothing is written.
        Ok(output) => while output.ready(Interest::ERROR).await.is_ok_and(|ready| !ready.is_error()) {},
        Err(_) => std::future::pending().await,
    }
}

/// The name under which this program was started, for commands that it suggests.
pub(crate) fn program() -> String {
    escape::argument(&std::env::args().next().unwrap_or_else(|| "flotilla".to_owned())).into_owned()
}

/// A path for a command that is suggested.
pub(crate) fn path_argument(path: &Path) -> String {
    escape::argument(&path.to_string_lossy()).into_owned()
}

/// Prints a warning or a note as one line to standard error, without passwords in URLs.
pub(crate) fn complain(line: impl Display) {
    progress(format_args!("flotilla: {}", without_logins(&line.to_string())));
}

/// Prints why a command has failed. Some errors quote a file or a log. Their further lines are indented, so that none can
/// pass for a message of its own.
pub(crate) fn complain_of(error: &anyhow::Error) {
    let text = format!("{error:#}");
    let text = without_logins(&text);
    for (number, line) in text.trim_end().split('\n').enumerate() {
        progress(format_args!("{}{line}", if number == 0 { "flotilla: " } else { "    " }));
    }
}

/// Prints one line to standard error. The command continues even if that is closed.
pub(crate) fn progress(line: impl Display) {
    write_stderr(&escape::line(&line.to_string()));
}

fn write_stderr(text: &str) {
    let _ = above_status_line(|| writeln!(std::io::stderr(), "{text}"));
}

/// How many columns a status line may have; `None` unless standard error is a terminal that can redraw one.
pub(super) fn status_line_width() -> Option<usize> {
    // The last column would wrap the line.
    let width = terminal_width(std::io::stderr())? - 1;
    std::env::var_os("TERM").is_none_or(|name| name != "dumb").then_some(width)
}

/// Replaces the status line at the bottom of the terminal. An empty line erases it, and so does any other output.
pub(super) fn show_status_line(line: &str) {
    let mut status = STATUS_LINE.lock();
    if line.is_empty() {
        status.erase();
    } else if !status.is_suspended {
        let _ = std::io::stderr().write_all(format!("{ERASE_LINE}{}", escape::line(line)).as_bytes());
        status.is_shown = true;
    }
}

/// For how long nothing but the status line has been printed.
pub(super) fn time_without_output() -> Duration {
    STATUS_LINE.lock().last_output.elapsed()
}

/// Erases the status line, if there is one, and keeps it away during `write`.
fn above_status_line<T>(write: impl FnOnce() -> T) -> T {
    let mut status = STATUS_LINE.lock();
    status.erase();
    let written = write();
    status.last_output = Instant::now();
    written
}

/// Erases the status line for good.
pub(crate) fn end_status_line() {
    let mut status = STATUS_LINE.lock();
    status.erase();
    status.is_suspended = true;
}

/// Leaves the terminal to `work`, which waits for a person or runs another program.
pub(crate) fn without_status_line<T>(work: impl FnOnce() -> T) -> T {
    end_status_line();
    let result = work();
    let mut status = STATUS_LINE.lock();
    status.is_suspended = false;
    status.last_output = Instant::now();
    result
}

/// Prints a question to standard error, and reads one line as its answer.
pub(crate) fn prompt(question: impl Display, mut keyboard: impl BufRead) -> std::io::Result<String> {
    without_status_line(|| {
        let _ = write!(std::io::stderr(), "{} ", escape::line(&question.to_string()));
        let mut typed = String::new();
        keyboard.read_line(&mut typed)?;
        Ok(typed.trim().to_owned())
    })
}
