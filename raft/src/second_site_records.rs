//! The row with the records of all `follow` documents. Encoded by position.

use serde::{Deserialize, Serialize};

use crate::second_site::{FollowRecord, Standing};
use crate::wire;

/// The row with all records. As long as none has a [`Standing`], it has the form of level 7.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredRecords", into = "StoredRecords")]
pub(crate) struct FollowRecords(pub(crate) Vec<FollowRecord>);

#[derive(Serialize, Deserialize)]
struct StoredRecords {
    records: Vec<FollowRecord>,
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
