//! The envelope of everything that is stored or sent.
//!
//! An envelope consists of `"FLOT"`, the kind, the version, the payload length (u32, little-endian), a CRC32C (u32,
//! little-endian, over kind, version, length and payload), and the payload. This is permanent, and `testdata/` pins the
//! bytes.

use std::ops::Range;

use crate::error::StorageError;

/// The first bytes of every envelope.
pub const MAGIC: [u8; 4] = *b"FLOT";

/// The size of an envelope without its payload, in bytes.
pub const HEADER_BYTES: usize = 14;

/// The position of the payload length in the header.
const LENGTH_FIELD: Range<usize> = 6..10;

/// The part of the header that the checksum covers: kind, version and payload length.
const CHECKSUMMED_FIELDS: Range<usize> = 4..10;

/// The envelope kinds that this crate uses. Their numbers are permanent. Other crates use kinds from 16 on.
pub mod kind {
    /// One entry of the log.
    pub const LOG_ENTRY: u8 = 1;
    /// A meta row of the log.
    pub const LOG_META: u8 = 2;
    /// A slot of the sentinel file.
    pub const SENTINEL: u8 = 3;
    /// The marker of a complete generation.
    pub const GENERATION: u8 = 4;
    /// The checksums of a blob's pieces.
    pub const BLOB_SUMS: u8 = 5;
}

/// This release of Flotilla.
pub const RELEASE: &str = env!("CARGO_PKG_VERSION");

/// Wraps a payload in an envelope.
///
/// The payload must be shorter than 4 GiB, or the envelope could not be opened again. All callers have much lower
/// limits.
pub fn seal(kind: u8, version: u8, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap_or(u32::MAX).to_le_bytes();
    let mut bytes = Vec::with_capacity(HEADER_BYTES + payload.len());
    bytes.extend_from_slice(&MAGIC);
    bytes.extend_from_slice(&[kind, version]);
    bytes.extend_from_slice(&length);
    bytes.extend_from_slice(&checksum(&bytes[CHECKSUMMED_FIELDS], payload).to_le_bytes());
    bytes.extend_from_slice(payload);
    bytes
}

/// The kind that an envelope claims to have; `None` if the bytes are not an envelope. Only checks the first bytes.
pub fn kind_of(bytes: &[u8]) -> Option<u8> {
    bytes.strip_prefix(&MAGIC)?.first().copied()
}

/// Splits off the first of several consecutive envelopes. Does not verify its content.
///
/// # Errors
/// Returns `Corrupt` if the bytes do not begin with a complete envelope.
pub fn split_first(bytes: &[u8]) -> Result<(&[u8], &[u8]), StorageError> {
    let split = envelope_bytes(bytes).and_then(|end| bytes.split_at_checked(end));
    split.ok_or_else(|| StorageError::corrupt("an envelope is missing or incomplete"))
}

/// The size that the first envelope claims to have, with its header; `None` if the bytes do not begin like an envelope.
fn envelope_bytes(bytes: &[u8]) -> Option<usize> {
    if !bytes.starts_with(&MAGIC) {
        return None;
    }
    let length = bytes.get(LENGTH_FIELD)?.first_chunk::<4>()?;
    HEADER_BYTES.checked_add(u32::from_le_bytes(*length) as usize)
}

/// Verifies an envelope of the expected kind and returns its payload.
///
/// # Errors
/// Returns `Incompatible` if a newer release wrote the envelope, and `Corrupt` if it differs in any other way from what
/// [`seal`] writes.
pub fn open(kind: u8, known_version: u8, bytes: &[u8]) -> Result<&[u8], StorageError> {
    let (_, payload) = open_versioned(kind, known_version, bytes)?;
    Ok(payload)
}

/// Verifies an envelope like [`open`]. Returns its version, which is between 1 and `known_version`, and its payload.
pub fn open_versioned(kind: u8, known_version: u8, bytes: &[u8]) -> Result<(u8, &[u8]), StorageError> {
    let Some((header, payload)) = bytes.split_first_chunk::<HEADER_BYTES>() else {
        return Err(StorageError::corrupt(format!("an envelope of kind {kind} is truncated to {} bytes", bytes.len())));
    };
    let [m0, m1, m2, m3, found_kind, version, l0, l1, l2, l3, c0, c1, c2, c3] = *header;
    if [m0, m1, m2, m3] != MAGIC {
        return Err(StorageError::corrupt(format!("an envelope of kind {kind} is missing")));
    }
    let length = u32::from_le_bytes([l0, l1, l2, l3]);
    if u32::try_from(payload.len()) != Ok(length) {
        let found = payload.len();
        return Err(StorageError::corrupt(format!("an envelope of kind {kind} has only {found} of {length} bytes")));
    }
    // Checked before the version: a flipped bit there must not make an operator look for a newer release.
    if checksum(&header[CHECKSUMMED_FIELDS], payload) != u32::from_le_bytes([c0, c1, c2, c3]) {
        return Err(StorageError::corrupt(format!("checksum mismatch in an envelope of kind {kind}")));
    }
    if found_kind != kind {
        return Err(StorageError::corrupt(format!("found an envelope of kind {found_kind} instead of {kind}")));
    }
    if version == 0 {
        return Err(StorageError::corrupt(format!("an envelope of kind {kind} has version 0")));
    }
    if version > known_version {
        let what = format!(
            "an envelope of kind {kind} has version {version}, but Flotilla {RELEASE} only reads versions up to \
             {known_version}: a newer release wrote it. Run that release"
        );
        return Err(StorageError::Incompatible { what });
    }
    Ok((version, payload))
}

fn checksum(head: &[u8], payload: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(head), payload)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOLDEN: &[u8] = include_bytes!("../testdata/envelope-kind7-version3.bin");

    #[test]
    fn the_released_bytes_still_read_and_are_still_written() {
        assert_eq!(open(7, 3, GOLDEN).unwrap(), b"flotilla envelope");
        assert_eq!(seal(7, 3, b"flotilla envelope"), GOLDEN);
    }

    #[test]
    fn every_flipped_bit_and_every_cut_is_noticed() {
        let sealed = seal(7, 3, b"payload");
        for position in 0..sealed.len() * 8 {
            let mut bytes = sealed.clone();
            bytes[position / 8] ^= 1 << (position % 8);
            assert!(matches!(open(7, 3, &bytes), Err(StorageError::Corrupt { .. })), "bit {position}");
        }
        for end in 0..sealed.len() {
            assert!(matches!(open(7, 3, &sealed[..end]), Err(StorageError::Corrupt { .. })), "cut at {end}");
        }
        assert!(matches!(open(8, 3, &sealed), Err(StorageError::Corrupt { .. })));
    }

    #[test]
    fn a_newer_version_is_named_not_called_damage() {
        let sealed = seal(7, 3, b"");
        assert!(matches!(open(7, 2, &sealed), Err(StorageError::Incompatible { .. })));
        assert_eq!(open_versioned(7, 5, &sealed).unwrap(), (3, &[][..]));
    }
}
