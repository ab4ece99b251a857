//! The document `revocations/default`: whose personal tokens and sessions have been revoked, and which robot tokens and passwords
//! cannot come back.
//!
//! Each personal token contains the time of the last revocation of its user, as the node that made it knew it. It ends when there
//! is a later one. So the clocks of different nodes are never compared.
//!
//! Revocations are rows of the state (docs/adr/0028): reading the document shows them, and applying it adds to them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flotilla_raft::secrets::{Fingerprint, RevocationRecord, RevocationRecords, SecretIndex as _, UNKNOWN_ACCOUNT};
use flotilla_raft::{Actor, DocumentKind, DocumentName, Registry};
use flotilla_storage::StorageError;
use serde::{Deserialize, Serialize};

use super::account::is_name;
use super::issuer::{TOKEN_LIFETIME_MAX, is_username};
use super::{DOCUMENT_MAX, InvalidDocument, yaml};
use crate::values::duration;
use crate::values::timestamp::rfc3339;

/// The text of the document without any entry.
pub(crate) const NO_REVOCATIONS: &str = "kind: revocations\nusers: []\n";

/// The last millisecond that RFC 3339 can express, since the Unix epoch.
const TIME_MAX_MS: u64 = 253_402_300_799_999;

/// How long an entry matters: until all earlier tokens have expired, also by a clock that is late.
const KEPT: Duration = TOKEN_LIFETIME_MAX.saturating_add(Duration::from_secs(24 * 60 * 60));

/// The most fingerprints in the document. They take a third of it.
const DECLARED_MAX: usize = 4000;

/// The users whose personal tokens and sessions have been revoked. `flotilla user revoke` writes this document.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(super) struct RevokedUsers {
    kind: String,
    /// The users who were revoked. If there are thousands, only the newest are listed.
    users: Vec<Revoked>,
    /// Up to 4,000 fingerprints of tokens and passwords. Unless an account has such a token or password now, it has been revoked.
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
    /// When all users of each issuer were last revoked. The text has no place for this.
    issuers: BTreeMap<String, u64>,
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
        Ok(Self { users: revoked, declared, ..Self::default() })
    }

    /// When a client such as `user:corp/alice` was last revoked, alone or with all users of its issuer; 0 if never.
    pub(crate) fn last_ms(&self, client: &str) -> u64 {
        let Actor::User(name) = Actor::parse(client) else { return 0 };
        let of_issuer = name.split_once('/').and_then(|(issuer, _)| self.issuers.get(issuer));
        let of_user = if self.users.is_empty() { None } else { self.users.get(&name.to_lowercase()) };
        of_user.max(of_issuer).copied().unwrap_or_default()
    }

    /// Adds the revocations in rows of the state.
    pub(super) fn add_times(&mut self, records: &RevocationRecords) {
        for (account, record) in records.iter().filter(|(_, record)| record.revoked_ms > 0) {
            let last_ms = match account.split_once('/') {
                Some(("user", name)) => self.users.entry(name.to_owned()).or_default(),
                Some(("issuer", name)) => self.issuers.entry(name.to_owned()).or_default(),
                _ => continue,
            };
            *last_ms = (*last_ms).max(record.revoked_ms);
        }
    }

    /// What the document adds to the rows of the state.
    pub(super) fn records(&self) -> RevocationRecords {
        let mut records = RevocationRecords::new();
        for (name, &revoked_ms) in &self.users {
            records.insert(format!("user/{name}"), RevocationRecord { revoked_ms, fingerprints: Vec::new() });
        }
        let fingerprints = Vec::from_iter(self.declared.iter().filter_map(|text| text.parse().ok()));
        records.insert(UNKNOWN_ACCOUNT.to_owned(), RevocationRecord { revoked_ms: 0, fingerprints });
        records
    }

    /// Whether the document has anything that the rows of the state lack. Does blocking I/O.
    pub(crate) fn adds_to(&self, registry: &Registry) -> Result<bool, StorageError> {
        for (account, record) in self.records() {
            if record.revoked_ms > registry.revocation_record(&account)?.revoked_ms {
                return Ok(true);
            }
            for fingerprint in record.fingerprints {
                if !registry.is_recorded(fingerprint)? && registry.holders(fingerprint, 1)?.is_empty() {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// The text of this document with those entries of the one in force that it lacks; `None` if it has them all.
    pub(crate) fn text_keeping(mut self, in_force: &Self, now_ms: u64) -> anyhow::Result<Option<String>> {
        let before = self.clone();
        for (name, time_ms) in &in_force.users {
            let last_ms = self.users.entry(name.clone()).or_default();
            *last_ms = (*last_ms).max(*time_ms);
        }
        self.add_declared(&in_force.declared);
        if self == before { Ok(None) } else { self.text_to_store(now_ms).map(Some) }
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

    /// The date may be wrong, so old revocations are only dropped if there is no room for them.
    fn text_to_store(mut self, now_ms: u64) -> anyhow::Result<String> {
        let text = self.text()?;
        if text.len() <= DOCUMENT_MAX {
            return Ok(text);
        }
        self.users.retain(|_, time_ms| now_ms.saturating_sub(*time_ms) <= KEPT.as_millis() as u64);
        self.text()
    }

    /// As much of some records as a document can hold: the newest revocations, and the newest fingerprints of each account.
    fn text_of_records(records: &RevocationRecords) -> anyhow::Result<String> {
        let mut shown = Self::default();
        shown.add_times(records);
        shown.users.retain(|name, _| is_user(name));
        shown.declared = newest_fingerprints(records).iter().map(ToString::to_string).collect();
        loop {
            let text = shown.text()?;
            if text.len() <= DOCUMENT_MAX || shown.users.is_empty() {
                return Ok(text);
            }
            let mut users = Vec::from_iter(std::mem::take(&mut shown.users));
            users.sort_by_key(|(_, time_ms)| *time_ms);
            shown.users = users.split_off(users.len() / 10 + 1).into_iter().collect();
        }
    }

    fn text(&self) -> anyhow::Result<String> {
        let users = self.users.iter().map(|(name, ms)| Revoked { name: name.clone(), time: revocation_time(*ms) });
        let kind = "revocations".to_owned();
        Ok(serde_saphyr::to_string(&RevokedUsers { kind, users: users.collect(), declared: self.declared.clone() })?)
    }
}

/// The name of the document.
pub(crate) fn revocations_name() -> DocumentName {
    DocumentName::default_of(DocumentKind::Revocations)
}

/// The text that readers get for the document, whose stored text may be missing; `None` if there is nothing to read. Does blocking I/O.
pub(crate) fn shown_text(registry: &Registry, stored: Option<String>) -> Result<Option<String>, StorageError> {
    // The rows lack what an unreadable text says, and whoever corrects it needs to see it.
    let is_unreadable = stored.as_deref().is_some_and(|text| Revocations::parse(text).is_err());
    if is_unreadable || !registry.has_adopted_accounts()? {
        return Ok(stored);
    }
    let records = registry.revocation_records()?;
    if records.is_empty() && stored.is_none() {
        return Ok(None);
    }
    Revocations::text_of_records(&records).map(Some).map_err(|error| StorageError::corrupt(error.to_string()))
}

/// The time of a revocation in RFC 3339 format.
pub(crate) fn revocation_time(revoked_ms: u64) -> String {
    rfc3339(revoked_ms.min(TIME_MAX_MS))
}

/// Accounts take turns, so that the many fingerprints of one do not displace the few of another.
fn newest_fingerprints(records: &RevocationRecords) -> BTreeSet<Fingerprint> {
    let mut lists = Vec::from_iter(records.values().map(|record| record.fingerprints.iter().rev()));
    let mut found = BTreeSet::new();
    while !lists.is_empty() {
        lists.retain_mut(|list| match list.next() {
            Some(fingerprint) if found.len() < DECLARED_MAX => {
                found.insert(*fingerprint);
                true
            }
            _ => false,
        });
    }
    found
}

/// Whether this is `NAME` or `ISSUER/NAME`.
pub(crate) fn is_user(name: &str) -> bool {
    name.split_once('/').map_or_else(|| is_name(name), |(issuer, name)| is_name(issuer) && is_username(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_800_000_000_123;

    fn revoked(name: &str, time_ms: u64) -> Revocations {
        let mut revocations = Revocations::default();
        revocations.users.insert(name.to_lowercase(), time_ms);
        Revocations::parse(&revocations.text().unwrap()).unwrap()
    }

    #[test]
    fn a_revocation_is_read_back_whatever_the_name_is() {
        for name in ["alice", "corp/A@Example.com", "corp/#x:'y'", "1234", "null"] {
            let client = format!("user:{name}");
            let first = revoked(name, NOW_MS);
            assert_eq!(first.last_ms(&client), NOW_MS, "{name}");
            assert_eq!(first.last_ms(&format!("robot:{name}")), 0);
        }
    }

    #[test]
    fn a_wrong_date_drops_no_entry() {
        let merged = revoked("bob", NOW_MS).text_keeping(&revoked("alice", NOW_MS), 2 * NOW_MS).unwrap().unwrap();
        assert_eq!(Revocations::parse(&merged).unwrap().last_ms("user:alice"), NOW_MS);
    }

    #[test]
    fn the_revocation_of_an_issuer_covers_its_users() {
        let mut revocations = revoked("corp/alice", NOW_MS);
        revocations
            .add_times(&[("issuer/corp".to_owned(), RevocationRecord { revoked_ms: 5, fingerprints: vec![] })].into());
        let clients = ["user:corp/Alice", "user:corp/bob", "user:corp", "user:other/bob"];
        assert_eq!(clients.map(|client| revocations.last_ms(client)), [NOW_MS, 5, 0, 0]);
    }

    #[test]
    fn any_number_of_rows_is_shown_as_a_valid_document() {
        let fingerprint = |number: u64| Fingerprint(number.to_be_bytes());
        let mut records = RevocationRecords::new();
        for number in 1..=1000 {
            let record = RevocationRecord { revoked_ms: number, fingerprints: Vec::new() };
            records.insert(format!("user/corp/{number:x>200}"), record);
        }
        records.insert(
            "robot/a".into(),
            RevocationRecord { revoked_ms: 0, fingerprints: (1..=4000).map(fingerprint).collect() },
        );
        records.insert("user/b".into(), RevocationRecord { revoked_ms: u64::MAX, fingerprints: vec![fingerprint(0)] });
        let text = Revocations::text_of_records(&records).unwrap();
        assert!(text.len() <= DOCUMENT_MAX);
        let shown = Revocations::parse(&text).unwrap();
        assert_eq!(shown.last_ms(&format!("user:corp/{:x>200}", 1000)), 1000);
        let shown = &shown.records()[UNKNOWN_ACCOUNT].fingerprints;
        assert!(shown.len() == DECLARED_MAX && shown.contains(&fingerprint(0)) && shown.contains(&fingerprint(4000)));
    }

    #[test]
    fn invalid_entries_are_refused_with_the_field() {
        let refusal = |entry: &str| Revocations::parse(&format!("kind: revocations\nusers: [{entry}]")).unwrap_err().0;
        assert!(refusal("{name: 'user:a', time: 2027-01-31T00:00:00Z}").starts_with("users[0].name"));
        assert!(refusal("{name: a, time: soon}").starts_with("users[0].time"));
    }
}
