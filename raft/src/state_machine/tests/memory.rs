//! A state in memory.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use flotilla_storage::{PresentRows, StorageError};
use uuid::Uuid;

use super::preconditions::assert_unchanged;
use crate::answer::Answer;
use crate::command::{Command, Proposal};
use crate::state_machine::{ClusterLayout, Reader, Requests, RowSource, State, apply, decide, load_rules};
use crate::wire::{self, Kind};

#[derive(Default)]
pub(super) struct Memory {
    pub(super) rows: BTreeMap<Vec<u8>, Vec<u8>>,
    pub(super) index: u64,
    pub(super) time_ms: u64,
    /// Milliseconds that passed in addition to those between commands.
    pub(super) waited_ms: u64,
    pub(super) requests: Requests,
}

impl Reader for Memory {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StorageError> {
        Ok(self.rows.get(key).cloned())
    }

    fn scan(&self, prefix: &[u8], after: Option<&[u8]>, limit: usize) -> Result<PresentRows, StorageError> {
        let from = after.map_or(Bound::Included(prefix), Bound::Excluded);
        let rows = self.rows.range::<[u8], _>((from, Bound::Unbounded)).take_while(|(key, _)| key.starts_with(prefix));
        Ok(rows.take(limit).map(|(key, value)| (key.clone(), value.clone())).collect())
    }
}

impl RowSource for Memory {
    fn read<T: serde::de::DeserializeOwned>(&self, key: &[u8]) -> Result<Option<T>, StorageError> {
        Ok(self.row(key))
    }

    fn first_rows(&self, prefix: &[u8], limit: usize) -> Result<PresentRows, StorageError> {
        self.scan(prefix, None, limit)
    }
}

/// How a release applies an entry.
type Release = fn(&mut State<'_>, &Proposal) -> Result<Answer, StorageError>;

impl Memory {
    pub(super) fn apply(&mut self, proposals: &[Proposal]) -> Vec<Answer> {
        self.apply_by(apply, proposals)
    }

    pub(super) fn apply_by(&mut self, release: Release, proposals: &[Proposal]) -> Vec<Answer> {
        let members = BTreeSet::from([1, 2, 3]);
        let rules = load_rules(self).expect("sound rows").into();
        let mut requests = std::mem::take(&mut self.requests);
        let mut state = State::new(
            self,
            members,
            self.time_ms,
            rules,
            ClusterLayout::load(self).expect("a sound row"),
            &mut requests,
        );
        let mut answers = Vec::new();
        let mut index = self.index;
        for proposal in proposals {
            index += 1;
            state.set_index(index);
            answers.push(release(&mut state, proposal).expect("sound rows"));
        }
        let time_ms = state.time_ms();
        let rows = state.into_rows();
        if let ([proposal], [Answer { result: Err(_), .. }]) = (proposals, &answers[..]) {
            self.check_refusal(proposal, &mut requests);
        }
        self.index = index;
        self.time_ms = time_ms;
        self.requests = requests;
        for (key, value) in rows {
            match value {
                Some(value) if value.len() > 4096 => panic!("the store takes no value of {} bytes", value.len()),
                Some(value) => self.rows.insert(key, value),
                None => self.rows.remove(&key),
            };
        }
        answers
    }

    /// Decides a refused proposal again, without the bookkeeping of requests and history, and checks that it changes nothing.
    fn check_refusal(&self, proposal: &Proposal, requests: &mut Requests) {
        let rules = load_rules(self).expect("sound rows").into();
        let layout = ClusterLayout::load(self).expect("a sound row");
        let mut state = State::new(self, BTreeSet::from([1, 2, 3]), self.time_ms, rules, layout, requests);
        state.set_index(self.index + 1);
        state.begin(proposal);
        if decide(&mut state, proposal).expect("sound rows").is_err() {
            assert_unchanged(self, &proposal.command, state.into_rows());
        }
    }

    pub(super) fn one(&mut self, command: Command) -> Answer {
        let proposal = Proposal {
            request_id: Uuid::from_u128(u128::from(self.index) + 1000),
            base_index: self.index,
            time_ms: 1000 * (self.index + 1) + self.waited_ms,
            actor: String::new(),
            command,
        };
        self.apply(&[proposal]).remove(0)
    }

    pub(super) fn row<T: serde::de::DeserializeOwned>(&self, key: &[u8]) -> Option<T> {
        self.rows.get(key).map(|bytes| wire::decode(Kind::Row, bytes).expect("a sound row"))
    }
}
