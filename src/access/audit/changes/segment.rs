//! One file with changes. Each line has the number of a record in its run, a tab, and the record.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use flotilla_raft::pull_counts::DAY_MS;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::access::audit::record::time_in;
use crate::values::timestamp;

/// Log shippers look for `.jsonl`, and must not find these copies.
const EXTENSION: &str = ".changes";

/// What is known about a file without reading it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Segment {
    pub(super) run: Uuid,
    /// The numbers of the first and the last record that were written to it.
    pub(super) first: u64,
    pub(super) last: u64,
    pub(super) bytes: u64,
    /// The times of its records, in milliseconds since the Unix epoch.
    pub(super) oldest_ms: u64,
    pub(super) newest_ms: u64,
}

/// A line without its end.
pub(super) struct NumberedLine<'a> {
    pub(super) number: u64,
    pub(super) time_ms: u64,
    pub(super) json: &'a str,
}

impl<'a> NumberedLine<'a> {
    /// `None` if the line is damaged.
    pub(super) fn parse(line: &'a str) -> Option<Self> {
        let (number, json) = line.split_once('\t')?;
        let time_ms = timestamp::parse(time_in(json)?)?.as_millis() as u64;
        let is_whole = json.ends_with('}') && !json.contains('\0');
        is_whole.then_some(Self { number: number.parse().ok()?, time_ms, json })
    }

    /// The account of the record. In a text from a client, the quotes would be escaped.
    pub(super) fn who(&self) -> &'a str {
        let rest = self.json.split_once(r#","who":""#).unwrap_or_default().1;
        rest.split_once(r#"",""#).unwrap_or_default().0
    }
}

impl Segment {
    pub(super) fn new(run: Uuid, first: u64) -> Self {
        Self { run, first, last: 0, bytes: 0, oldest_ms: u64::MAX, newest_ms: 0 }
    }

    /// The empty segment for a file with this name; `None` for other files.
    pub(super) fn named(file: &str) -> Option<Self> {
        let (run, first) = file.strip_suffix(EXTENSION)?.rsplit_once('-')?;
        Some(Self::new(run.parse().ok()?, first.parse().ok()?))
    }

    pub(super) fn path(&self, dir: &Path) -> PathBuf {
        dir.join(format!("{}-{}{EXTENSION}", self.run, self.first))
    }

    /// Orders the segments, and tells them apart.
    pub(super) fn key(&self) -> (Uuid, u64) {
        (self.run, self.first)
    }

    /// Whether a record of this time may be added. A file expires as a whole, so it covers at most a day.
    pub(super) fn takes(&self, time_ms: u64, bytes_max: u64) -> bool {
        self.bytes < bytes_max && self.newest_ms.max(time_ms) - self.oldest_ms.min(time_ms) < DAY_MS
    }

    /// Accounts for a line with its end.
    pub(super) fn count(&mut self, line: &str) {
        self.bytes += line.len() as u64 + 1;
        if let Some(line) = NumberedLine::parse(line) {
            self.last = self.last.max(line.number);
            self.oldest_ms = self.oldest_ms.min(line.time_ms);
            self.newest_ms = self.newest_ms.max(line.time_ms);
        }
    }

    /// Writes the lines that were counted last, over whatever a failed write has left.
    pub(super) fn write_end(&self, dir: &Path, lines: &str) -> io::Result<()> {
        fs::create_dir_all(dir)?;
        let file = OpenOptions::new().write(true).create(true).truncate(false).open(self.path(dir))?;
        file.write_all_at(lines.as_bytes(), self.bytes - lines.len() as u64)?;
        file.set_len(self.bytes)
    }

    /// The size of the file in bytes; 0 if it is missing.
    pub(super) fn stored_bytes(&self, dir: &Path) -> u64 {
        self.path(dir).metadata().map_or(0, |metadata| metadata.len())
    }

    /// The complete lines. A missing file has none.
    pub(super) fn read(&self, dir: &Path) -> io::Result<String> {
        let mut bytes = match fs::read(self.path(dir)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            read => read?,
        };
        bytes.truncate(bytes.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1));
        Ok(String::from_utf8(bytes).unwrap_or_else(|error| {
            // Zeros keep the length, and mark the line as damaged.
            let chunks = error.as_bytes().utf8_chunks();
            chunks.map(|chunk| chunk.valid().to_owned() + "\0".repeat(chunk.invalid().len()).as_str()).collect()
        }))
    }

    /// The bytes that each account has in it.
    pub(super) fn usage(&self, dir: &Path) -> io::Result<BTreeMap<String, u64>> {
        let mut usage = BTreeMap::new();
        for line in self.read(dir)?.lines() {
            *usage.entry(account_of(line).to_owned()).or_default() += line.len() as u64 + 1;
        }
        Ok(usage)
    }
}

/// The account that a line counts towards; empty if it is damaged.
pub(super) fn account_of(line: &str) -> &str {
    NumberedLine::parse(line).map_or("", |line| line.who())
}
