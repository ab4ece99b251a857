//! Remembers which times each block of the audit log's files covers, so that a page of a search only reads its own blocks.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read as _, Seek as _, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::record::time_in;

/// A block ends with the line that brings it to this many bytes.
const BLOCK_BYTES: u64 = 256 << 10;

/// How many bytes at its beginning tell a file from an earlier one with the same name and inode.
const HEAD_BYTES: u64 = 256;

/// Some whole lines of a file.
#[derive(Default)]
pub(super) struct LineBlock {
    bytes: Range<u64>,
    /// The earliest time of a line, in RFC 3339 format; `None` if no line has one.
    pub(super) oldest: Option<String>,
    pub(super) newest: String,
}

/// The blocks of the files of one directory.
#[derive(Default)]
pub(super) struct BlockIndex(HashMap<PathBuf, IndexedFile>);

/// The blocks of a file, which only grows.
#[derive(Default)]
struct IndexedFile {
    inode: u64,
    head: Vec<u8>,
    blocks: Vec<LineBlock>,
}

impl BlockIndex {
    pub(super) fn contains(&self, path: &Path) -> bool {
        self.0.contains_key(path)
    }

    pub(super) fn forget_deleted_files(&mut self) {
        self.0.retain(|path, _| path.exists());
    }

    /// The blocks of a file, the first one first. Only reads what has been added since the last call.
    pub(super) fn blocks(&mut self, path: &Path, mut file: &File) -> io::Result<&[LineBlock]> {
        let metadata = file.metadata()?;
        let head = read_range(file, 0..HEAD_BYTES)?;
        let indexed = self.0.entry(path.to_owned()).or_default();
        if indexed.inode != metadata.ino() || indexed.head != head || end_of(&indexed.blocks) > metadata.len() {
            *indexed = IndexedFile { inode: metadata.ino(), head, blocks: Vec::new() };
        }
        let blocks = &mut indexed.blocks;
        if end_of(blocks) == metadata.len() {
            return Ok(blocks);
        }
        // The last block may be short, or end within a line.
        blocks.pop();

        // If this read on while the file grows, an earlier block could end within a line.
        let mut start = end_of(blocks);
        file.seek(SeekFrom::Start(start))?;
        let mut reader = BufReader::with_capacity(BLOCK_BYTES as usize, file.take(metadata.len() - start));
        let mut line = Vec::new();
        while !reader.fill_buf()?.is_empty() {
            let mut block = LineBlock { bytes: start..start, ..LineBlock::default() };
            while block.bytes.end - start < BLOCK_BYTES && reader.read_until(b'\n', &mut line)? > 0 {
                block.add(&line);
                line.clear();
            }
            start = block.bytes.end;
            blocks.push(block);
        }
        Ok(blocks)
    }
}

fn end_of(blocks: &[LineBlock]) -> u64 {
    blocks.last().map_or(0, |block| block.bytes.end)
}

impl LineBlock {
    /// Reads the lines from their file.
    pub(super) fn read(&self, file: &File) -> io::Result<Vec<u8>> {
        read_range(file, self.bytes.clone())
    }

    fn add(&mut self, line: &[u8]) {
        self.bytes.end += line.len() as u64;
        let Some(time) = std::str::from_utf8(line).ok().and_then(time_in) else { return };
        if self.oldest.as_deref().is_none_or(|oldest| time < oldest) {
            self.oldest = Some(time.to_owned());
        }
        if time > self.newest.as_str() {
            time.clone_into(&mut self.newest);
        }
    }
}

fn read_range(mut file: &File, range: Range<u64>) -> io::Result<Vec<u8>> {
    let length = range.end - range.start;
    let mut bytes = Vec::with_capacity(length as usize);
    file.seek(SeekFrom::Start(range.start))?;
    file.take(length).read_to_end(&mut bytes)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt as _;

    use super::*;

    #[test]
    fn every_line_is_in_one_block_that_covers_its_time_while_the_file_grows_and_the_clock_jumps() {
        let file = tempfile::tempfile().unwrap();
        let mut index = BlockIndex::default();
        let mut written = String::new();
        for times in [20_000..50_000, 0..1, 90_000..99_000] {
            written.extend(times.map(|time| format!("{{\"time\":\"{time:05}\"}}\n")));
            written += &"x".repeat(2 * BLOCK_BYTES as usize);
            written.push('\n');
            file.write_all_at(written.as_bytes(), 0).unwrap();

            let mut read = String::new();
            for block in index.blocks(Path::new("audit.jsonl"), &file).unwrap() {
                let text = String::from_utf8(block.read(&file).unwrap()).unwrap();
                let times = || text.lines().filter_map(time_in);
                assert!(text.ends_with('\n'));
                assert_eq!(block.oldest.as_deref(), times().min());
                assert_eq!(block.newest, times().max().unwrap_or_default());
                read += &text;
            }
            assert!(read == written);
        }
    }

    #[test]
    fn a_torn_line_is_found_once_it_is_whole() {
        let file = tempfile::tempfile().unwrap();
        let mut index = BlockIndex::default();
        let text = "x".repeat(BLOCK_BYTES as usize - 5) + "\n{\"time\":\"7\"}\n";
        for (written, newest) in [(&text[..text.len() - 6], ""), (&text[..], "7")] {
            file.write_all_at(written.as_bytes(), 0).unwrap();
            let blocks = index.blocks(Path::new("audit.jsonl"), &file).unwrap();
            assert!(blocks.len() == 1 && blocks[0].newest == newest);
        }
    }

    #[test]
    fn what_pruning_keeps_of_a_file_is_indexed_anew_even_with_its_inode_and_its_first_lines() {
        let file = tempfile::tempfile().unwrap();
        let mut index = BlockIndex::default();
        for (name, step) in [("audit-1.jsonl", 1), ("kept-1.jsonl", 2)] {
            let times = (0..100).chain((100..60_000).step_by(step));
            let text = String::from_iter(times.map(|time| format!("{{\"time\":\"{time:05}\"}}\n")));
            file.set_len(0).unwrap();
            file.write_all_at(text.as_bytes(), 0).unwrap();
            for block in index.blocks(Path::new(name), &file).unwrap() {
                let lines = String::from_utf8(block.read(&file).unwrap()).unwrap();
                assert_eq!(Some(&*block.newest), lines.lines().filter_map(time_in).max());
            }
        }
    }
}
