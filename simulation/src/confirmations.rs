//! Compares what a node confirms to another one with what is on its disk (invariant I9).
//!
//! The messages are declared here again, so that a mistake in the forms of `raft/` cannot hide itself.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_raft::network::Call;
use flotilla_raft::wire::{Kind, decode};
use flotilla_raft::{NodeRecord, Proposal};
use flotilla_storage::{LogMeta, StorageError};
use serde::Deserialize;

use crate::disk::LogContent;

/// The term, the candidate, and whether it has won. They are compared in this order.
type Vote = (u64, u64, bool);

/// The term, its leader, and the index.
type LogId = (u64, u64, u64);

/// The leader, the entry before the new ones, the new entries, and the last committed one.
type Append = (Vote, Option<LogId>, Vec<(LogId, Payload)>, Option<LogId>);

#[derive(Deserialize)]
#[expect(dead_code, reason = "the contents are only decoded to get past them")]
enum Payload {
    Blank,
    Proposal(Box<Proposal>),
    Membership(Vec<BTreeSet<u64>>, BTreeMap<u64, NodeRecord>),
}

#[derive(Deserialize)]
#[expect(dead_code, reason = "the contents are only decoded to get past them")]
enum Appended {
    All,
    UpTo(Option<LogId>),
    Conflict,
    HigherVote(Vote),
}

/// What the answer to a call confirms although the synced part of the log lacks it.
pub(crate) fn unsynced(call: Call, request: &[u8], answer: &[u8], synced: &LogContent) -> Option<String> {
    let compared = || {
        let Some(((term, candidate, _), index)) = confirmed(call, request, answer)? else { return Ok(None) };
        let stored = synced.meta.get(&LogMeta::Vote).map(|row| decode::<Vote>(Kind::Vote, row)).transpose()?;
        let stored = stored.map(|(term, candidate, _)| (term, candidate));
        Ok::<_, StorageError>(if stored < Some((term, candidate)) {
            Some(format!("a vote in term {term}"))
        } else {
            // A newer leader may have removed the entries again.
            (stored == Some((term, candidate)) && index > synced.end()).then(|| format!("log entry {index}"))
        })
    };
    compared().unwrap_or_else(|problem| Some(format!("something that cannot be read ({problem})")))
}

/// The vote that an answer accepts, and the index of the last entry that it confirms.
fn confirmed(call: Call, request: &[u8], answer: &[u8]) -> Result<Option<(Vote, u64)>, StorageError> {
    match call {
        Call::Vote => {
            let (vote, granted, _): (Vote, bool, Option<LogId>) = decode(Kind::Response, answer)?;
            Ok(granted.then_some((vote, 0)))
        }
        Call::Append if matches!(decode(Kind::Response, answer)?, Appended::All) => {
            let (vote, _, entries, _): Append = decode(Kind::Request, request)?;
            Ok(Some((vote, entries.last().map_or(0, |((_, _, index), _)| *index))))
        }
        _ => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use flotilla_raft::wire::encode;

    use super::*;

    #[test]
    fn a_vote_or_an_entry_that_is_not_on_the_disk_is_found() {
        let vote = (3_u64, 7_u64, true);
        let none = None::<LogId>;
        let mut synced = LogContent::default();
        let granted = encode(Kind::Response, &(vote, true, none)).unwrap();
        assert_eq!(unsynced(Call::Vote, &[], &granted, &synced).unwrap(), "a vote in term 3");
        synced.meta.insert(LogMeta::Vote, encode(Kind::Vote, &vote).unwrap());
        assert_eq!(unsynced(Call::Vote, &[], &granted, &synced), None);
        let append = encode(Kind::Request, &(vote, none, vec![((3_u64, 7_u64, 5_u64), 0_u32)], none)).unwrap();
        let all = encode(Kind::Response, &0_u32).unwrap();
        assert_eq!(unsynced(Call::Append, &append, &all, &synced).unwrap(), "log entry 5");
    }
}
