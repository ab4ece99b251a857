//! How a fault becomes a diagnosis: its symptom builds up while it is present, and fades slowly. So a fault that comes
//! and goes is found as well as one that stays, and a hiccup is not.

use std::time::Duration;

use super::Ailment;

/// How long a symptom at its full strength takes to fade.
const FADES_WITHIN: Duration = Duration::from_secs(10);

/// How long a node must be well after a diagnosis, unless that was a relapse.
pub(super) const RECOVERED_AFTER: Duration = Duration::from_secs(3);

/// A diagnosis within this time of the last one is a relapse, which takes twice as long to recover from.
const RELAPSE_WITHIN: Duration = Duration::from_secs(600);

/// A fault that shows at one moment.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sighting {
    pub(super) ailment: Ailment,
    /// How long the fault must show in order to be diagnosed.
    pub(super) tolerated_for: Duration,
}

/// How strongly one kind of fault has shown lately.
#[derive(Debug)]
pub(super) struct Symptom {
    /// From 0 to 1. At 1, the fault is diagnosed.
    strength: f32,
    /// The last diagnosis, and the time since its fault last showed.
    diagnosed: Option<(Ailment, Duration)>,
    /// How long that diagnosis holds.
    recovery: Duration,
    recovery_max: Duration,
}

impl Symptom {
    /// A symptom from which a node recovers within this time, however often it relapses.
    pub(super) fn new(recovery_max: Duration) -> Self {
        Self { strength: 0.0, diagnosed: None, recovery: Duration::ZERO, recovery_max }
    }

    /// Records what has shown during the time since the last call.
    pub(super) fn observe(&mut self, sighting: Option<Sighting>, elapsed: Duration) {
        if let Some((_, well_for)) = &mut self.diagnosed {
            *well_for += elapsed;
        }
        let Some(Sighting { ailment, tolerated_for }) = sighting else {
            self.strength = (self.strength - elapsed.div_duration_f32(FADES_WITHIN)).max(0.0);
            return;
        };

        // While a diagnosis holds, any sighting renews it: one fault can turn into another, as for a leader that nobody
        // can call, once it has handed over.
        if self.ailment().is_none() {
            if elapsed < tolerated_for.mul_f32(1.0 - self.strength) {
                self.strength += elapsed.div_duration_f32(tolerated_for);
                self.strength = self.strength.min(1.0);
                return;
            }
            let is_relapse = self.diagnosed.is_some_and(|(_, well_for)| well_for < RELAPSE_WITHIN);
            self.recovery = if is_relapse { (2 * self.recovery).min(self.recovery_max) } else { RECOVERED_AFTER };
        }
        self.strength = 1.0;
        self.diagnosed = Some((ailment, Duration::ZERO));
    }

    /// The diagnosis, until the node has recovered.
    pub(super) fn ailment(&self) -> Option<Ailment> {
        let (ailment, well_for) = self.diagnosed?;
        if well_for < self.recovery { Some(ailment) } else { None }
    }

    /// Ends the diagnosis at once. The symptom still fades slowly.
    pub(super) fn recover(&mut self) {
        self.diagnosed = None;
    }
}
