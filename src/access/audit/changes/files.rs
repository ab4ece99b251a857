//! The files in `audit/changes`, and their index. Everything here does blocking I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::path::PathBuf;

use flotilla_storage::durable_file;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::segment::{NumberedLine, Segment};
use crate::access::audit::coverage::{LogCoverage, NodeRun};
use crate::access::audit::gaps::{Gap, GapCause, Gaps};
use crate::values::timestamp::now_ms;

const INDEX: &str = "index";

/// The content of the file [`INDEX`]. It may lag behind the other files, but never names more than they have.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct ChangeIndex {
    /// The current run of this node.
    pub(super) own: Uuid,
    pub(super) runs: BTreeMap<Uuid, NodeRun>,
    /// In the order of [`Segment::key`].
    pub(super) segments: Vec<Segment>,
    pub(super) gaps: Vec<Gap>,
    /// Set while the log of requests may have changes after this time that these files lack.
    pub(super) adopt_after_ms: Option<u64>,
}

/// The changes that a node has of all runs.
pub(super) struct ChangeFiles {
    pub(super) dir: PathBuf,
    pub(super) node: String,
    pub(super) index: ChangeIndex,
    pub(super) gaps: Gaps,
    /// The size at which a new file is begun, in bytes.
    pub(super) segment_max: u64,
    /// Whether the index has news that the other files do not show.
    pub(super) must_save: bool,
    unsynced: BTreeSet<PathBuf>,
}

impl ChangeFiles {
    /// Reads the index, and corrects it by the files. What cannot be read becomes a gap.
    pub(super) fn open(dir: PathBuf, node: &str, gaps: Gaps, segment_max: u64) -> Self {
        let stored = fs::read(dir.join(INDEX)).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let index: ChangeIndex = stored.unwrap_or_default();
        index.gaps.iter().for_each(|gap| gaps.add(gap.clone()));
        let mut files =
            Self { dir, node: node.to_owned(), index, gaps, segment_max, must_save: true, unsynced: BTreeSet::new() };
        for entry in fs::read_dir(&files.dir).into_iter().flatten().flatten() {
            if let Some(found) = entry.file_name().to_str().and_then(Segment::named)
                && files.position(&found).is_err()
            {
                files.put(found);
            }
        }
        files.check();
        files
    }

    /// Measures the files again whose size is not the expected one.
    pub(super) fn check(&mut self) {
        let mut shortened = BTreeSet::new();
        for mut segment in std::mem::take(&mut self.index.segments) {
            if segment.stored_bytes(&self.dir) != segment.bytes {
                let text = self.read(&segment);
                if (text.len() as u64) < segment.bytes {
                    shortened.insert(segment.run);
                }
                segment.bytes = 0;
                segment.last = 0;
                text.split_terminator('\n').for_each(|line| segment.count(line));
            }
            // Without the index, the start of the node reports a gap.
            let unknown =
                || NodeRun { is_closed: true, began_ms: segment.oldest_ms.min(now_ms()), ..NodeRun::default() };
            let run = self.index.runs.entry(segment.run).or_insert_with(unknown);
            run.last = run.last.max(segment.last);
            if segment.bytes > 0 && segment.last > 0 {
                self.index.segments.push(segment);
            }
        }
        // The other nodes then send the end of these runs again.
        for id in shortened {
            let newest = self.index.segments.iter().rfind(|segment| segment.run == id);
            self.index.runs.entry(id).or_default().last = newest.map_or(0, |segment| segment.last);
        }
    }

    /// The lines of a segment. If some are missing, that becomes a gap.
    pub(super) fn read(&self, segment: &Segment) -> String {
        let text = segment.read(&self.dir).unwrap_or_default();
        if (text.len() as u64) < segment.bytes {
            self.gaps.add(Gap::new(GapCause::Damaged, &self.node, segment.oldest_ms, segment.newest_ms));
        }
        text
    }

    pub(super) fn own_run(&mut self) -> &mut NodeRun {
        self.index.runs.entry(self.index.own).or_default()
    }

    /// The size of all segments, in bytes.
    pub(super) fn bytes(&self) -> u64 {
        self.index.segments.iter().map(|segment| segment.bytes).sum()
    }

    pub(super) fn coverage(&self) -> LogCoverage {
        LogCoverage { own: self.index.own, now_ms: now_ms(), runs: self.index.runs.clone(), gaps: self.gaps.all() }
    }

    /// Where a segment is in the index, or would be.
    pub(super) fn position(&self, segment: &Segment) -> Result<usize, usize> {
        self.index.segments.binary_search_by_key(&segment.key(), Segment::key)
    }

    fn put(&mut self, segment: Segment) {
        match self.position(&segment) {
            Ok(position) => self.index.segments[position] = segment,
            Err(position) => {
                self.index.segments.insert(position, segment);
                self.must_save = true;
            }
        }
    }

    /// Appends those lines of a run that this node does not have yet.
    pub(super) fn append(&mut self, run: Uuid, lines: &str) -> io::Result<()> {
        let last = self.index.runs.get(&run).map_or(0, |run| run.last);
        let newest = self.index.segments.iter().rfind(|segment| segment.run == run);
        let mut segment = match newest {
            Some(newest) if newest.stored_bytes(&self.dir) >= newest.bytes => newest.clone(),
            _ => Segment::new(run, last + 1),
        };
        let mut added = String::new();
        for line in lines.lines() {
            let Some(parsed) = NumberedLine::parse(line).filter(|parsed| parsed.number > last) else { continue };
            if !segment.takes(parsed.time_ms, self.segment_max) {
                self.write(segment, &std::mem::take(&mut added))?;
                segment = Segment::new(run, parsed.number);
            }
            segment.count(line);
            added.push_str(line);
            added.push('\n');
        }
        self.write(segment, &added)
    }

    fn write(&mut self, segment: Segment, added: &str) -> io::Result<()> {
        if !added.is_empty() {
            segment.write_end(&self.dir, added)?;
            self.unsynced.insert(segment.path(&self.dir));
            self.index.runs.entry(segment.run).or_default().last = segment.last;
            self.put(segment);
        }
        Ok(())
    }

    /// Syncs what was appended.
    pub(super) fn sync(&mut self) -> io::Result<()> {
        while let Some(path) = self.unsynced.pop_first() {
            File::open(path)?.sync_data()?;
        }
        Ok(())
    }

    /// Syncs what was appended, and then writes the index.
    pub(super) fn save(&mut self) -> io::Result<()> {
        self.must_save = true;
        self.sync()?;
        self.index.gaps = self.gaps.all();
        fs::create_dir_all(&self.dir)?;
        let json = serde_json::to_vec(&self.index)?;
        durable_file::write_atomically(&self.dir.join(INDEX), &json).map_err(io::Error::other)?;
        self.must_save = false;
        Ok(())
    }
}
