//! Tokens that clients send: access tokens, proofs of the cluster secret, and the tokens of robots.
//!
//! An access token is an HMAC over a few fields, so every node accepts the tokens of all others, also without a quorum.
//! It is limited to the scopes that the client asked for (<https://distribution.github.io/distribution/spec/auth/scope>).
//! Whether the client may do it is decided again for every request.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use flotilla_raft::RepositoryName;
use flotilla_raft::actor::OPERATOR;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use uuid::Uuid;

use crate::documents::access::Permission;
use crate::peers::secret::{KeyPurpose, Secret, decode, encode};

/// How long an access token is accepted, in milliseconds. Some clients never renew theirs.
pub(super) const LIFETIME_MS: u64 = 60 * 60 * 1000;

/// How long a proof of the cluster secret is accepted, in milliseconds.
const PROOF_LIFETIME_MS: u64 = 60 * 1000;

/// How much the clocks of two nodes may differ, in milliseconds.
pub(super) const SKEW_MS: u64 = 60 * 1000;

/// The most repositories that an access token can be for.
const REPOSITORIES_MAX: usize = 100;

/// The beginning of a robot's token, for people and for programs that search for leaked secrets.
pub(super) const ROBOT_PREFIX: &str = "flotilla-robot-";

/// The actions that an access token is for.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Scopes {
    catalog: bool,
    repositories: BTreeMap<String, BTreeSet<ScopeAction>>,
}

/// An action in a scope.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum ScopeAction {
    Pull,
    Push,
    Delete,
}

impl Scopes {
    /// Reads the `scope` parameters of a request for a token. Each may contain several scopes, separated by spaces.
    /// Unknown ones are ignored.
    pub(crate) fn parse<'a>(parameters: impl Iterator<Item = &'a str>) -> Self {
        let mut scopes = Self::default();
        for scope in parameters.flat_map(str::split_whitespace) {
            // A name may contain colons, as in `repository:host:5000/app:pull`.
            let Some((kind, (name, actions))) =
                scope.split_once(':').and_then(|(kind, rest)| Some((kind, rest.rsplit_once(':')?)))
            else {
                continue;
            };
            match kind {
                "registry" if name == "catalog" => scopes.catalog = true,
                "repository" if scopes.repositories.len() < REPOSITORIES_MAX => {
                    let known = scopes.repositories.entry(name.to_owned()).or_default();
                    for action in actions.split(',') {
                        known.extend(match action {
                            "pull" => &[ScopeAction::Pull][..],
                            "push" => &[ScopeAction::Push],
                            "delete" => &[ScopeAction::Delete],
                            "*" => &[ScopeAction::Pull, ScopeAction::Push, ScopeAction::Delete],
                            _ => &[],
                        });
                    }
                }
                _ => {}
            }
        }
        scopes
    }

    /// Whether they are for this. Requests for no particular repository need `registry:catalog:*`.
    pub(super) fn include(&self, needed: Permission, repository: Option<&RepositoryName>) -> bool {
        let action = match needed {
            Permission::Pull => ScopeAction::Pull,
            Permission::Push => ScopeAction::Push,
            Permission::Manage => ScopeAction::Delete,
            _ => return false,
        };
        match repository {
            None => self.catalog && action == ScopeAction::Pull,
            Some(name) => self.repositories.get(name.as_str()).is_some_and(|actions| actions.contains(&action)),
        }
    }
}

/// The scope that a request needs, as in a `WWW-Authenticate` header.
pub(crate) fn scope(needed: Permission, repository: Option<&RepositoryName>) -> Option<String> {
    let Some(repository) = repository else {
        return (needed == Permission::Pull).then(|| "registry:catalog:*".to_owned());
    };
    let actions = match needed {
        Permission::Pull => "pull",
        Permission::Push => "pull,push",
        Permission::Manage => "delete",
        _ => return None,
    };
    Some(format!("repository:{repository}:{actions}"))
}

/// The signed content of a token.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Claims {
    pub(super) cluster: Uuid,
    /// The account; empty for an anonymous client, [`OPERATOR`] for a proof of the cluster secret.
    pub(super) who: String,
    /// The groups that an issuer gave it. Those of accounts are in their documents.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) groups: Vec<String>,
    /// The claims that kept it out of another group of its issuer. They only explain refusals.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) unmet_claims: Vec<String>,
    /// The revision of the account or the issuer. A token without a `source` ends when that changes.
    pub(super) credential: u64,
    /// What the client had logged in with, as [`source`] signs it. Missing for anonymous
    /// clients and ServiceAccounts, which have no document.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) source: Option<String>,
    /// When the user was last revoked before this, in milliseconds since the Unix epoch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) revoked_ms: Option<u64>,
    /// When it was issued, in milliseconds since the Unix epoch.
    pub(super) issued_ms: u64,
    pub(super) scopes: Scopes,
}

impl Claims {
    fn purpose(&self) -> KeyPurpose {
        if self.who == OPERATOR { KeyPurpose::Operator } else { KeyPurpose::Tokens }
    }

    pub(super) fn sign(&self, secret: &Secret) -> String {
        let claims = serde_json::to_vec(self).expect("claims are plain data");
        let tag = secret.sign(self.purpose(), &claims);
        format!("{}.{}", URL_SAFE_NO_PAD.encode(claims), URL_SAFE_NO_PAD.encode(tag))
    }

    /// The claims of a token that this cluster signed and that has not expired.
    pub(super) fn verify(token: &str, secret: &Secret, cluster: Uuid, now_ms: u64) -> Option<Self> {
        let (claims, tag) = token.split_once('.')?;
        let claims = URL_SAFE_NO_PAD.decode(claims).ok()?;
        let tag = URL_SAFE_NO_PAD.decode(tag).ok()?;
        let parsed: Self = serde_json::from_slice(&claims).ok()?;
        if !secret.verify(parsed.purpose(), &claims, &tag) {
            return None;
        }
        let lifetime_ms = if parsed.who == OPERATOR { PROOF_LIFETIME_MS } else { LIFETIME_MS };
        if parsed.issued_ms > now_ms + SKEW_MS {
            tracing::warn!(
                ahead_ms = parsed.issued_ms - now_ms,
                "refused an access token from the future: compare the clocks of all nodes"
            );
            return None;
        }
        let is_valid = parsed.cluster == cluster && now_ms <= parsed.issued_ms.saturating_add(lifetime_ms + SKEW_MS);
        is_valid.then_some(parsed)
    }

    /// Whether this is what the client had logged in with.
    pub(super) fn is_from(&self, credential: &[u8], secret: &Secret) -> bool {
        let tag = self.source.as_ref().and_then(|source| URL_SAFE_NO_PAD.decode(source).ok());
        tag.is_some_and(|tag| is_source(&tag, credential, secret))
    }
}

/// Names a credential in an access token. A signature and not a hash, because clients can read it: with the hash of a
/// password hash, they could try passwords offline.
pub(super) fn source(credential: &[u8], secret: &Secret) -> String {
    URL_SAFE_NO_PAD.encode(source_tag(credential, secret))
}

/// The signature that names a credential in an access token, as bytes.
pub(super) fn source_tag(credential: &[u8], secret: &Secret) -> Vec<u8> {
    secret.sign(KeyPurpose::Tokens, &source_message(credential))
}

/// Whether a [`source_tag`] is that of this credential.
pub(super) fn is_source(tag: &[u8], credential: &[u8], secret: &Secret) -> bool {
    secret.verify(KeyPurpose::Tokens, &source_message(credential), tag)
}

/// This is no JSON, so its signature never makes an access token.
fn source_message(credential: &[u8]) -> Vec<u8> {
    [b"credential:", credential].concat()
}

/// A token that proves to the nodes of a cluster that its sender has the cluster secret.
pub(crate) fn operator_proof(secret: &Secret, cluster: Uuid, now_ms: u64) -> String {
    Claims { cluster, who: OPERATOR.to_owned(), issued_ms: now_ms, ..Claims::default() }.sign(secret)
}

/// A new token for a robot, and its hash in hexadecimal.
pub(crate) fn new_robot_token() -> (String, String) {
    robot_token(&rand::random())
}

/// The token with these secret bytes, and its hash.
pub(crate) fn robot_token(secret: &[u8; 32]) -> (String, String) {
    let token = encode(ROBOT_PREFIX, secret);
    let hash = hex::encode(Sha256::digest(&token));
    (token, hash)
}

/// Whether this is a robot's token and not a password. The checksum tells them apart.
pub(super) fn is_robot_token(text: &str) -> bool {
    decode(ROBOT_PREFIX, text).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peers::secret::generate;

    fn secret() -> Secret {
        Secret::parse(generate(&[]).expect("made")).expect("valid")
    }

    fn claims(who: &str) -> Claims {
        let scopes = Scopes::parse(["repository:a:pull"].into_iter());
        let cluster = Uuid::from_u128(1);
        let groups = Vec::new();
        let issued_ms = 10_000_000;
        Claims {
            cluster,
            who: who.into(),
            groups,
            unmet_claims: Vec::new(),
            credential: 7,
            source: None,
            revoked_ms: None,
            issued_ms,
            scopes,
        }
    }

    #[test]
    fn scopes_are_read_in_any_form_and_order() {
        let many = ["repository:a/b:push,pull", "repository:a/b:delete", "repository:c/d:pull"];
        let scopes = Scopes::parse(many.into_iter());
        assert_eq!(scopes, Scopes::parse([&*many.join(" ")].into_iter()));
        assert_eq!(scopes, Scopes::parse(["repository:c/d:pull", "repository:a/b:*", "foo:bar:baz", "x"].into_iter()));
        let include = |needed, name: &str| scopes.include(needed, Some(&name.parse().expect("a name")));
        assert!(include(Permission::Manage, "a/b") && include(Permission::Pull, "c/d"));
        assert!(!include(Permission::Push, "c/d") && !scopes.include(Permission::Pull, None));
        let host = Scopes::parse(["repository:host:5000/x:pull"].into_iter());
        assert!(host.repositories.contains_key("host:5000/x"));
        assert_eq!(Scopes::parse(std::iter::empty()), Scopes::default());
    }

    #[test]
    fn a_token_is_valid_in_its_cluster_until_it_expires() {
        let secret = secret();
        let cluster = Uuid::from_u128(1);
        let now = 10_000_000;
        let token = claims("user:alice").sign(&secret);
        let verify = |token: &str, cluster, now| Claims::verify(token, &secret, cluster, now);
        assert_eq!(verify(&token, cluster, now), Some(claims("user:alice")));
        assert!(verify(&token, cluster, now + LIFETIME_MS).is_some());
        assert!(verify(&token, cluster, now + LIFETIME_MS + SKEW_MS + 1).is_none(), "expired");
        assert!(verify(&token, Uuid::from_u128(2), now).is_none(), "another cluster with the same secret");
        assert!(Claims::verify(&token, &super::tests::secret(), cluster, now).is_none(), "another secret");
        let (_, tag) = token.split_once('.').expect("two parts");
        let changed = serde_json::to_vec(&claims("user:admin")).expect("JSON");
        assert!(verify(&format!("{}.{tag}", URL_SAFE_NO_PAD.encode(changed)), cluster, now).is_none(), "changed");
    }

    /// During an upgrade, clients send each token to nodes of both releases.
    #[test]
    fn nodes_of_release_0_11_and_this_one_read_each_others_tokens() {
        let former = r#"{"cluster":"00000000-0000-0000-0000-000000000001","who":"user:alice","credential":7,"issued_ms":10000000,"scopes":{"catalog":false,"repositories":{"a":["pull"]}}}"#;
        assert_eq!(serde_json::from_str::<Claims>(former).expect("readable"), claims("user:alice"));
        // They ignore fields that they do not know, and need all others.
        let claims = Claims { source: Some(source(b"hash", &secret())), ..claims("user:alice") };
        let mut written = serde_json::to_value(claims).expect("JSON");
        assert!(written.as_object_mut().and_then(|fields| fields.remove("source")).is_some());
        assert_eq!(written, serde_json::from_str::<serde_json::Value>(former).expect("JSON"));
    }

    #[test]
    fn a_token_knows_what_its_client_had_logged_in_with() {
        let secret = secret();
        let claims = Claims { source: Some(source(b"first", &secret)), ..claims("robot:ci") };
        assert!(claims.is_from(b"first", &secret));
        assert!(!claims.is_from(b"second", &secret) && !claims.is_from(b"first", &super::tests::secret()));
        assert!(!self::claims("robot:ci").is_from(b"", &secret), "a token without a source");
    }

    #[test]
    fn a_small_difference_between_clocks_is_accepted() {
        let secret = secret();
        let token = claims("user:alice").sign(&secret);
        let verify = |now| Claims::verify(&token, &secret, Uuid::from_u128(1), now).is_some();
        assert!(verify(10_000_000 - 30_000) && !verify(10_000_000 - 600_000));
    }

    #[test]
    fn a_proof_of_the_secret_is_short_lived_and_no_access_token_is_one() {
        let secret = secret();
        let cluster = Uuid::from_u128(1);
        let proof = operator_proof(&secret, cluster, 10_000_000);
        let verify = |token: &str, now| Claims::verify(token, &secret, cluster, now).is_some();
        assert!(verify(&proof, 10_000_000) && !verify(&proof, 10_000_000 + PROOF_LIFETIME_MS + SKEW_MS + 1));
        let claims = serde_json::to_vec(&claims(OPERATOR)).expect("JSON");
        let tag = secret.sign(KeyPurpose::Tokens, &claims);
        let forged = format!("{}.{}", URL_SAFE_NO_PAD.encode(claims), URL_SAFE_NO_PAD.encode(tag));
        assert!(!verify(&forged, 10_000_000), "signed with the key of access tokens");
    }

    #[test]
    fn a_robots_token_is_recognised_by_its_checksum() {
        let (token, hash) = new_robot_token();
        assert!(is_robot_token(&token) && hash.len() == 64);
        assert!(!is_robot_token(&token[..token.len() - 1]) && !is_robot_token("password"));
    }
}
