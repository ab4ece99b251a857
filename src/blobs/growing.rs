//! A file that clients read while it is still arriving. They get the newest bytes from memory, so they never wait for
//! the disk to write them. Passing copies and the cache of upstreams both use this.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;

/// How much of a file has arrived, and where these bytes are.
#[derive(Debug, Default)]
pub(crate) struct GrowingFile {
    written: u64,
    /// The pieces that follow the written bytes.
    unwritten: VecDeque<Bytes>,
    length: u64,
}

/// Where the first bytes of a range are.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ByteLocation {
    /// They are not written yet.
    Memory(Bytes),
    /// In this range of the file.
    File(Range<u64>),
}

impl GrowingFile {
    /// How many bytes have arrived.
    pub(crate) fn len(&self) -> u64 {
        self.length
    }

    /// Adds a piece that has arrived.
    pub(crate) fn append(&mut self, piece: Bytes) {
        self.length += piece.len() as u64;
        self.unwritten.push_back(piece);
    }

    /// The pieces that are still to be written, in order.
    pub(crate) fn unwritten(&self) -> &VecDeque<Bytes> {
        &self.unwritten
    }

    /// Records that the first `count` of these pieces are in the file. Returns their size in bytes.
    pub(crate) fn mark_written(&mut self, count: usize) -> u64 {
        let bytes = self.unwritten.drain(..count.min(self.unwritten.len())).map(|piece| piece.len() as u64).sum();
        self.written += bytes;
        bytes
    }

    /// Forgets the pieces that are not written. Returns their size in bytes.
    pub(crate) fn discard_unwritten(&mut self) -> u64 {
        let bytes = self.length - self.written;
        // Its memory is given back, because thousands of these may be kept.
        self.unwritten = VecDeque::new();
        self.length = self.written;
        bytes
    }

    /// Finds the first bytes of a range; `None` if they have not arrived.
    pub(crate) fn locate(&self, range: &Range<u64>) -> Option<ByteLocation> {
        if range.is_empty() {
            return None;
        }
        if range.start < self.written {
            return Some(ByteLocation::File(range.start..range.end.min(self.written)));
        }
        let mut offset = self.written;
        for piece in &self.unwritten {
            let end = offset + piece.len() as u64;
            if range.start < end {
                let wanted = (range.start - offset) as usize..(range.end.min(end) - offset) as usize;
                return Some(ByteLocation::Memory(piece.slice(wanted)));
            }
            offset = end;
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_in_memory_until_they_are_written() {
        let mut file = GrowingFile::default();
        for piece in ["abc", "defg", "hi"] {
            file.append(Bytes::from(piece));
        }
        assert_eq!(file.locate(&(1..9)), Some(ByteLocation::Memory("bc".into())));
        assert_eq!(file.mark_written(1), 3);
        assert_eq!(file.locate(&(1..9)), Some(ByteLocation::File(1..3)));
        assert_eq!(file.locate(&(4..6)), Some(ByteLocation::Memory("ef".into())));
        assert_eq!(file.locate(&(7..20)), Some(ByteLocation::Memory("hi".into())));
        assert_eq!([file.locate(&(9..20)), file.locate(&(1..1))], [None, None]);
        assert_eq!(file.discard_unwritten(), 6);
        assert_eq!((file.len(), file.locate(&(3..9))), (3, None));
    }
}
