//! Writes the end of a large staging file with direct I/O, bypassing the page cache.
//!
//! A large blob is written once and synced immediately. Through the page cache, each byte would cost a copy, memory
//! that other files lose, and a write-back that competes with the sync. That takes three to four times the CPU time and
//! halves the rate. Layers of ordinary size use the page cache all the same, because their first pulls save more.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::sync;

/// Offsets, lengths and memory addresses must be multiples of this many bytes. No file system requires more.
const ALIGNMENT: usize = 4096;

/// The size of one write, in bytes.
const BUFFER_BYTES: usize = 512 << 10;

/// Aligned pieces of at least this many bytes are written without being copied into the buffer.
const UNBUFFERED_FROM: usize = 128 << 10;

/// How many staging files may have a buffer at the same time. Others use the page cache.
const BUFFERS_MAX: usize = 32;

/// How many staging files have a buffer.
static BUFFERS_IN_USE: AtomicUsize = AtomicUsize::new(0);

/// Whether the disk accepts direct writes. On some file systems, opening the file works, but the first write fails.
static DISK_ACCEPTS_DIRECT_WRITES: OnceLock<bool> = OnceLock::new();

/// A staging file that is open for direct writes, with the bytes that do not fill a buffer yet.
#[derive(Debug)]
pub(super) struct DirectWriter {
    file: File,
    /// The memory of the buffer. It is longer than [`BUFFER_BYTES`], so that it contains an aligned part of that
    /// length.
    memory: Vec<u8>,
    /// Where the aligned part begins in `memory`.
    buffer_start: usize,
    /// How many bytes the buffer holds.
    filled: usize,
    /// The aligned offset in the file at which the buffer will be written.
    offset: u64,
}

impl DirectWriter {
    /// The offset at which direct writes can begin in a file of `length` bytes.
    pub(super) fn aligned_start(length: u64) -> u64 {
        length - length % ALIGNMENT as u64
    }

    /// Opens a file for direct writes from `offset` on. `tail` is its last, incomplete block. Returns `None` if too
    /// many files already use direct writes, or if the file system does not support them.
    pub(super) fn open(path: &Path, offset: u64, tail: &[u8]) -> Option<Self> {
        if BUFFERS_IN_USE.fetch_add(1, Ordering::AcqRel) >= BUFFERS_MAX {
            BUFFERS_IN_USE.fetch_sub(1, Ordering::AcqRel);
            return None;
        }
        let Ok(file) = sync::open_direct(path) else {
            BUFFERS_IN_USE.fetch_sub(1, Ordering::AcqRel);
            return None;
        };
        let mut memory = vec![0; BUFFER_BYTES + ALIGNMENT];
        let buffer_start = memory.as_ptr().align_offset(ALIGNMENT);
        memory[buffer_start..buffer_start + tail.len()].copy_from_slice(tail);
        let direct = Self { file, memory, buffer_start, filled: tail.len(), offset };
        DISK_ACCEPTS_DIRECT_WRITES.get_or_init(|| direct.accepts_writes()).then_some(direct)
    }

    /// Tries to write the first block. It is written again with the data that follows.
    fn accepts_writes(&self) -> bool {
        let block = &self.memory[self.buffer_start..self.buffer_start + ALIGNMENT];
        self.file
            .write_all_at(block, self.offset)
            .inspect_err(|error| {
                tracing::info!(%error, "no direct I/O in the data directory: large blobs use the page cache");
            })
            .is_ok()
    }

    /// Appends bytes, and writes each buffer that is full.
    ///
    /// # Errors
    /// If the disk fails, bytes that were accepted earlier may be lost.
    pub(super) fn write(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        let whole_blocks_bytes = bytes.len() - bytes.len() % ALIGNMENT;
        let is_aligned = bytes.as_ptr().align_offset(ALIGNMENT) == 0;
        if self.filled == 0 && whole_blocks_bytes >= UNBUFFERED_FROM && is_aligned {
            self.file.write_all_at(&bytes[..whole_blocks_bytes], self.offset)?;
            self.offset += whole_blocks_bytes as u64;
            bytes = &bytes[whole_blocks_bytes..];
        }

        while !bytes.is_empty() {
            let (part, rest) = bytes.split_at(bytes.len().min(BUFFER_BYTES - self.filled));
            let begin = self.buffer_start + self.filled;
            self.memory[begin..begin + part.len()].copy_from_slice(part);
            self.filled += part.len();
            bytes = rest;
            if self.filled == BUFFER_BYTES {
                self.file
                    .write_all_at(&self.memory[self.buffer_start..self.buffer_start + BUFFER_BYTES], self.offset)?;
                self.offset += BUFFER_BYTES as u64;
                self.filled = 0;
            }
        }
        Ok(())
    }

    /// Writes the bytes that do not fill a buffer, padded to whole blocks, so the file may become longer than its
    /// content. They also stay in the buffer, to be written again when more follow.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        let padded = self.filled.next_multiple_of(ALIGNMENT);
        self.memory[self.buffer_start + self.filled..self.buffer_start + padded].fill(0);
        self.file.write_all_at(&self.memory[self.buffer_start..self.buffer_start + padded], self.offset)
    }

    /// Where the buffered bytes begin in the file.
    pub(super) fn offset(&self) -> u64 {
        self.offset
    }

    /// The buffered bytes.
    pub(super) fn pending(&self) -> &[u8] {
        &self.memory[self.buffer_start..self.buffer_start + self.filled]
    }

    /// Drops buffered bytes. `length` is the new length of the file, and at least [`DirectWriter::offset`].
    pub(super) fn truncate(&mut self, length: u64) {
        let left = usize::try_from(length.saturating_sub(self.offset)).unwrap_or(usize::MAX);
        self.filled = self.filled.min(left);
    }
}

impl Drop for DirectWriter {
    fn drop(&mut self) {
        BUFFERS_IN_USE.fetch_sub(1, Ordering::AcqRel);
    }
}
