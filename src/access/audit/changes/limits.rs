//! Keeps the changes within their age and size. A gap is saved **before** its records are deleted.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io;

use flotilla_raft::pull_counts::DAY_MS;
use flotilla_storage::durable_file;
use uuid::Uuid;

use super::files::ChangeFiles;
use super::segment::{NumberedLine, Segment, account_of};
use crate::access::audit::gaps::{Gap, GapCause};

/// The bytes that each account has in each segment, by [`Segment::key`]. It is only read once the log is full.
#[derive(Default)]
pub(super) struct SegmentUsage(BTreeMap<(Uuid, u64), BTreeMap<String, u64>>);

impl SegmentUsage {
    /// Reads the segments whose size has changed.
    pub(super) fn update(&mut self, dir: &std::path::Path, segments: &[Segment]) -> io::Result<()> {
        let mut known = std::mem::take(&mut self.0);
        for segment in segments {
            let usage = match known.remove(&segment.key()) {
                Some(usage) if usage.values().sum::<u64>() == segment.bytes => usage,
                _ => segment.usage(dir)?,
            };
            self.0.insert(segment.key(), usage);
        }
        Ok(())
    }

    /// The account that has to give way, and its oldest segment. That is the largest of those that flood the log, or else
    /// of all. An account floods the log if it has filled a twentieth of it on one day.
    pub(super) fn next_to_delete(&self, mut segments: Vec<Segment>) -> Option<(String, Segment)> {
        segments.sort_by_key(|segment| Reverse((segment.newest_ms, segment.first)));
        let flood_bytes = segments.iter().map(|segment| segment.bytes).sum::<u64>() / 20;
        let mut totals = BTreeMap::<&String, u64>::new();
        let mut days = BTreeMap::<(&String, u64), u64>::new();
        for segment in &segments {
            for (account, bytes) in self.0.get(&segment.key())? {
                *totals.entry(account).or_default() += bytes;
                *days.entry((account, segment.newest_ms / DAY_MS)).or_default() += bytes;
            }
        }
        days.retain(|_, bytes| *bytes > flood_bytes);
        let floods = |account: &String| days.keys().any(|(flooding, _)| *flooding == account);
        let (account, _) = totals.into_iter().max_by_key(|(account, bytes)| (floods(account), *bytes))?;
        let has_account = |segment: &Segment| self.0.get(&segment.key()).is_some_and(|it| it.contains_key(account));
        Some((account.clone(), segments.into_iter().rfind(has_account)?))
    }
}

impl ChangeFiles {
    /// Deletes the files and runs that have nothing after a time.
    pub(super) fn expire(&mut self, expired_ms: u64) -> io::Result<()> {
        let expired = Vec::from_iter(self.index.segments.extract_if(.., |segment| segment.newest_ms <= expired_ms));
        let mut until_ms = expired.iter().map(|segment| segment.newest_ms).max();
        self.index.runs.retain(|id, run| {
            let is_kept = *id == self.index.own
                || run.through_ms > expired_ms
                || self.index.segments.iter().any(|segment| segment.run == *id);
            if !is_kept {
                until_ms = Some(expired_ms);
            }
            is_kept
        });
        let Some(until_ms) = until_ms else { return Ok(()) };
        self.gaps.add(Gap::new(GapCause::Expired, "", 0, until_ms));
        if let Err(error) = self.save() {
            self.index.segments.extend(expired);
            self.index.segments.sort_by_key(Segment::key);
            return Err(error);
        }
        expired.iter().try_for_each(|segment| durable_file::remove(&segment.path(&self.dir)).map_err(io::Error::other))
    }

    /// Deletes the records of an account from a segment. What is left joins the segment before it if possible, so that
    /// a flood does not leave countless small files.
    pub(super) fn delete_from(&mut self, segment: &Segment, account: &str) -> io::Result<()> {
        let Ok(position) = self.position(segment) else { return Ok(()) };
        let source = self.index.segments[position].clone();
        let mut target = Segment::new(source.run, source.first);
        let mut kept = String::new();
        let mut replaced = position..=position;
        if let Some(before) = self.index.segments[..position].last()
            && before.run == source.run
            && before.takes(source.newest_ms, self.segment_max / 2)
        {
            kept = self.read(before);
            target.first = before.first;
            replaced = position - 1..=position;
        }
        let mut until_ms: u64 = 0;
        for line in self.read(&source).lines() {
            if account_of(line) == account {
                until_ms = until_ms.max(NumberedLine::parse(line).map_or(source.newest_ms, |line| line.time_ms));
            } else {
                kept.push_str(line);
                kept.push('\n');
            }
        }
        kept.split_terminator('\n').for_each(|line| target.count(line));
        let whose = if account.is_empty() { None } else { Some(account.to_owned()) };
        self.gaps.add(Gap { account: whose, ..Gap::new(GapCause::Displaced, "", 0, until_ms) });

        // After a crash, files that the index lacks are measured again.
        let first = *replaced.start();
        let mut listed = Vec::from_iter(self.index.segments.drain(replaced));
        let result = self.save().and_then(|()| self.replace(&source, &target, &kept));
        if result.is_ok() {
            listed = if target.last == 0 { Vec::new() } else { vec![target] };
        }
        self.index.segments.splice(first..first, listed);
        self.must_save = true;
        result
    }

    fn replace(&self, source: &Segment, target: &Segment, lines: &str) -> io::Result<()> {
        if !lines.is_empty() {
            durable_file::write_atomically(&target.path(&self.dir), lines.as_bytes()).map_err(io::Error::other)?;
        }
        if lines.is_empty() || target.first != source.first {
            durable_file::remove(&source.path(&self.dir)).map_err(io::Error::other)?;
        }
        Ok(())
    }
}
