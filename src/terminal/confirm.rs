//! Asks the person at the terminal before a change that is hard to take back. A question that nobody can answer means no.

use std::fs::File;
use std::io::{BufReader, IsTerminal as _};

use anyhow::bail;

use super::output::prompt;

/// Asks whether to go on. `unchanged` says what has not happened otherwise, such as "Nothing was deleted".
///
/// # Errors
/// The answer is no, or nobody can answer.
pub(crate) async fn require(question: &'static str, unchanged: &str) -> anyhow::Result<()> {
    check(ask(question, false).await?, unchanged)
}

/// As [`require`], for a command that has read other data from standard input.
pub(crate) async fn require_after_pipe(question: &'static str, unchanged: &str) -> anyhow::Result<()> {
    check(ask(question, true).await?, unchanged)
}

/// Offers something that the command can do without. If nobody can answer, the offer is declined.
pub(crate) async fn offer(question: &'static str) -> anyhow::Result<bool> {
    Ok(ask(question, false).await? == Some(true))
}

fn check(answer: Option<bool>, unchanged: &str) -> anyhow::Result<()> {
    match answer {
        Some(true) => Ok(()),
        Some(false) => bail!("{unchanged}"),
        None => bail!("{unchanged}, because this needs a confirmation, and there is no terminal to ask in: add --yes"),
    }
}

/// `None` if nobody can answer. If `is_piped`, standard input had other data.
async fn ask(question: &'static str, is_piped: bool) -> anyhow::Result<Option<bool>> {
    let is_watched = std::io::stderr().is_terminal() && (is_piped || std::io::stdin().is_terminal());
    let Some(terminal) = is_watched.then(|| File::open("/dev/tty").ok()).flatten() else { return Ok(None) };
    let read = tokio::task::spawn_blocking(move || prompt(format_args!("{question} [y/N]"), BufReader::new(terminal)));
    Ok(Some(matches!(read.await??.to_lowercase().as_str(), "y" | "yes")))
}
