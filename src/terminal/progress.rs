//! Shows that a command is alive, and how far its work has come: as a bar in a terminal, and otherwise as a line from time to time.

use std::thread;
use std::time::{Duration, Instant};

use bytesize::ByteSize;

use super::output::{complain, counted, show_status_line, status_line_width, time_without_output};
use crate::process::progress::{Progress, ProgressWatcher};

/// How often the status line is drawn. Work that takes less time shows none.
const DRAW_EVERY: Duration = Duration::from_millis(250);

/// After this time without output, work that counts nothing shows that it is alive.
const ALIVE_AFTER: Duration = Duration::from_millis(750);

/// How often a line is printed without a terminal.
const PRINT_EVERY: Duration = Duration::from_secs(10);

/// The width of the bar, in columns.
const BAR_WIDTH: usize = 24;

/// How long work must have run until its pace says something about the rest.
const ESTIMATE_AFTER: Duration = Duration::from_secs(2);

/// Shows the progress of this process from now on. That has a thread of its own, because the work may block.
pub(crate) fn show() {
    let watcher = ProgressWatcher::of_process();
    // The command also works without it.
    let _ = thread::Builder::new().spawn(move || {
        let mut pace = Pace::new(None);
        let mut printed = Instant::now();
        loop {
            thread::sleep(DRAW_EVERY);
            let progress = watcher.progress();
            if !pace.is_of(progress.as_ref()) {
                pace = Pace::new(progress.clone());
            }
            match (status_line_width(), progress) {
                (Some(width), progress) => {
                    let line = match progress {
                        Some(progress) => bar(&progress, pace.time_left(&progress, pace.since.elapsed())),
                        None => sign_of_life(time_without_output()),
                    };
                    show_status_line(&String::from_iter(line.chars().take(width)));
                }
                (None, Some(progress)) if printed.max(pace.since).elapsed() >= PRINT_EVERY => {
                    complain(words(&progress, pace.time_left(&progress, pace.since.elapsed())));
                    printed = Instant::now();
                }
                (None, _) => {}
            }
        }
    });
}

/// Where the current work was when it was first seen.
struct Pace {
    since: Instant,
    first: Option<Progress>,
}

impl Pace {
    fn new(first: Option<Progress>) -> Self {
        Self { since: Instant::now(), first }
    }

    /// Whether this is still the same work.
    fn is_of(&self, progress: Option<&Progress>) -> bool {
        let Some((first, now)) = self.first.as_ref().zip(progress) else { return false };
        first.verb == now.verb && first.unit == now.unit && first.done <= now.done
    }

    fn time_left(&self, progress: &Progress, elapsed: Duration) -> Option<Duration> {
        if elapsed < ESTIMATE_AFTER {
            return None;
        }
        let done_since = progress.done.saturating_sub(self.first.as_ref()?.done);
        let left = progress.total?.checked_sub(progress.done).filter(|left| *left > 0)?;
        Duration::try_from_secs_f64((elapsed.as_secs_f64() * left as f64 / done_since as f64).ceil()).ok()
    }
}

/// Empty shortly after other output.
fn sign_of_life(silence: Duration) -> String {
    if silence < ALIVE_AFTER {
        return String::new();
    }
    format!("Working ({})", humantime::format_duration(Duration::from_secs(silence.as_secs().max(1))))
}

fn bar(progress: &Progress, time_left: Option<Duration>) -> String {
    let words = words(progress, time_left);
    let Some(total) = progress.total else { return format!("Working: {words}") };
    let share = progress.done.min(total) as f64 / total.max(1) as f64;
    let filled = "#".repeat((share * BAR_WIDTH as f64) as usize);
    format!("[{filled:-<BAR_WIDTH$}] {:3}% {words}", (share * 100.0) as u8)
}

/// As in `copied 1.0 MiB of 4.0 MiB, 1m 30s left`.
fn words(progress: &Progress, time_left: Option<Duration>) -> String {
    let Progress { verb, unit, done, total, bytes } = progress;
    // Work that is tried again counts twice.
    let done = (*done).min(total.unwrap_or(u64::MAX));
    let mut amount = match *total {
        Some(total) if progress.is_in_bytes() => format!("{} of {}", ByteSize(done), ByteSize(total)),
        Some(total) => format!("{done} of {}", counted(total, unit)),
        None => counted(done, unit),
    };
    if *bytes > 0 {
        amount.push_str(&format!(" ({})", ByteSize(*bytes)));
    }
    match time_left {
        Some(left) => format!("{verb} {amount}, {} left", humantime::format_duration(left)),
        None => format!("{verb} {amount}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::process::progress::Amount;

    fn drawn(total: Amount, first: u64, done: u64, seconds: u64) -> String {
        let progress = Progress::new("did", done, total);
        let pace = Pace::new(Some(Progress::new("did", first, total)));
        bar(&progress, pace.time_left(&progress, Duration::from_secs(seconds)))
    }

    #[test]
    fn the_bar_shows_the_share_and_the_time_left() {
        let quarter = "[######------------------]  25% did 1.0 MiB of 4.0 MiB, 1m 30s left";
        assert_eq!(drawn(Amount::Bytes(4 << 20), 0, 1 << 20, 30), quarter);
        assert_eq!(drawn(Amount::Count(0, "tag"), 0, 0, 30), "[------------------------]   0% did 0 of 0 tags");
        assert_eq!(drawn(Amount::Count(2, "tag"), 0, 3, 30), "[########################] 100% did 2 of 2 tags");
        assert_eq!(drawn(Amount::Unknown("tag"), 0, 3, 30), "Working: did 3 tags");
    }

    #[test]
    fn only_the_work_that_was_seen_counts_towards_the_pace() {
        assert!(drawn(Amount::Count(100, "tag"), 80, 90, 30).ends_with("30s left"));
        assert!(drawn(Amount::Count(100, "tag"), 80, 80, 30).ends_with("100 tags"));
    }
}
