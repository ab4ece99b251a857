//! A tag that moves constantly, and which results its reads may have.
//!
//! Only one client moves the tag, so its versions have an order. A read that starts after a version was acknowledged
//! must return that version or a later one (I2), unless the response warns that it may be stale. A version with an
//! unknown outcome may take effect at any time after it was sent, so a read that returns it proves nothing.

use registry_client::Outcome;

use super::report::{MAX_EXAMPLES, TagReads};

/// More moves than the longest drill makes.
const MAX_VERSIONS: usize = 100_000;

#[derive(Debug)]
struct Version {
    digest: String,
    /// `None` while the request is in progress.
    outcome: Option<Outcome>,
    /// An attempt for this version may still take effect, although a later version was acknowledged.
    is_disputed: bool,
}

/// The versions of the tag, and the results of its reads.
#[derive(Debug, Default)]
pub(super) struct MovingTag {
    versions: Vec<Version>,
    acknowledged: Option<usize>,
    pub(super) reads: TagReads,
}

impl MovingTag {
    /// The number of the next version.
    pub(super) fn next(&self) -> usize {
        self.versions.len()
    }

    pub(super) fn is_full(&self) -> bool {
        self.versions.len() >= MAX_VERSIONS
    }

    /// Records that a request is about to be sent that points the tag at this digest.
    pub(super) fn sent(&mut self, digest: String) {
        self.versions.push(Version { digest, outcome: None, is_disputed: false });
    }

    /// Records the outcome of the last request.
    pub(super) fn settled(&mut self, outcome: Outcome, is_disputed: bool) {
        let Some(version) = self.versions.last_mut() else { return };
        version.outcome = Some(outcome);
        version.is_disputed = is_disputed;
        if outcome == Outcome::Ok {
            self.acknowledged = Some(self.versions.len() - 1);
        }
    }

    /// The oldest version that a read that starts now may return; `None` before the first one is acknowledged.
    pub(super) fn floor(&self) -> Option<usize> {
        self.acknowledged
    }

    /// Checks a read that started with this floor, and returned this digest or 404.
    pub(super) fn judge(&mut self, floor: Option<usize>, node: &str, digest: Option<&str>, warned: bool) {
        if warned {
            self.reads.warned += 1;
            return;
        }
        self.reads.judged += 1;
        let Some(floor) = floor else { return };
        let shown = digest.and_then(|digest| self.versions.iter().rposition(|version| version.digest == digest));
        let is_fresh = shown.is_some_and(|shown| shown >= floor || self.may_come_late(shown));
        if !is_fresh {
            self.reads.stale += 1;
            if self.reads.examples.len() < MAX_EXAMPLES {
                let shown = shown.map_or("none of the pushed versions".to_owned(), |shown| format!("version {shown}"));
                self.reads.examples.push(format!("{node} returned {shown} after version {floor} was acknowledged"));
            }
        }
    }

    fn may_come_late(&self, version: usize) -> bool {
        let version = &self.versions[version];
        version.is_disputed || version.outcome == Some(Outcome::Unknown)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tag(versions: &[(Outcome, bool)]) -> MovingTag {
        let mut tag = MovingTag::default();
        for (number, (outcome, is_disputed)) in versions.iter().enumerate() {
            tag.sent(format!("d{number}"));
            tag.settled(*outcome, *is_disputed);
        }
        tag
    }

    fn stale(mut tag: MovingTag, floor: Option<usize>, digest: Option<&str>) -> u64 {
        tag.judge(floor, "n1", digest, false);
        tag.reads.stale
    }

    #[test]
    fn a_read_must_show_what_was_acknowledged_before_it_or_something_later() {
        let two = || tag(&[(Outcome::Ok, false), (Outcome::Ok, false)]);
        assert_eq!(two().floor(), Some(1));
        assert_eq!(stale(two(), Some(1), Some("d1")), 0);
        assert_eq!(stale(two(), Some(1), Some("d0")), 1);
        assert_eq!(stale(two(), Some(0), Some("d1")), 0, "a later one was acknowledged meanwhile");
        assert_eq!(stale(two(), Some(1), None), 1, "a tag that was acknowledged is there");
        assert_eq!(stale(two(), Some(1), Some("dx")), 1);
        assert_eq!(stale(two(), None, None), 0);
    }

    #[test]
    fn a_version_under_way_may_be_shown() {
        let mut moved = tag(&[(Outcome::Ok, false)]);
        moved.sent("d1".to_owned());
        assert_eq!(moved.floor(), Some(0));
        assert_eq!(stale(moved, Some(0), Some("d1")), 0);
    }

    #[test]
    fn what_may_take_effect_late_proves_nothing() {
        let unknown = tag(&[(Outcome::Unknown, true), (Outcome::Ok, false)]);
        assert_eq!(stale(unknown, Some(1), Some("d0")), 0);
        let disputed = tag(&[(Outcome::Ok, true), (Outcome::Ok, false)]);
        assert_eq!(stale(disputed, Some(1), Some("d0")), 0);
        let failed = tag(&[(Outcome::Failed, false), (Outcome::Ok, false)]);
        assert_eq!(stale(failed, Some(1), Some("d0")), 1);
    }

    #[test]
    fn an_answer_that_warns_is_not_judged() {
        let mut warned = tag(&[(Outcome::Ok, false), (Outcome::Ok, false)]);
        warned.judge(Some(1), "n1", Some("d0"), true);
        assert_eq!((warned.reads.judged, warned.reads.warned, warned.reads.stale), (0, 1, 0));
    }
}
