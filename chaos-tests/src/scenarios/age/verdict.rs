//! Decides whether a node has levelled off, from its samples alone.
//!
//! Threads and open files are noisy. Connections come and go, so only the lowest sample of a period counts. And a pool of
//! threads or connections that has grown at a busy moment stays that large under a steady load. So a leak is told from a
//! pool by its shape: it rises in nearly every period.

use anyhow::{Result, ensure};

use super::footprint::Footprint;

/// A run is divided into this many periods: two minutes each, in half an hour.
pub(super) const PERIODS: usize = 15;

/// The indexes of the periods with which the second and the last third begin.
const MIDDLE_THIRD: usize = PERIODS / 3;
pub(super) const LAST_THIRD: usize = 2 * PERIODS / 3;

/// The rise from one period to the next counts up to this number, which is what a leak of one a minute adds.
const COUNTED_RISE_MAX: u64 = 2;

/// The largest sum of counted rises in the last third. Three jumps of a pool reach it, and that leak reaches ten.
const COUNTED_RISES_MAX: u64 = 6;

/// The most threads or files that the last third may add in any shape. No pool grows by that many under this load.
const JUMP_MAX: u64 = 30;

const GROWTH_MAX_PERCENT: u64 = 10;

/// What stands for the samples of a period: the fewest threads and files, and the median of memory and disk.
pub(super) fn typical(samples: &[Footprint]) -> Footprint {
    assert!(!samples.is_empty(), "a period begins with a sample");
    let sorted = |value: fn(&Footprint) -> u64| {
        let mut values: Vec<u64> = samples.iter().map(value).collect();
        values.sort_unstable();
        values
    };
    let middle = samples.len() / 2;
    Footprint {
        threads: sorted(|sample| sample.threads)[0],
        open_files: sorted(|sample| sample.open_files)[0],
        memory_bytes: sorted(|sample| sample.memory_bytes)[middle],
        disk_bytes: sorted(|sample| sample.disk_bytes)[middle],
    }
}

/// An error if anything grows in the last third. It takes the [`typical`] footprint of each period.
pub(super) fn check_levelled_off(periods: &[Footprint]) -> Result<()> {
    ensure!(periods.len() == PERIODS, "{} of {PERIODS} periods were measured", periods.len());
    let series = |value: fn(&Footprint) -> u64| periods.iter().map(value).collect::<Vec<u64>>();
    check_count("threads", &series(|period| period.threads))?;
    check_count("open files", &series(|period| period.open_files))?;
    check_size("memory", &series(|period| period.memory_bytes))?;
    check_size("disk", &series(|period| period.disk_bytes))
}

fn check_count(what: &str, series: &[u64]) -> Result<()> {
    let judged = &series[LAST_THIRD - 1..];
    let mut counted = 0;
    for pair in judged.windows(2) {
        counted += pair[1].saturating_sub(pair[0]).min(COUNTED_RISE_MAX);
    }
    ensure!(counted <= COUNTED_RISES_MAX, "{what} keep rising: {judged:?}");
    ensure!(series[PERIODS - 1] <= judged[0] + JUMP_MAX, "{what} rose by more than {JUMP_MAX}: {judged:?}");
    Ok(())
}

/// Compares the end with the highest period of the middle third, because the last one may be at the bottom of a sawtooth.
fn check_size(what: &str, series: &[u64]) -> Result<()> {
    let before = series[MIDDLE_THIRD..LAST_THIRD].iter().copied().max().unwrap_or_default();
    let after = series[PERIODS - 1];
    ensure!(
        after * 100 <= before * (100 + GROWTH_MAX_PERCENT),
        "{what} grew by more than {GROWTH_MAX_PERCENT} %, from {before} to {after} bytes"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: u64 = 60;
    const LEVEL: Footprint = Footprint { threads: 50, open_files: 70, memory_bytes: 120_000, disk_bytes: 200_000 };

    /// Judges half an hour with a sample every five seconds. `change` gets the second of each sample.
    fn judge(change: impl Fn(u64, &mut Footprint)) -> Result<()> {
        let mut samples = Vec::new();
        for second in (0..30 * MINUTE).step_by(5) {
            let mut sample = LEVEL;
            change(second, &mut sample);
            samples.push(sample);
        }
        let periods: Vec<_> = samples.chunks(samples.len() / PERIODS).map(typical).collect();
        check_levelled_off(&periods)
    }

    fn assert_rejected(what: &str, change: impl Fn(u64, &mut Footprint)) {
        let error = judge(change).unwrap_err().to_string();
        assert!(error.starts_with(what), "{error}");
    }

    /// From 0 to 12, without a pattern that fits the periods.
    fn noise(second: u64) -> u64 {
        second * 7 % 13
    }

    #[test]
    fn noise_is_accepted() {
        judge(|second, sample| {
            sample.threads += noise(second);
            sample.open_files += 5 * noise(second);
            sample.memory_bytes += 2000 * noise(second);
        })
        .unwrap();
    }

    #[test]
    fn growth_that_ends_before_the_last_third_is_accepted() {
        judge(|second, sample| {
            let age = second.min(18 * MINUTE);
            sample.threads += age / MINUTE;
            sample.open_files += age / MINUTE;
            sample.memory_bytes += 100 * age;
            sample.disk_bytes += 200 * age;
        })
        .unwrap();
    }

    #[test]
    fn a_pool_that_grows_at_a_few_busy_moments_is_accepted() {
        judge(|second, sample| {
            for (minute, threads) in [(21, 12), (23, 1), (27, 5)] {
                if second >= minute * MINUTE {
                    sample.threads += threads;
                }
            }
        })
        .unwrap();
    }

    #[test]
    fn a_sawtooth_is_accepted_at_any_phase() {
        for phase in (0..5 * MINUTE).step_by(20) {
            judge(|second, sample| sample.disk_bytes += 200 * ((second + phase) % (5 * MINUTE))).unwrap();
        }
    }

    #[test]
    fn a_leak_of_one_a_minute_is_rejected_despite_noise() {
        assert_rejected("threads", |second, sample| sample.threads += second / MINUTE + noise(second));
        assert_rejected("open files", |second, sample| sample.open_files += second / MINUTE + 5 * noise(second));
    }

    #[test]
    fn a_pool_that_shrinks_hides_no_leak() {
        assert_rejected("threads", |second, sample| {
            sample.threads += second / MINUTE;
            if second >= 24 * MINUTE {
                sample.threads -= 20;
            }
        });
    }

    #[test]
    fn a_leak_in_rare_bursts_is_rejected() {
        assert_rejected("open files", |second, sample| sample.open_files += second / (10 * MINUTE) * 40);
    }

    #[test]
    fn memory_and_disk_may_grow_by_a_tenth() {
        let late = |second: u64| second.saturating_sub(20 * MINUTE);
        judge(|second, sample| sample.memory_bytes += 20 * late(second)).unwrap();
        judge(|second, sample| sample.disk_bytes += 35 * late(second)).unwrap();
        assert_rejected("memory", |second, sample| sample.memory_bytes += 25 * late(second));
        assert_rejected("disk", |second, sample| sample.disk_bytes += 40 * late(second));
    }

    #[test]
    fn a_run_that_ended_early_is_rejected() {
        assert!(check_levelled_off(&[LEVEL; PERIODS - 1]).is_err());
    }
}
