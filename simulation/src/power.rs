//! The power supply of a process, which can fail between any two of its steps.

use std::sync::Arc;

use parking_lot::Mutex;

/// A process cannot be interrupted while it runs. So it continues for a moment without power, but nothing that it does
/// from then on reaches its disk, the network or a client. Clones share the supply.
#[derive(Clone, Default)]
pub(crate) struct Power {
    /// How many steps are left; `None` if no failure is due.
    steps: Arc<Mutex<Option<u64>>>,
}

impl Power {
    /// Fails after this many more steps.
    pub(crate) fn fail_after(&self, steps: u64) {
        let mut left = self.steps.lock();
        *left = Some(left.map_or(steps, |left| left.min(steps)));
    }

    /// Takes a step. Returns whether it has an effect.
    pub(crate) fn step(&self) -> bool {
        let mut left = self.steps.lock();
        let is_on = *left != Some(0);
        *left = left.map(|steps| steps.saturating_sub(1));
        is_on
    }

    pub(crate) fn is_off(&self) -> bool {
        *self.steps.lock() == Some(0)
    }

    pub(crate) fn will_fail(&self) -> bool {
        self.steps.lock().is_some()
    }
}
