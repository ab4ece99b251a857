//! The passwords and tokens of accounts, and the rule for them: a secret that has been revoked does not come back, and a token
//! belongs to one robot (invariant I41, docs/adr/0028).
//!
//! The state machine enforces [`objections`]. The proposing node calls the same function first, to leave out what would
//! be refused.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use flotilla_storage::StorageError;
use serde::{Deserialize, Serialize};

use crate::document_kind::DocumentKind;
use crate::names::DocumentName;

/// The most fingerprints that are kept for one account. Beyond that, the oldest fingerprints of that account are
/// dropped.
pub const REVOKED_MAX: usize = 4000;

/// Spreads the numbers of a secret's entries over all 64 bits. The value is 2^64 divided by the golden ratio.
const ENTRY_MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

/// Identifies the hash of a password or a token. A fingerprint is the same in every cluster, and reveals nothing about
/// the hash.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Fingerprint(pub [u8; 8]);

impl Fingerprint {
    /// The entry that is recorded when the secret ends or is revived, after `earlier` such changes. The first entry is
    /// the fingerprint itself.
    ///
    /// Records only grow, so two sites can merge them in any order: a secret has been revoked if the number of its entries is
    /// odd.
    pub fn entry(self, earlier: u64) -> Self {
        let entry = u64::from_be_bytes(self.0) ^ earlier.wrapping_mul(ENTRY_MULTIPLIER);
        Self(entry.to_be_bytes())
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:016x}", u64::from_be_bytes(self.0))
    }
}

impl FromStr for Fingerprint {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match u64::from_str_radix(text, 16) {
            Ok(number) if text.len() == 16 => Ok(Self(number.to_be_bytes())),
            _ => Err("expected 16 hexadecimal digits"),
        }
    }
}

/// The password of a user, or a token of a robot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccountSecret {
    /// The fingerprint of the secret's hash alone, which stays the same under another account name.
    pub plain: Fingerprint,
    /// The fingerprint of the secret's hash together with the name of the account.
    pub named: Fingerprint,
}

/// The secrets that an account has.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldSecrets {
    /// The document of a user or a robot.
    pub account: DocumentName,
    /// The secrets of the account; empty if the account is deleted.
    pub secrets: Vec<AccountSecret>,
}

/// The revoked secrets and the last revocation of one account. Records can be merged in any order: the result has the
/// later time and all fingerprints.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevocationRecord {
    /// When the account's personal tokens and sessions were last revoked, in milliseconds since the Unix epoch; 0 if
    /// never.
    pub revoked_ms: u64,
    /// A [entry](Fingerprint::entry) for both fingerprints of each password or token that the account has lost or got
    /// back, oldest first.
    pub fingerprints: Vec<Fingerprint>,
}

/// Records by account: `user/NAME`, `robot/NAME`, `user/ISSUER/NAME`, `issuer/NAME` for all users of an issuer, or
/// [`UNKNOWN_ACCOUNT`].
pub type RevocationRecords = BTreeMap<String, RevocationRecord>;

/// The account under which the fingerprints of a `revocations` document are recorded, since that does not name their
/// accounts. Such a document also lists secrets that are still valid, so a fingerprint only counts as revoked if no
/// account has it.
pub const UNKNOWN_ACCOUNT: &str = "revocations/default";

/// Where accounts come from.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum AccountOrigin {
    /// The accounts come from a person, a file or an earlier version of their documents.
    #[default]
    Applied,
    /// The accounts come from a backup. They may share a secret, as they did when the backup was written.
    Restored,
    /// The accounts come from another site with release 0.14, and are accepted as they are.
    Copied,
    /// The accounts come from another site that also reports which secrets have been revoked. Only that report revokes secrets,
    /// and a revoked secret does not work even if an account still has it.
    Mirrored,
}

/// How the rule for secrets applies to a change.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretTerms {
    /// Where the accounts come from.
    pub origin: AccountOrigin,
    /// Whether an administrator has asked to revive revoked secrets.
    pub revives: bool,
}

/// Why an account cannot get a secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SecretObjection {
    /// The account.
    pub account: DocumentName,
    /// The secret.
    pub secret: AccountSecret,
    /// The robot that has this token; `None` if the secret has been revoked.
    pub owner: Option<DocumentName>,
}

/// Looks up which accounts have which secrets, and which secrets have been revoked.
pub trait SecretIndex {
    /// The secrets that an account has now.
    fn held_by(&self, account: &DocumentName) -> Result<Vec<AccountSecret>, StorageError>;

    /// Up to `limit` of the accounts that have a secret with this fingerprint now.
    fn holders(&self, fingerprint: Fingerprint, limit: usize) -> Result<Vec<DocumentName>, StorageError>;

    /// Whether the record of any account has this entry.
    fn is_recorded(&self, entry: Fingerprint) -> Result<bool, StorageError>;

    /// How often a secret with this fingerprint has been revoked or was revived.
    fn entry_count(&self, fingerprint: Fingerprint) -> Result<u64, StorageError> {
        let mut count = 0;
        while self.is_recorded(fingerprint.entry(count))? {
            count += 1;
        }
        Ok(count)
    }

    /// Whether any account has lost a secret with this fingerprint, and nobody has revived it.
    fn is_revoked(&self, fingerprint: Fingerprint) -> Result<bool, StorageError> {
        Ok(self.entry_count(fingerprint)? % 2 == 1)
    }

    /// Whether a secret has been revoked although this account has it.
    fn is_revoked_for(&self, account: &DocumentName, secret: AccountSecret) -> Result<bool, StorageError> {
        Ok(self.is_revoked(secret.named)? || (has_tokens(account) && self.is_revoked(secret.plain)?))
    }
}

/// How many robots with the same token are compared.
const HOLDERS_MAX: usize = 100;

/// Whether the secrets of this account are tokens. Unlike a password, a token identifies its account by itself.
pub fn has_tokens(account: &DocumentName) -> bool {
    account.kind() == DocumentKind::Robot
}

/// Whether a change of this document can revoke a secret or bring one back. From [`crate::level::REVOKED_SECRETS`] on, only
/// commands with an [`AccountsChange`](crate::command::AccountsChange) change such a document.
pub fn affects_secrets(document: &DocumentName) -> bool {
    matches!(
        document.kind(),
        DocumentKind::User | DocumentKind::Robot | DocumentKind::Issuer | DocumentKind::Revocations
    )
}

/// The secrets that these accounts may not get in one change, each with the reason. An account can always keep the
/// secrets that it has.
pub fn objections(
    index: &dyn SecretIndex,
    accounts: &[HeldSecrets],
    terms: SecretTerms,
) -> Result<Vec<SecretObjection>, StorageError> {
    let mut found = Vec::new();
    if matches!(terms.origin, AccountOrigin::Copied | AccountOrigin::Mirrored) {
        return Ok(found);
    }

    let changed = BTreeMap::from_iter(accounts.iter().map(|held| (&held.account, &held.secrets)));
    // The first robot of this change that gets each token.
    let mut claimed = BTreeMap::new();
    for HeldSecrets { account, secrets } in accounts {
        let current = index.held_by(account)?;
        for &secret in secrets.iter().filter(|secret| !current.contains(secret)) {
            if !terms.revives && was_revoked(index, account, secret, terms.origin)? {
                found.push(SecretObjection { account: account.clone(), secret, owner: None });
                continue;
            }
            if !has_tokens(account) {
                continue;
            }

            let keeps_token = |holder: &DocumentName| match changed.get(holder) {
                Some(new_secrets) => new_secrets.iter().any(|kept| kept.plain == secret.plain),
                None => true,
            };
            let mut owner = index.holders(secret.plain, HOLDERS_MAX)?.into_iter().find(keeps_token);
            if owner.is_none() && terms.origin != AccountOrigin::Restored {
                let first = *claimed.entry(secret.plain).or_insert(account);
                if first != account {
                    owner = Some(first.clone());
                }
            }
            if owner.is_some() {
                found.push(SecretObjection { account: account.clone(), secret, owner });
            }
        }
    }
    Ok(found)
}

/// Whether a secret has been revoked for an account that does not have it now.
fn was_revoked(
    index: &dyn SecretIndex,
    account: &DocumentName,
    secret: AccountSecret,
    origin: AccountOrigin,
) -> Result<bool, StorageError> {
    let is_unused = index.holders(secret.plain, 1)?.is_empty();
    if has_tokens(account) {
        // Below level 8, a token is recorded under each name that has declared it. A token that a robot still has may
        // move to such a name.
        return Ok(index.is_revoked(secret.plain)? || (is_unused && index.is_revoked(secret.named)?));
    }
    if index.is_revoked(secret.named)? {
        return Ok(true);
    }
    // Users may share a hash. For other users, the hash only ends when the last user loses it. During a restore, that
    // last user may be in the backup.
    Ok(origin != AccountOrigin::Restored && is_unused && index.is_revoked(secret.plain)?)
}
