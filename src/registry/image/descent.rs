//! The order of a walk through manifests, for callers that read them from anywhere: the state, files or another
//! registry.

use std::collections::{HashSet, VecDeque};

use flotilla_storage::Digest;

/// Yields each added digest once, level by level. Stored indexes can be nested to any depth, and can share entries.
#[derive(Debug, Default)]
pub(crate) struct Descent {
    open: VecDeque<Digest>,
    seen: HashSet<Digest>,
}

impl Descent {
    /// Starts a walk at the manifests in `first`.
    pub(crate) fn new(first: impl IntoIterator<Item = Digest>) -> Self {
        let mut descent = Self::default();
        descent.add(first);
        descent
    }

    /// Adds manifests to visit.
    pub(crate) fn add(&mut self, more: impl IntoIterator<Item = Digest>) {
        self.open.extend(more.into_iter().filter(|digest| self.seen.insert(*digest)));
    }

    /// How many different manifests were added.
    pub(crate) fn added(&self) -> usize {
        self.seen.len()
    }
}

impl Iterator for Descent {
    type Item = Digest;

    fn next(&mut self) -> Option<Digest> {
        self.open.pop_front()
    }
}
