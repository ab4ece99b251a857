//! Puts the log lines of the nodes, and their panics, into the history.

use std::cell::Cell;
use std::io;

use tracing::Level;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

use crate::history::{Event, History, Id};

thread_local! {
    static RUNNING: Cell<Option<Id>> = const { Cell::new(None) };
}

/// From now on, everything that this process logs goes to the history.
pub(crate) fn capture(history: &History) {
    let lines = history.clone();
    let panics = history.clone();
    let format = tracing_subscriber::fmt::layer().without_time().with_target(false).with_level(false).with_ansi(false);
    let layer = format.with_writer(move || Lines(lines.clone()));
    tracing_subscriber::registry().with(layer).with(Targets::new().with_target("flotilla_raft", Level::INFO)).init();
    let usual = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| match RUNNING.get() {
        Some(node) => panics.record(Event::Panicked(format!("{node} {panic}").replace('\n', " "))),
        None => usual(panic),
    }));
}

/// Attributes what `work` logs to this node.
pub(crate) fn of_node<T>(node: Id, work: impl FnOnce() -> T) -> T {
    RUNNING.set(Some(node));
    let result = work();
    RUNNING.set(None);
    result
}

struct Lines(History);

impl io::Write for Lines {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if let Some(node) = RUNNING.get() {
            self.0.record(Event::Note(format!("{node}: {}", String::from_utf8_lossy(line).trim())));
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
