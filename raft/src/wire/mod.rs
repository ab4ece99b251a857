//! The versioned encoding of everything that is stored or sent on the peer port: bincode (fixed-size integers, by
//! position) inside an envelope of the storage crate. `testdata/` has golden bytes for each type.

pub(crate) mod forms;

use bincode::Options;
use flotilla_storage::StorageError;
use flotilla_storage::format::{self, RELEASE};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};

use self::forms::EntryForm;
use crate::types::Entry;

/// The largest message that is decoded, in bytes. Log entries and calls are much smaller.
pub const MESSAGE_MAX: u64 = 64 << 20;

/// The type of an envelope's content. Permanent: add, never reuse. Kinds below 16 belong to the storage crate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Kind {
    /// A log entry.
    Entry = 16,
    /// A vote.
    Vote = 17,
    /// A log id (committed or purged).
    LogId = 18,
    /// A row of the state.
    Row = 19,
    /// A request on the peer port.
    Request = 20,
    /// An answer on the peer port.
    Response = 21,
    /// The head of a row that is stored in parts.
    LongRow = 24,
}

/// The current version of all encodings.
pub const VERSION: u8 = 1;

fn options() -> impl Options {
    bincode::DefaultOptions::new().with_fixint_encoding().with_limit(MESSAGE_MAX)
}

/// Decodes the last field of a row, for `deserialize_with`, if earlier releases wrote the row without it. The field
/// then has its default. To keep the old form as long as the state has the old level, the field must not be written
/// while it has its default: `skip_serializing_if = "wire::is_default"`.
pub(crate) fn added<'de, T, D>(decoder: D) -> Result<T, D::Error>
where
    T: Deserialize<'de> + Default,
    D: Deserializer<'de>,
{
    // The checksum is correct, so the row is complete: an error means that the field is not there.
    Ok(T::deserialize(decoder).unwrap_or_default())
}

/// Whether a field that was [`added`] need not be written.
pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Encodes a value.
///
/// # Errors
/// Fails if the value is larger than [`MESSAGE_MAX`], or bincode cannot encode it.
pub fn encode<T: Serialize>(kind: Kind, value: &T) -> Result<Vec<u8>, StorageError> {
    let payload = options()
        .serialize(value)
        .map_err(|problem| StorageError::Corrupt { what: format!("{kind:?} cannot be encoded: {problem}") })?;
    Ok(format::seal(kind as u8, VERSION, &payload))
}

/// Decodes a value.
///
/// # Errors
/// Returns `Corrupt` for damaged bytes or another kind, and `Incompatible` for data that this release does not know.
pub fn decode<T: DeserializeOwned>(kind: Kind, bytes: &[u8]) -> Result<T, StorageError> {
    let payload = format::open(kind as u8, VERSION, bytes)?;
    // The checksum is correct, so these are the bytes that were written. If they were reported as damaged, operators
    // would look for a broken disk.
    options().deserialize(payload).map_err(|problem| StorageError::Incompatible {
        what: format!(
            "Flotilla {RELEASE} cannot read this {kind:?} ({problem}): another release wrote it. Run the previous \
             release, or a newer one"
        ),
    })
}

/// Encodes an entry of the log.
pub(crate) fn encode_entry(entry: &Entry) -> Result<Vec<u8>, StorageError> {
    encode(Kind::Entry, &EntryForm::from(entry))
}

/// Decodes an entry of the log.
pub(crate) fn decode_entry(bytes: &[u8]) -> Result<Entry, StorageError> {
    decode::<EntryForm>(Kind::Entry, bytes)?.into_entry()
}

/// Whether the bytes claim to be of this kind. Only decoding verifies them.
pub(crate) fn is_kind(kind: Kind, bytes: &[u8]) -> bool {
    format::kind_of(bytes) == Some(kind as u8)
}
