//! What a tag would be if an incident had not happened.

use flotilla_raft::{Actor, TagVersion, actor};
use flotilla_storage::{Digest, StorageError};

use super::incident::Incident;

/// The value that a tag would have without an incident.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Untouched {
    /// The tag would have this version, which began at this revision.
    Version(u64, Box<TagVersion>),
    /// The tag would never have existed.
    Absent,
    /// The history does not reach back far enough.
    Forgotten,
}

impl Untouched {
    /// Goes back from `revision` to the newest version that is not part of the incident. A version that an earlier undo
    /// has restored stands for its original, so one undo can follow another.
    ///
    /// `version_at` reads the version that was in force at a revision. `floor` returns the revision up to which changes
    /// are forgotten at the time of the call.
    pub(super) fn find(
        incident: &Incident,
        revision: u64,
        version_at: impl Fn(u64) -> Result<Option<(u64, TagVersion)>, StorageError>,
        floor: impl Fn() -> Result<u64, StorageError>,
    ) -> Result<Self, StorageError> {
        let Some(mut current) = version_at(revision)? else { return Ok(Self::Forgotten) };
        loop {
            let (revision, version) = current;
            // If retention has deleted what the incident pushed, the deletion is not a person's decision, and is undone
            // as well.
            let expired_version = if Actor::parse(actor::original(&version.actor)) == Actor::Retention {
                version_at(revision.saturating_sub(1))?
            } else {
                None
            };
            let is_included = incident.includes_version(revision, &version)
                || expired_version.is_some_and(|(revision, expired)| incident.includes_version(revision, &expired));

            let earlier = if is_included {
                revision.checked_sub(1)
            } else {
                version.lineage.repeats.filter(|original| *original < revision)
            };
            let Some(earlier) = earlier else { return Ok(Self::Version(revision, Box::new(version))) };
            current = match version_at(earlier)? {
                Some(found) => found,
                None if is_included && revision <= floor()? => return Ok(Self::Forgotten),
                None if is_included || version.digest.is_none() => return Ok(Self::Absent),
                None => return Ok(Self::Version(revision, Box::new(version))),
            };
        }
    }

    pub(super) fn digest(&self) -> Option<Digest> {
        if let Self::Version(_, version) = self { version.digest } else { None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The versions have the revisions 1, 2, …. Each is its actor, and `=N` if it repeats another. Returns 0 for no
    /// version.
    fn untouched(actor: &str, versions: &str, floor: u64) -> Option<u64> {
        let incident = Incident {
            actor: Some(actor.into()),
            times_ms: 0..=9,
            revisions: 0..=9,
            repositories: Vec::new(),
            owned: None,
            other_logins: None,
        };
        let all = Vec::from_iter((1..).zip(versions.split(' ')).map(|(revision, word)| {
            let (actor, repeats) = word.split_once('=').unwrap_or((word, ""));
            let mut version =
                TagVersion { digest: None, time_ms: revision, actor: actor.into(), lineage: Default::default() };
            version.lineage.repeats = repeats.parse().ok();
            (revision, version)
        }));
        let at = |wanted| Ok(all.iter().rfind(|(revision, _)| (floor..=wanted).contains(revision)).cloned());
        match Untouched::find(&incident, u64::MAX, at, || Ok(floor)).unwrap() {
            Untouched::Version(revision, _) => Some(revision),
            Untouched::Absent => Some(0),
            Untouched::Forgotten => None,
        }
    }

    #[test]
    fn a_tag_returns_to_the_last_version_of_somebody_else() {
        for (versions, wanted) in [("ann ci ci", 1), ("ann ci bob ci", 3), ("ci ci", 0), ("ann ci bob", 3)] {
            assert_eq!(untouched("ci", versions, 0), Some(wanted), "{versions}");
        }
    }

    #[test]
    fn retention_is_no_conflict_when_it_deletes_what_the_account_pushed() {
        assert_eq!(untouched("ci", "ann ci retention", 0), Some(1));
        assert_eq!(untouched("retention", "ann ci retention admin=1", 0), Some(1));
        assert_eq!(untouched("ci", "ann ci bob retention", 0), Some(4));
    }

    #[test]
    fn an_undo_is_looked_through_unless_it_is_undone_itself() {
        assert_eq!(untouched("ci", "ann ci bob admin=2", 0), Some(1));
        assert_eq!(untouched("ci", "ci admin=0", 0), Some(0));
        assert_eq!(untouched("admin", "ann ci admin=1", 0), Some(2));
        assert_eq!(untouched("ci", "ann ci admin=1 admin=2", 0), Some(1));
    }

    #[test]
    fn a_tag_whose_earlier_version_is_forgotten_is_not_taken_for_a_new_one() {
        assert_eq!(untouched("ci", "ann ci ci", 2), None);
    }
}
