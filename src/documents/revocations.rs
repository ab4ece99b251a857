//! The document `revocations/default`: whose personal tokens and sessions have been ended.
//!
//! Each token contains the time of the last revocation of its user, as the node that made it knew it. It ends when this
//! document has a later one. So the clocks of different nodes are never compared.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::account::is_name;
use super::issuer::{TOKEN_LIFETIME_MAX, is_username};
use super::{InvalidDocument, yaml};
use crate::timestamp::rfc3339;
use crate::values::duration;

/// How long an entry is kept: until all earlier tokens have expired, also by a clock that is late.
const KEPT: Duration = TOKEN_LIFETIME_MAX.saturating_add(Duration::from_secs(24 * 60 * 60));

/// The users whose personal tokens and sessions have been ended. `flotilla user revoke` writes this document.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(super) struct RevokedUsers {
    kind: String,
    /// The users who were revoked in the last 31 days.
    users: Vec<Revoked>,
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

/// When each user was last revoked, in milliseconds since the Unix epoch. Names are without `user:`, and in lower case,
/// because nobody remembers how an issuer spells an address.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Revocations(BTreeMap<String, u64>);

impl Revocations {
    /// Parses the document.
    ///
    /// # Errors
    /// It is invalid. The message contains the field.
    pub(crate) fn parse(text: &str) -> Result<Self, InvalidDocument> {
        let RevokedUsers { users, .. } = yaml(text)?;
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
        Ok(Self(revoked))
    }

    /// When a client such as `user:corp/alice` was last revoked; 0 if never.
    pub(crate) fn last_ms(&self, client: &str) -> u64 {
        let name = client.strip_prefix("user:").filter(|_| !self.0.is_empty());
        name.and_then(|name| self.0.get(&name.to_lowercase())).copied().unwrap_or_default()
    }

    /// The text of the document with one more revocation, and without those that no longer matter.
    ///
    /// # Errors
    /// It cannot be written as YAML.
    pub(crate) fn text_with(&self, name: &str, now_ms: u64) -> anyhow::Result<String> {
        let mut revoked = self.0.clone();
        let last_ms = revoked.entry(name.to_lowercase()).or_default();
        *last_ms = now_ms.max(last_ms.saturating_add(1));
        revoked.retain(|_, time_ms| matters(*time_ms, now_ms));
        Self(revoked).text()
    }

    /// The text of this document with those revocations of the one in force that it lacks; `None` if it has all that still matter.
    ///
    /// # Errors
    /// It cannot be written as YAML.
    pub(crate) fn text_keeping(mut self, in_force: &Self, now_ms: u64) -> anyhow::Result<Option<String>> {
        let before = self.clone();
        for (name, time_ms) in in_force.0.iter().filter(|(_, time_ms)| matters(**time_ms, now_ms)) {
            let last_ms = self.0.entry(name.clone()).or_default();
            *last_ms = (*last_ms).max(*time_ms);
        }
        (self != before).then(|| self.text()).transpose()
    }

    fn text(self) -> anyhow::Result<String> {
        let users = self.0.into_iter().map(|(name, time_ms)| Revoked { name, time: rfc3339(time_ms) }).collect();
        Ok(serde_saphyr::to_string(&RevokedUsers { kind: "revocations".to_owned(), users })?)
    }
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
    fn invalid_entries_are_refused_with_the_field() {
        let refusal = |entry: &str| Revocations::parse(&format!("kind: revocations\nusers: [{entry}]")).unwrap_err().0;
        assert!(refusal("{name: 'user:a', time: 2027-01-31T00:00:00Z}").starts_with("users[0].name"));
        assert!(refusal("{name: a, time: soon}").starts_with("users[0].time"));
    }
}
