//! What an issuer said about a person at their login, and which groups they missed, for their account page.
//!
//! Any node may show that page, so the report is in a signed cookie. It is not part of the session, whose content personal tokens
//! repeat. It grants nothing.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use sha2::{Digest as _, Sha256};

use super::{Access, Client};
use crate::documents::access::Permission;
use crate::documents::claims::{Mismatch, TrustedClaims};
use crate::documents::issuer::{Issuer, MissedGroup};
use crate::peers::secret::KeyPurpose;

/// The room for the claims, in bytes. With 100 missed groups, the cookie then has about 2 KiB.
const CLAIMS_MAX: usize = 1200;

/// What the encoding adds to a claim at most, and to each of its values, in bytes.
const CLAIM_OVERHEAD: usize = 6;
const VALUE_OVERHEAD: usize = 1;

/// Longer names are left out, and longer values are cut. In bytes.
const TEXT_MAX: usize = 120;

/// Claims that describe the token or the session at the issuer, not the person. Some of them are secret.
const PROTOCOL_CLAIMS: [&str; 20] = [
    "_claim_sources",
    "aio",
    "at_hash",
    "aud",
    "auth_time",
    "azp",
    "c_hash",
    "exp",
    "iat",
    "iss",
    "jti",
    "login_hint",
    "nbf",
    "nonce",
    "rh",
    "s_hash",
    "session_state",
    "sid",
    "typ",
    "uti",
];

/// Issuers can be set up to pass on credentials for other services. Claims with these words in their name are left out.
const SECRET_WORDS: [&str; 5] = ["credential", "passw", "private", "secret", "token"];

/// The content of the cookie.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct LoginReport {
    /// That of the issuer's document, to which the positions in `missed` refer.
    revision: u64,
    missed: Vec<MissedGroup>,
    claims: ShownClaims,
}

/// As many of a person's claims as there is room for. Those that decide about the name or the groups come first.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct ShownClaims {
    pub(crate) listed: Vec<ShownClaim>,
    /// How many had no room.
    pub(crate) further: usize,
}

/// A claim with its first values.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ShownClaim {
    /// As conditions write it, such as `realm_access.roles`.
    pub(crate) name: String,
    pub(crate) values: Vec<String>,
    /// How many values are not shown.
    pub(crate) further: usize,
}

/// What a person may know about their login.
pub(crate) struct ExplainedLogin {
    pub(crate) claims: ShownClaims,
    /// `None` if the issuer's document has changed since.
    pub(crate) missed: Option<Vec<MissedCondition>>,
}

/// The first condition of a group that a person does not meet.
pub(crate) struct MissedCondition {
    pub(crate) group: String,
    pub(crate) claim: String,
    /// `None` if the person may not see it.
    pub(crate) pattern: Option<String>,
    pub(crate) mismatch: Mismatch,
}

impl LoginReport {
    /// Describes a login with these claims. `revision` is that of the issuer's document.
    pub(super) fn new(issuer: &Issuer, revision: u64, claims: &TrustedClaims) -> Self {
        let arrived = claims.as_arrived();
        let mut flat = Vec::new();
        flatten("", &arrived, &mut flat);
        flat.sort_by_cached_key(|(name, _)| !issuer.uses_claim(name));

        let mut shown = ShownClaims::default();
        let mut room = CLAIMS_MAX;
        for (name, value) in flat {
            // Half of the room, so that a long list does not crowd out all other claims.
            let claim = ShownClaim::new(name, value, room / 2);
            match room.checked_sub(claim.size()) {
                Some(left) => {
                    room = left;
                    shown.listed.push(claim);
                }
                None => shown.further += 1,
            }
        }
        Self { revision, missed: issuer.missed_groups(claims), claims: shown }
    }

    /// Patterns may name other people, and tell an intruder which claims to aim for. So they are only shown to those who may read
    /// the document, or if they just spell the person's own value differently.
    fn missed_conditions(&self, issuer: &Issuer, may_read_documents: bool) -> Vec<MissedCondition> {
        let mut conditions = Vec::new();
        for missed in &self.missed {
            let Some((group, claim, pattern)) = issuer.condition(missed) else { continue };
            let is_shown = may_read_documents || missed.mismatch == Mismatch::Spelling;
            conditions.push(MissedCondition {
                group: group.to_owned(),
                claim: claim.to_owned(),
                pattern: is_shown.then(|| pattern.to_owned()),
                mismatch: missed.mismatch,
            });
        }
        conditions
    }
}

impl ShownClaim {
    fn new(name: String, value: &Value, room: usize) -> Self {
        let values = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
        let mut claim = Self { name, values: Vec::new(), further: values.len() };
        let mut size = claim.size();
        for text in values.iter().filter_map(shown_value) {
            size += text.len() + VALUE_OVERHEAD;
            if size > room {
                break;
            }
            claim.values.push(text);
            claim.further -= 1;
        }
        claim
    }

    fn size(&self) -> usize {
        let values: usize = self.values.iter().map(|value| value.len() + VALUE_OVERHEAD).sum();
        CLAIM_OVERHEAD + self.name.len() + values
    }
}

impl Access {
    /// The value of the cookie with a report. It only counts together with this session's cookie.
    pub(crate) fn seal_report(&self, client: &Client, session: &str, report: &LoginReport) -> Option<String> {
        let cluster = client.accounts.as_ref()?.cluster;
        Some(self.0.secret.get().seal(KeyPurpose::LoginReports, cluster, &(session_tag(session), report)))
    }

    /// Reads the cookie of [`Self::seal_report`]; `None` unless it belongs to this session.
    pub(crate) fn explain_login(&self, client: &Client, session: &str, cookie: &str) -> Option<ExplainedLogin> {
        let accounts = client.accounts.as_ref()?;
        let issuer = accounts.issuer_of(client.name())?;
        let (tag, report): ([u8; 16], LoginReport) =
            self.0.secret.get().unseal(KeyPurpose::LoginReports, accounts.cluster, cookie)?;
        if !client.has_session() || tag != session_tag(session) {
            return None;
        }
        let is_current = accounts.issuer_revision(client.name()) == Some(report.revision);
        let missed = is_current.then(|| report.missed_conditions(issuer, client.may(Permission::Audit, None)));
        Some(ExplainedLogin { claims: report.claims, missed })
    }
}

fn session_tag(session: &str) -> [u8; 16] {
    let hash = Sha256::digest(format!("report:{session}"));
    std::array::from_fn(|at| hash[at])
}

/// Collects the claims that may be shown, with dots in the names of nested ones.
fn flatten<'a>(prefix: &str, claims: &'a Map<String, Value>, flat: &mut Vec<(String, &'a Value)>) {
    for (name, value) in claims {
        if prefix.len() + name.len() > TEXT_MAX || is_hidden(name) {
            continue;
        }
        match value {
            Value::Object(nested) => flatten(&format!("{prefix}{name}."), nested, flat),
            Value::Null => {}
            _ => flat.push((format!("{prefix}{name}"), value)),
        }
    }
}

fn is_hidden(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    // Only at the end, because of names such as `keycloak_groups`.
    name.ends_with("key")
        || PROTOCOL_CLAIMS.contains(&name.as_str())
        || SECRET_WORDS.iter().any(|word| name.contains(word))
}

/// `None` for what no condition can match, and for a JSON Web Token.
fn shown_value(value: &Value) -> Option<String> {
    match value {
        Value::String(text) if text.starts_with("eyJ") => None,
        Value::String(text) if text.len() > TEXT_MAX => {
            Some(format!("{}…", &text[..text.floor_char_boundary(TEXT_MAX)]))
        }
        Value::String(text) => Some(text.clone()),
        Value::Bool(_) | Value::Number(_) => Some(value.to_string()),
        Value::Null | Value::Array(_) | Value::Object(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use bincode::Options as _;
    use serde_json::json;

    use super::*;

    fn issuer(groups: &str) -> Issuer {
        let fields = "kind: issuer, name: corp, url: 'https://sso.example', audience: a, login: {}";
        Issuer::parse(&format!("{{{fields}, groups: [{groups}]}}")).unwrap()
    }

    fn report(issuer: &Issuer, claims: Value) -> LoginReport {
        LoginReport::new(issuer, 7, &TrustedClaims::new(serde_json::from_value(claims).unwrap()))
    }

    #[test]
    fn claims_about_the_person_are_shown_and_secrets_are_not() {
        let claims = json!({
            "name": "Alice",
            "nonce": "hush",
            "sid": "hush",
            "at_hash": "hush",
            "_claim_sources": {"src1": {"endpoint": "hush"}},
            "upstream": {"Access_Token": "hush", "assertion": "eyJhush.a.b"},
            "accounts": [{"pin": "hush"}],
            "realm_access": {"roles": ["payments", "ops"]},
            "email": "unverified@example.com",
        });
        let report = report(&issuer("{name: a, claims: {realm_access.roles: a}}"), claims);
        let first = &report.claims.listed[0];
        assert_eq!(first.name, "realm_access.roles");
        assert_eq!(first.values, ["payments", "ops"]);
        let all = format!("{report:?}");
        assert!(all.contains("Alice") && all.contains("unverified@example.com") && !all.contains("hush"), "{all}");
    }

    #[test]
    fn a_report_fits_into_a_cookie_whatever_arrives() {
        let groups =
            Vec::from_iter((0..100).map(|number| format!("{{name: g{number}, claims: {{groups: g{number}}}}}")));
        let mut claims = json!({"sub": "é".repeat(5000), "groups": vec!["a-group-of-somebody-else"; 1000]});
        for number in 0..1000 {
            claims[format!("claim-{number}")] = json!(number);
        }
        let report = report(&issuer(&groups.join(", ")), claims);
        let size = bincode::options().serialized_size(&report).unwrap();
        assert!(size < 1520, "{size}");
        assert_eq!(report.missed.len(), 100);
        assert_eq!(report.claims.listed.len() + report.claims.further, 1002);
        let groups = report.claims.listed.iter().find(|claim| claim.name == "groups").unwrap();
        assert!(!groups.values.is_empty());
        assert_eq!(groups.values.len() + groups.further, 1000);
    }

    #[test]
    fn each_missed_group_has_a_reason_and_only_auditors_see_every_pattern() {
        let issuer = issuer(
            "{name: member, claims: {groups: other}}, {name: member, claims: {groups: /payments}},
             {name: path, claims: {groups: payments}}, {name: capitals, claims: {groups: /Payments}},
             {name: other, claims: {groups: /payments, sub: boss}}, {name: role, claims: {realm_access.roles: a}},
             {name: staff, claims: {email: '*@example.com'}}",
        );
        let report = report(&issuer, json!({"sub": "ann", "groups": ["/payments"], "email": "ann@example.com"}));
        let seen = |may_read_documents: bool| {
            let line = |MissedCondition { group, claim, pattern, mismatch }| {
                format!("{group} {claim} {mismatch:?} {}", pattern.as_deref().unwrap_or("-"))
            };
            Vec::from_iter(report.missed_conditions(&issuer, may_read_documents).into_iter().map(line))
        };
        let expected = [
            "path groups Spelling payments",
            "capitals groups Spelling /Payments",
            "other sub OtherValue -",
            "role realm_access.roles Missing -",
            "staff email Unverified -",
        ];
        assert_eq!(seen(false), expected);
        assert_eq!(seen(true)[2], "other sub OtherValue boss");
    }
}
