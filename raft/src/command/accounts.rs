//! The commands that change accounts.

use flotilla_storage::Digest;
use serde::{Deserialize, Serialize};

use super::{DocumentChange, DocumentCondition, documents_bytes};
use crate::names::DocumentName;
use crate::rules::{RuleSet, SpaceRules};
use crate::secrets::{Fingerprint, HeldSecrets, RevocationRecords, SecretTerms};

/// Documents to put and delete in one step, with everything that apply needs to know about their texts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DocumentBatch {
    /// The documents. Each is named once.
    pub changes: Vec<DocumentChange>,
    /// Applied only if each document meets this condition.
    pub condition: Option<DocumentCondition>,
    /// The new rules for apply, if the settings are among the documents.
    pub rules: Option<Box<RuleSet>>,
    /// The new rules about space, if a document about retention is among the documents.
    pub space: Option<Box<SpaceRules>>,
    /// The manifests that each block stops from now on; none if it is deleted.
    pub blocks: Vec<(DocumentName, Vec<Digest>)>,
    /// Applied only if this is still the revision of the last change to any document about retention.
    pub retention_revision: Option<u64>,
}

/// A change of documents that can end passwords and tokens.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccountsChange {
    /// The documents, of any kinds. There may be none.
    pub documents: DocumentBatch,
    /// The secrets of each user and robot among the documents, after the change.
    pub held: Vec<HeldSecrets>,
    /// How the rule for secrets applies.
    pub terms: SecretTerms,
    /// The users and issuers whose personal tokens and sessions end, named as in [`RevocationRecords`].
    pub revoked: Vec<String>,
    /// The time of the revocations in `revoked`, in milliseconds since the Unix epoch. The clock of the state would not
    /// do: it never recovers from a wrong date.
    pub now_ms: u64,
    /// The secrets and sessions that have been revoked according to a backup or another site.
    pub revocations: RevocationRecords,
    /// Secrets that end, and stop working, although their accounts keep them. Each fingerprint includes the name of its
    /// account.
    pub disabled: Vec<Fingerprint>,
}

/// A change of the documents of teams, which the proposing node has found to be within the rights of an owner.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnerChange {
    /// The documents, with the secrets of the robots among them.
    pub change: AccountsChange,
    /// The revision at which the node decided. The change is refused if one of its documents or a delegation has
    /// changed since, or if it creates a robot and any robot has.
    pub decided_at: u64,
    /// Deleted robots whose history is forgotten, so that their team stays within its share.
    pub forgotten: Vec<DocumentName>,
}

/// The approximate size of the secrets of an account, or of a revocation, in bytes.
const ACCOUNT_BYTES: usize = 320;

impl AccountsChange {
    pub(super) fn bulk_bytes(&self) -> usize {
        let DocumentBatch { changes, space, .. } = &self.documents;
        let retained = match space {
            Some(space) => space.retained.as_slice(),
            None => &[],
        };
        documents_bytes(changes, retained) + secrets_bytes(&self.held, &self.revocations)
    }
}

/// The approximate size of the held and the revoked secrets, in bytes.
pub(super) fn secrets_bytes(held: &[HeldSecrets], revocations: &RevocationRecords) -> usize {
    let fingerprints: usize = revocations.values().map(|record| size_of_val(&record.fingerprints[..])).sum();
    (held.len() + revocations.len()) * ACCOUNT_BYTES + fingerprints
}
