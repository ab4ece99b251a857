//! Changes that wait for their effects. A request never waits for them: it leaves its record and its receipts here.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_raft::{Answer, Receipt, Registry};
use flotilla_storage::StorageError;
use parking_lot::Mutex;
use uuid::Uuid;

use super::effects::RevisionEffects;
use super::operation::AuditOperation;
use super::record::AuditRecord;
use crate::values::timestamp::rfc3339;

/// The most effects in one record. The others follow in further parts.
const EFFECTS_MAX: usize = 400;

/// How long a record waits for its effects before it is written without them.
const EFFECTS_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a proposal without an answer is looked for while this node is in touch with a quorum.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);

/// By how much the time of a record may differ from that of the registry, in milliseconds.
const CLOCK_TOLERANCE_MS: u64 = 30_000;

tokio::task_local! {
    static CURRENT: Option<(Arc<str>, RequestReceipts)>;
}

/// The receipts for the proposals of one request. Cheap to clone; clones share them.
#[derive(Clone, Default)]
pub(crate) struct RequestReceipts(Arc<Mutex<Vec<Receipt>>>);

impl RequestReceipts {
    /// Runs a handler, and collects the receipts for what it proposes in the name of `actor`.
    pub(crate) fn collect<F: Future>(
        receipts: Option<Self>,
        actor: Arc<str>,
        handler: F,
    ) -> impl Future<Output = F::Output> {
        CURRENT.scope(receipts.map(|receipts| (actor, receipts)), handler)
    }

    /// Gives a receipt to the request of this task. Returns `false` if there is none of this actor.
    pub(super) fn add_to_current(actor: &str, receipt: Receipt) -> bool {
        match CURRENT.try_with(Clone::clone) {
            Ok(Some((client, receipts))) if *client == *actor => {
                receipts.0.lock().push(receipt);
                true
            }
            _ => false,
        }
    }

    /// Removes and returns the receipts.
    pub(crate) fn take(&self) -> Vec<Receipt> {
        std::mem::take(&mut self.0.lock())
    }
}

/// The state in which one round looks for effects.
pub(super) struct EffectSearch<'a> {
    pub(super) registry: &'a Registry,
    pub(super) applied: u64,
    pub(super) is_in_touch: bool,
    /// What [`Registry::answers_after`] says about the proposals without an answer.
    pub(super) answers: Option<BTreeMap<Uuid, Answer>>,
    /// How many more effects the round may read.
    pub(super) budget: usize,
}

/// A change whose record, or a further part of it, has not been written yet.
pub(super) struct PendingRecord {
    record: AuditRecord<'static>,
    receipts: VecDeque<Receipt>,
    /// When the change ended, in milliseconds since the Unix epoch.
    pub(super) time_ms: u64,
    added: Instant,
    in_touch_since: Instant,
    /// Whether some effects can no longer be found.
    pub(super) has_lost_effects: bool,
}

impl PendingRecord {
    pub(super) fn new(record: AuditRecord<'static>, receipts: Vec<Receipt>) -> Self {
        let added = Instant::now();
        Self {
            time_ms: record.time_ms(),
            record,
            receipts: receipts.into(),
            added,
            in_touch_since: added,
            has_lost_effects: false,
        }
    }

    /// The revision after which its proposals without an answer may have been applied.
    pub(super) fn unanswered_after(&self) -> Option<u64> {
        let after =
            |receipt: &Receipt| if let Receipt::Unanswered { after, .. } = receipt { Some(*after) } else { None };
        self.receipts.iter().filter_map(after).min()
    }

    /// If this node's clock differs from the time of the registry, gives the record the later of the two. With the earlier one,
    /// searches would miss it, and it might expire at once. Returns that earlier time.
    pub(super) fn correct_time(&mut self, registry_ms: u64) -> Option<u64> {
        let expected_ms = registry_ms.saturating_sub(self.added.elapsed().as_millis() as u64);
        if expected_ms.abs_diff(self.time_ms) < CLOCK_TOLERANCE_MS {
            return None;
        }
        let earlier_ms = self.time_ms.min(expected_ms);
        self.time_ms = self.time_ms.max(expected_ms);
        self.record.time = rfc3339(self.time_ms).into();
        Some(earlier_ms)
    }

    pub(super) fn is_done(&self) -> bool {
        self.receipts.is_empty()
    }

    /// Reads the effects that this node has applied. Does blocking I/O.
    pub(super) fn read_effects(&mut self, search: &mut EffectSearch<'_>) -> Result<(), StorageError> {
        if !search.is_in_touch {
            self.in_touch_since = Instant::now();
        }
        self.receipts =
            std::mem::take(&mut self.receipts).into_iter().filter_map(|it| self.resolved(it, search)).collect();
        self.receipts.make_contiguous().sort_by_key(|receipt| matches!(receipt, Receipt::Unanswered { .. }));
        while let Some(&Receipt::Applied(revision)) = self.receipts.front()
            && revision <= search.applied
            && search.budget > 0
        {
            let RevisionEffects { effects, is_complete } = RevisionEffects::of(search.registry, revision)?;
            search.budget = search.budget.saturating_sub(effects.len());
            self.has_lost_effects |= !is_complete;
            self.record.effects.extend(effects);
            self.receipts.retain(|receipt| *receipt != Receipt::Applied(revision));
        }
        Ok(())
    }

    /// What is known about a proposal now; `None` if it has had no effect.
    fn resolved(&mut self, receipt: Receipt, search: &EffectSearch<'_>) -> Option<Receipt> {
        let Receipt::Unanswered { request_id, .. } = receipt else { return Some(receipt) };
        let Some(answers) = &search.answers else {
            self.has_lost_effects = true;
            return None;
        };
        match answers.get(&request_id) {
            Some(answer) => answer.result.is_ok().then_some(Receipt::Applied(answer.revision)),
            None if self.in_touch_since.elapsed() > ANSWER_TIMEOUT => None,
            None => Some(Receipt::Unanswered { request_id, after: search.applied }),
        }
    }

    /// Stops waiting for effects.
    pub(super) fn give_up(&mut self) {
        self.has_lost_effects |= !self.receipts.is_empty();
        self.receipts.clear();
    }

    /// Removes and returns the parts that can be written.
    pub(super) fn take_parts(&mut self) -> Vec<AuditRecord<'static>> {
        let mut parts = Vec::new();
        if !self.is_done() && self.added.elapsed() < EFFECTS_TIMEOUT && self.record.effects.len() < EFFECTS_MAX {
            return parts;
        }
        let effects = std::mem::take(&mut self.record.effects);
        for some in effects.chunks(EFFECTS_MAX) {
            parts.push(self.next_part(some.to_vec()));
        }
        if self.record.is_request() {
            parts.push(self.next_part(Vec::new()));
        }
        parts
    }

    fn next_part(&mut self, effects: Vec<AuditOperation>) -> AuditRecord<'static> {
        let part = self.record.part + 1;
        let next = AuditRecord {
            // A page never ends between records with the same time.
            time: rfc3339(self.time_ms + part).into(),
            node: self.record.node.clone(),
            request_id: self.record.request_id.clone(),
            who: self.record.who.clone(),
            authenticated_by: self.record.authenticated_by.clone(),
            address: self.record.address.clone(),
            part,
            ..AuditRecord::default()
        };
        let mut record = std::mem::replace(&mut self.record, next);
        record.set_effects(effects);
        record
    }
}
