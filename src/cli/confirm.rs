//! Asks the person at the terminal before a change that is hard to take back.

use std::fs::File;
use std::io::{BufRead as _, BufReader, IsTerminal as _};

use super::output::prompt;

/// Asks a question. `None` if nobody can answer. If `is_piped`, standard input had other data.
pub(super) async fn ask(question: &'static str, is_piped: bool) -> anyhow::Result<Option<bool>> {
    let is_watched = std::io::stderr().is_terminal() && (is_piped || std::io::stdin().is_terminal());
    let Some(terminal) = is_watched.then(|| File::open("/dev/tty").ok()).flatten() else { return Ok(None) };
    let read = tokio::task::spawn_blocking(move || {
        prompt(format_args!("{question} [y/N]"));
        let mut typed = String::new();
        BufReader::new(terminal).read_line(&mut typed).map(|_| typed)
    });
    Ok(Some(matches!(read.await??.trim().to_lowercase().as_str(), "y" | "yes")))
}
