//! Removes steps from a sequence for as long as it still fails.

use std::time::{Duration, Instant};

/// A shorter sequence that still fails, or the shortest that was found in time. `fails` returns after how many steps a
/// sequence fails in the same way.
pub(super) async fn shrink<Step: Clone>(
    mut steps: Vec<Step>,
    within: Duration,
    mut fails: impl AsyncFnMut(&[Step]) -> Option<usize>,
) -> Vec<Step> {
    let began = Instant::now();
    let mut size = steps.len().div_ceil(2);
    loop {
        let length = steps.len();
        // The last step is the one that fails. Later steps depend on earlier ones, so they are tried first.
        let mut end = length.saturating_sub(1);
        while end > 0 && began.elapsed() < within {
            let start = end.saturating_sub(size);
            let mut fewer = [&steps[..start], &steps[end..]].concat();
            if let Some(count) = fails(&fewer).await {
                fewer.truncate(count);
                steps = fewer;
            }
            end = start.min(steps.len().saturating_sub(1));
        }
        if size <= 1 && steps.len() == length {
            return steps;
        }
        size = size.div_ceil(2).min(steps.len().div_ceil(2));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_steps_that_cause_a_failure_remain() {
        let fails = async |steps: &[u32]| [3, 17, 39].iter().all(|step| steps.contains(step)).then_some(steps.len());
        assert_eq!(shrink((0..40).collect(), Duration::MAX, fails).await, [3, 17, 39]);
    }
}
