//! The value of `--user`, and passwords that are typed at a terminal.

use std::fmt;
use std::fs::File;
use std::io::{BufRead as _, BufReader, IsTerminal as _, Write as _};
use std::sync::{Arc, OnceLock};

use anyhow::{Context as _, ensure};
use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};

use crate::terminal::output::without_status_line;
use crate::values::{password, text};

/// `NAME:PASSWORD`, or a name whose password is asked for. No message repeats it, because a name alone may be a token.
#[derive(Clone)]
pub(crate) struct UserOption {
    name: String,
    /// Shared by all copies.
    password: Arc<OnceLock<String>>,
}

impl UserOption {
    pub(crate) fn new(name: &str, password: &str) -> Self {
        Self { name: name.to_owned(), password: Arc::new(password.to_owned().into()) }
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// `None` until it is typed.
    pub(crate) fn password(&self) -> Option<&str> {
        self.password.get().map(String::as_str)
    }

    /// Asks for the password if there is none.
    pub(crate) fn complete(&self) -> anyhow::Result<()> {
        if self.password.get().is_none() {
            let typed = ask("Password").context("--user or FLOTILLA_USER: expected NAME:PASSWORD")?;
            self.password.get_or_init(|| typed);
        }
        Ok(())
    }

    /// Whether this is what `FLOTILLA_USER` holds. Otherwise, it is from the command line.
    pub(crate) fn is_from_environment(&self) -> bool {
        let Ok(text) = std::env::var("FLOTILLA_USER") else { return false };
        let variable = Self::from(text.as_str());
        variable.name == self.name && variable.password().is_none_or(|password| self.password() == Some(password))
    }

    /// `NAME:PASSWORD`
    pub(crate) fn credentials(&self) -> String {
        format!("{}:{}", self.name, self.password.get().map_or("", String::as_str))
    }
}

impl From<&str> for UserOption {
    fn from(text: &str) -> Self {
        match password::login(text).and_then(|login| login.split_once(':')) {
            Some((name, password)) => Self::new(name, password),
            None => Self { name: text::bare(text).to_owned(), password: Arc::default() },
        }
    }
}

impl fmt::Debug for UserOption {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("UserOption").finish_non_exhaustive()
    }
}

/// Reads a line from the terminal without showing it. Standard input stays free for documents.
pub(crate) fn ask(prompt: &str) -> anyhow::Result<String> {
    // A script that collects the messages must fail instead of waiting.
    let terminal = if std::io::stderr().is_terminal() {
        File::options().read(true).write(true).open("/dev/tty").ok()
    } else {
        None
    };
    let mut terminal = terminal.context("there is no terminal to ask for the password")?;

    // rpassword prints the prompt before it turns off the echo, so it would show a password that a script sends at once.
    let before = tcgetattr(&terminal)?;
    let mut hidden = before.clone();
    hidden.local_modes = (before.local_modes - LocalModes::ECHO) | LocalModes::ECHONL;
    tcsetattr(&terminal, OptionalActions::Now, &hidden)?;
    let mut line = String::new();
    let read = without_status_line(|| {
        write!(terminal, "{prompt}: ").and_then(|()| BufReader::new(&terminal).read_line(&mut line))
    });
    tcsetattr(&terminal, OptionalActions::Now, &before)?;
    ensure!(read? > 0, "no password was typed");
    Ok(line.trim_end_matches(['\r', '\n']).to_owned())
}
