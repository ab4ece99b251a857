//! Shows how far long work has come: as a bar in a terminal, and otherwise as a line from time to time.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use bytesize::ByteSize;

use super::output::{above_status_line, complain, counted, show_status_line, status_line_width};

/// How often the bar is drawn. Work that takes less time shows none.
const DRAW_EVERY: Duration = Duration::from_millis(250);

/// How often a line is printed without a terminal.
const PRINT_EVERY: Duration = Duration::from_secs(10);

/// The width of the bar, in columns.
const BAR_WIDTH: usize = 24;

/// How long work must have run until its pace says something about the rest.
const ESTIMATE_AFTER: Duration = Duration::from_secs(3);

/// How much work there is.
#[derive(Clone, Copy)]
pub(crate) enum Amount {
    Bytes(u64),
    Images(u64),
}

/// Shows the progress until it is dropped. It has a thread of its own, because the work may block.
pub(crate) struct ProgressBar {
    done: Arc<AtomicU64>,
    painter: Option<(mpsc::Sender<()>, JoinHandle<()>)>,
}

impl ProgressBar {
    /// `verb` says what happens, as in `copied 1 MiB of 2 MiB`.
    pub(crate) fn start(verb: &'static str, total: Amount) -> Self {
        let done = Arc::<AtomicU64>::default();
        let (running, ended) = mpsc::channel();
        let began = Instant::now();
        let counter = done.clone();
        let painter = thread::Builder::new().spawn(move || {
            let pause = if status_line_width().is_some() { DRAW_EVERY } else { PRINT_EVERY };
            while ended.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
                let (words, share) = total.part(counter.load(Ordering::Relaxed));
                match status_line_width() {
                    Some(width) => show_status_line(&bar(&format!("{verb} {words}"), share, began.elapsed(), width)),
                    None => complain(format_args!("{verb} {words}")),
                }
            }
        });
        Self { done, painter: painter.ok().map(|painter| (running, painter)) }
    }

    /// Counts this many bytes or images as done.
    pub(crate) fn add(&self, count: u64) {
        self.done.fetch_add(count, Ordering::Relaxed);
    }
}

impl Drop for ProgressBar {
    fn drop(&mut self) {
        if let Some((running, painter)) = self.painter.take() {
            drop(running);
            let _ = painter.join();
        }
        above_status_line(|| ());
    }
}

impl Amount {
    /// A part of this in words, and as a share from 0 to 1.
    fn part(self, done: u64) -> (String, f64) {
        let (Self::Bytes(total) | Self::Images(total)) = self;
        // Work that is tried again counts twice.
        let done = done.min(total);
        let words = match self {
            Self::Bytes(_) => format!("{} of {}", ByteSize(done), ByteSize(total)),
            Self::Images(_) => format!("{done} of {}", counted(total, "image")),
        };
        (words, done as f64 / total.max(1) as f64)
    }
}

fn bar(words: &str, share: f64, elapsed: Duration, width: usize) -> String {
    let filled = "#".repeat((share * BAR_WIDTH as f64) as usize);
    let seconds_left = (elapsed.as_secs_f64() * (1.0 - share) / share).ceil();
    let left = match Duration::try_from_secs_f64(seconds_left) {
        Ok(left) if elapsed >= ESTIMATE_AFTER => format!(", {} left", humantime::format_duration(left)),
        _ => String::new(),
    };
    let line = format!("[{filled:-<BAR_WIDTH$}] {:3}% {words}{left}", (share * 100.0) as u8);
    line.chars().take(width).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn drawn(total: Amount, done: u64, seconds: u64, width: usize) -> String {
        let (words, share) = total.part(done);
        bar(&words, share, Duration::from_secs(seconds), width)
    }

    #[test]
    fn the_bar_shows_the_share_and_the_time_left_and_fits_the_terminal() {
        let quarter = "[######------------------]  25% 1.0 MiB of 4.0 MiB, 1m 30s left";
        assert_eq!(drawn(Amount::Bytes(4 << 20), 1 << 20, 30, 79), quarter);
        assert_eq!(drawn(Amount::Bytes(4 << 20), 1 << 20, 30, 20), quarter[..20]);
        assert_eq!(drawn(Amount::Images(0), 0, 30, 79), "[------------------------]   0% 0 of 0 images");
        assert_eq!(drawn(Amount::Images(2), 3, 1, 79), "[########################] 100% 2 of 2 images");
    }
}
