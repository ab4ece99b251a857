//! The document `revocations/default`: whose personal tokens and sessions have been ended, and which robot tokens and passwords
//! a source cannot bring back.
//!
//! Each personal token contains the time of the last revocation of its user, as the node that made it knew it. It ends when this
//! document has a later one. So the clocks of different nodes are never compared.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::account::is_name;
use super::issuer::{TOKEN_LIFETIME_MAX, is_username};
use super::{InvalidDocument, yaml};
use crate::timestamp::rfc3339;
use crate::values::duration;

/// How long an entry is kept: until all earlier tokens have expired, also by a clock that is late.
const KEPT: Duration = TOKEN_LIFETIME_MAX.saturating_add(Duration::from_secs(24 * 60 * 60));

/// The most fingerprints that are kept. They take a third of a document.
const DECLARED_MAX: usize = 4000;

/// The users whose personal tokens and sessions have been ended. `flotilla user revoke` writes this document.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(super) struct RevokedUsers {
    kind: String,
    /// The users who were revoked in the last 31 days.
    users: Vec<Revoked>,
    /// Fingerprints of the last 4,000 tokens and passwords that the chart or `apply --prune` has declared. These two never
    /// apply one of them again once it has been replaced or deleted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    declared: Vec<String>,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct Revoked {
    /// `NAME`, or `ISSUER/NAME` for a user of an issuer.
    name: String,
    /// When the user was last revoked, in RFC 3339 format.
    time: String,
}

/// The content of the document.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Revocations {
    /// When each user was last revoked, in milliseconds since the Unix epoch. Names are without `user:`, and in lower case,
    /// because nobody remembers how an issuer spells an address.
    users: BTreeMap<String, u64>,
    /// Oldest first. The history of an account is no substitute: it is short, and no backup has it.
    declared: Vec<String>,
}

impl Revocations {
    /// Parses the document.
    ///
    /// # Errors
    /// It is invalid. The message contains the field.
    pub(crate) fn parse(text: &str) -> Result<Self, InvalidDocument> {
        let RevokedUsers { users, declared, .. } = yaml(text)?;
        let mut revoked = BTreeMap::new();
        for (number, Revoked { name, time }) in users.into_iter().enumerate() {
            if !is_user(&name) {
                return Err(InvalidDocument(format!("users[{number}].name: expected NAME or ISSUER/NAME")));
            }
            let time = duration::since_epoch(&time);
            let time = time.map_err(|reason| InvalidDocument(format!("users[{number}].time: {reason}")))?;
            let last_ms: &mut u64 = revoked.entry(name.to_lowercase()).or_default();
            *last_ms = (*last_ms).max(time.as_millis() as u64);
        }
        Ok(Self { users: revoked, declared })
    }

    /// When a client such as `user:corp/alice` was last revoked; 0 if never.
    pub(crate) fn last_ms(&self, client: &str) -> u64 {
        let name = client.strip_prefix("user:").filter(|_| !self.users.is_empty());
        name.and_then(|name| self.users.get(&name.to_lowercase())).copied().unwrap_or_default()
    }

    /// The text of the document with one more revocation, and without those that no longer matter.
    ///
    /// # Errors
    /// It cannot be written as YAML.
    pub(crate) fn text_with(&self, name: &str, now_ms: u64) -> anyhow::Result<String> {
        let mut revoked = self.users.clone();
        let last_ms = revoked.entry(name.to_lowercase()).or_default();
        *last_ms = now_ms.max(last_ms.saturating_add(1));
        revoked.retain(|_, time_ms| matters(*time_ms, now_ms));
        Self { users: revoked, declared: self.declared.clone() }.text()
    }

    /// The text of this document with those revocations of the one in force that it lacks; `None` if it has all that still matter.
    ///
    /// # Errors
    /// It cannot be written as YAML.
    pub(crate) fn text_keeping(mut self, in_force: &Self, now_ms: u64) -> anyhow::Result<Option<String>> {
        let before = self.clone();
        for (name, time_ms) in in_force.users.iter().filter(|(_, time_ms)| matters(**time_ms, now_ms)) {
            let last_ms = self.users.entry(name.clone()).or_default();
            *last_ms = (*last_ms).max(*time_ms);
        }
        self.add_declared(&in_force.declared);
        (self != before).then(|| self.text()).transpose()
    }

    /// Whether a source has ever declared the credential with this [`fingerprint`].
    pub(super) fn was_declared(&self, fingerprint: &String) -> bool {
        self.declared.contains(fingerprint)
    }

    /// The text of the document with these fingerprints; `None` if it has them all.
    ///
    /// # Errors
    /// It cannot be written as YAML.
    pub(super) fn text_declaring(mut self, fingerprints: &[String]) -> anyhow::Result<Option<String>> {
        self.add_declared(fingerprints).then(|| self.text()).transpose()
    }

    /// Returns whether any is new. Then all of them count as the newest.
    fn add_declared(&mut self, fingerprints: &[String]) -> bool {
        let added = BTreeSet::from_iter(fingerprints);
        if added.is_subset(&self.declared.iter().collect()) {
            return false;
        }
        self.declared.retain(|known| !added.contains(known));
        self.declared.extend_from_slice(fingerprints);
        self.declared.drain(..self.declared.len().saturating_sub(DECLARED_MAX));
        true
    }

    fn text(self) -> anyhow::Result<String> {
        let users = self.users.into_iter().map(|(name, time_ms)| Revoked { name, time: rfc3339(time_ms) }).collect();
        Ok(serde_saphyr::to_string(&RevokedUsers { kind: "revocations".to_owned(), users, declared: self.declared })?)
    }
}

/// Stands for the hash of an account's token or password. People who may not read accounts can read this document.
pub(super) fn fingerprint(account: &str, hash: &[u8]) -> String {
    hex::encode(&Sha256::new().chain_update(account).chain_update([0]).chain_update(hash).finalize()[..8])
}

fn matters(revoked_ms: u64, now_ms: u64) -> bool {
    now_ms.saturating_sub(revoked_ms) <= KEPT.as_millis() as u64
}

/// Whether this is `NAME` or `ISSUER/NAME`.
pub(crate) fn is_user(name: &str) -> bool {
    name.split_once('/').map_or_else(|| is_name(name), |(issuer, name)| is_name(issuer) && is_username(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_800_000_000_123;

    fn with(revocations: &Revocations, name: &str, now_ms: u64) -> Revocations {
        Revocations::parse(&revocations.text_with(name, now_ms).unwrap()).unwrap()
    }

    #[test]
    fn each_revocation_is_later_than_the_last_whatever_the_clock_says() {
        for name in ["alice", "corp/A@Example.com", "corp/#x:'y'", "1234", "null"] {
            let client = format!("user:{name}");
            let first = with(&Revocations::default(), name, NOW_MS);
            assert_eq!(first.last_ms(&client), NOW_MS, "{name}");
            assert_eq!(with(&first, name, NOW_MS - 5000).last_ms(&client), NOW_MS + 1);
            assert_eq!(first.last_ms(&format!("robot:{name}")), 0);
        }
    }

    #[test]
    fn an_entry_is_kept_until_all_earlier_tokens_have_expired() {
        let first = with(&Revocations::default(), "alice", NOW_MS);
        let after = |time: Duration| with(&first, "bob", NOW_MS + time.as_millis() as u64).last_ms("user:alice");
        assert_eq!(after(TOKEN_LIFETIME_MAX + Duration::from_secs(3600)), NOW_MS);
        assert_eq!(after(KEPT + Duration::from_secs(1)), 0);
    }

    #[test]
    fn the_newest_fingerprints_outlast_revocations_and_an_older_version() {
        let all = Vec::from_iter((0..=DECLARED_MAX).map(|number| format!("{number:016}")));
        let declaring = |before: Revocations, fingerprints: &[String]| {
            Revocations::parse(&before.text_declaring(fingerprints).unwrap().unwrap()).unwrap()
        };
        let full = with(&declaring(Revocations::default(), &all[..DECLARED_MAX]), "alice", NOW_MS);
        assert_eq!(full.clone().text_declaring(&all[..2]).unwrap(), None);
        let next = declaring(full, &[all[0].clone(), all[DECLARED_MAX].clone()]);
        let merged = Revocations::parse(&Revocations::default().text_keeping(&next, NOW_MS).unwrap().unwrap()).unwrap();
        assert_eq!(Vec::from_iter(all.iter().filter(|one| !merged.was_declared(one))), [&all[1]]);
    }

    #[test]
    fn invalid_entries_are_refused_with_the_field() {
        let refusal = |entry: &str| Revocations::parse(&format!("kind: revocations\nusers: [{entry}]")).unwrap_err().0;
        assert!(refusal("{name: 'user:a', time: 2027-01-31T00:00:00Z}").starts_with("users[0].name"));
        assert!(refusal("{name: a, time: soon}").starts_with("users[0].time"));
    }
}
