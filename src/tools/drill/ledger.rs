//! The images that the load has pushed, so that they can be pulled, read back and deleted.

use std::collections::BTreeSet;

use rand::RngExt;
use registry_client::Outcome;
use registry_client::image::{Image, Payload};

use super::failover::TagName;

/// More than the load can push in the longest drill. At this limit the drill ends, because it could not check all
/// pushes.
pub(super) const MAX_PUSHES: usize = 100_000;

/// A push whose manifest was stored, or may have been.
#[derive(Clone, Debug)]
pub(super) struct Pushed {
    pub(super) place: TagName,
    /// The digest of the manifest.
    pub(super) digest: String,
    pub(super) blobs: Vec<String>,
}

/// All pushes.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    pub(super) acknowledged: Vec<Pushed>,
    /// Pushes with an unknown outcome. They need not exist, but have to be deleted.
    doubtful: Vec<Pushed>,
}

impl Ledger {
    /// Adds a push that has ended.
    pub(super) fn add(&mut self, place: TagName, image: &Image, outcome: Outcome) {
        let pushed =
            Pushed { place, digest: image.digest.clone(), blobs: image.blobs.iter().map(Payload::digest).collect() };
        match outcome {
            Outcome::Ok => self.acknowledged.push(pushed),
            Outcome::Unknown => self.doubtful.push(pushed),
            Outcome::Failed | Outcome::Wrong => {}
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.acknowledged.len() + self.doubtful.len() >= MAX_PUSHES
    }

    /// A random acknowledged push.
    pub(super) fn any(&self, random: &mut impl RngExt) -> Option<Pushed> {
        let count = self.acknowledged.len();
        (count > 0).then(|| self.acknowledged[random.random_range(0..count)].clone())
    }

    /// The repositories of all pushes that may exist.
    pub(super) fn repositories(&self) -> BTreeSet<String> {
        self.acknowledged.iter().chain(&self.doubtful).map(|pushed| pushed.place.repository.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_acknowledged_pushes_are_pulled_and_doubtful_ones_are_deleted_too() {
        let mut ledger = Ledger::default();
        let mut random = rand::rng();
        assert!(ledger.any(&mut random).is_none());
        for outcome in [Outcome::Failed, Outcome::Unknown, Outcome::Ok] {
            let place =
                TagName { repository: format!("drill/{outcome:?}").to_lowercase(), tag: format!("{outcome:?}") };
            ledger.add(place, &Image::mixed(&mut random), outcome);
        }
        assert_eq!(ledger.any(&mut random).expect("one is acknowledged").place.tag, "Ok");
        assert_eq!(ledger.acknowledged.len(), 1);
        assert_eq!(ledger.repositories().len(), 2);
    }
}
