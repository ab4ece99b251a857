//! Cuts the records that a search finds into pages.
//!
//! A page **never** ends between two records with the same time. So a time is enough to ask for the next page, and no
//! record is lost or repeated.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::coverage::LogCoverage;
use super::record::AuditRecord;
use crate::values::timestamp::{self, rfc3339};

/// The most records with the same time on a page. A node cannot answer that many requests in a millisecond.
const SAME_TIME_MAX: usize = 10_000;

/// The newest records of a search.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct AuditPage {
    /// The oldest first.
    pub(crate) records: Vec<AuditRecord<'static>>,
    /// If records were left out: they are all before this time, and those of the page are not.
    pub(crate) next_until: Option<String>,
    /// `None` if the node keeps no audit log.
    pub(crate) coverage: Option<LogCoverage>,
}

/// Keeps the newest of the records that it gets, in whatever order they come, and only one copy of each change.
pub(crate) struct NewestRecords {
    limit: usize,
    by_time: BTreeMap<String, Vec<AuditRecord<'static>>>,
    count: usize,
    next_until: Option<String>,
}

impl NewestRecords {
    /// The page will have up to `limit` records. It only has more if they all have the same time.
    pub(crate) fn new(limit: usize) -> Self {
        Self { limit, by_time: BTreeMap::new(), count: 0, next_until: None }
    }

    /// The time before which records no longer get on the page; empty while there is room.
    pub(super) fn begins_at(&self) -> &str {
        self.next_until.as_deref().unwrap_or_default()
    }

    pub(super) fn add(&mut self, record: AuditRecord<'static>) {
        if *record.time < *self.begins_at() {
            return;
        }
        let same_time = self.by_time.entry(record.time.to_string()).or_default();
        if let Some(position) = same_time.iter().position(|known| known.is_copy_of(&record)) {
            // The log of requests may have the change without its effects.
            if same_time[position].effects.len() >= record.effects.len() {
                return;
            }
            self.count -= weight(&same_time.remove(position));
        }
        if same_time.len() < SAME_TIME_MAX {
            self.count += weight(&record);
            same_time.push(record);
        }
        while self.count > self.limit
            && self.by_time.len() > 1
            && let Some((time, oldest)) = self.by_time.pop_first()
        {
            self.count -= oldest.iter().map(weight).sum::<usize>();
            self.next_until = Some(just_after(&time));
        }
    }

    /// Adds the page of one node. Where that ends, the records of the others must end, too.
    pub(crate) fn add_page(&mut self, page: AuditPage) {
        if let Some(time) = page.next_until
            && *time > *self.begins_at()
        {
            self.by_time = self.by_time.split_off(&time);
            self.count = self.by_time.values().flatten().map(weight).sum();
            self.next_until = Some(time);
        }
        for record in page.records {
            self.add(record);
        }
    }

    /// The records that are left. Those with the same time are in the order of their nodes.
    pub(crate) fn into_page(self) -> AuditPage {
        let mut records = Vec::with_capacity(self.count);
        for mut same_time in self.by_time.into_values() {
            same_time.sort_by(|one, other| one.node.cmp(&other.node).then(one.revision.cmp(&other.revision)));
            records.append(&mut same_time);
        }
        AuditPage { records, next_until: self.next_until, coverage: None }
    }
}

/// For how many records one counts, so that a page of large ones fits into memory.
fn weight(record: &AuditRecord<'_>) -> usize {
    1 + record.effects.len() / 20
}

/// The next millisecond. Times are compared as text, so a damaged one only has to get longer.
fn just_after(time: &str) -> String {
    match timestamp::parse(time) {
        Some(parsed) => rfc3339(parsed.as_millis() as u64 + 1),
        None => format!("{time} "),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn log(node: &str, counts: &[usize]) -> Vec<AuditRecord<'static>> {
        let mut records = Vec::new();
        for (time_ms, count) in (0..).zip(counts) {
            for number in 0..*count {
                let request_id = format!("{node} {time_ms} {number}").into();
                records.push(AuditRecord { time: rfc3339(time_ms).into(), request_id, ..AuditRecord::default() });
            }
        }
        records
    }

    fn before(log: &[AuditRecord<'static>], until: &str) -> Vec<AuditRecord<'static>> {
        log.iter().filter(|record| *record.time < *until).cloned().collect()
    }

    proptest! {
        #[test]
        fn the_pages_of_all_nodes_have_each_record_once(
            counts in prop::collection::vec(prop::collection::vec(0..5_usize, 0..12), 3),
            limit in 1..8_usize,
        ) {
            let current = [log("n1", &counts[0]), log("n2", &counts[1]), log("n3", &counts[2])];
            let mut found = Vec::new();
            let mut next_until = Some(rfc3339(1000));
            while let Some(until) = next_until {
                let mut newest = NewestRecords::new(limit);
                for log in &current {
                    let mut own = NewestRecords::new(limit);
                    before(log, &until).into_iter().for_each(|record| own.add(record));
                    newest.add_page(own.into_page());
                }

                let page = newest.into_page();
                prop_assert!(page.records.len() <= limit || page.records.iter().all(|it| it.time == page.records[0].time));
                prop_assert!(page.next_until.as_ref().is_none_or(|next| *next < until));
                found.extend(page.records.into_iter().map(|record| record.request_id));
                next_until = page.next_until;
            }
            let mut expected = Vec::from_iter(current.into_iter().flatten().map(|it| it.request_id));
            found.sort();
            expected.sort();
            prop_assert_eq!(found, expected);
        }
    }
}
