//! The row with the records of all `follow` documents. Encoded by position.

use serde::{Deserialize, Serialize};

use crate::second_site::{FollowRecord, Standing};
use crate::wire;

/// The records of all `follow` documents. As long as every [`Standing`] is the default, the row has the form of level
/// 7.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredRecords", into = "StoredRecords")]
pub(crate) struct FollowRecords(pub(crate) Vec<FollowRecord>);

/// The stored form of [`FollowRecords`].
#[derive(Serialize, Deserialize)]
struct StoredRecords {
    records: Vec<FollowRecord>,
    /// The standing of each record, in the same order; empty if all of them are the default.
    #[serde(deserialize_with = "wire::added", skip_serializing_if = "wire::is_default")]
    standings: Vec<Standing>,
}

impl From<FollowRecords> for StoredRecords {
    fn from(FollowRecords(records): FollowRecords) -> Self {
        let mut standings = Vec::from_iter(records.iter().map(|record| record.standing.clone()));
        if standings.iter().all(wire::is_default) {
            standings.clear();
        }
        Self { records, standings }
    }
}

impl From<StoredRecords> for FollowRecords {
    fn from(StoredRecords { mut records, standings }: StoredRecords) -> Self {
        for (record, standing) in records.iter_mut().zip(standings) {
            record.standing = standing;
        }
        Self(records)
    }
}
