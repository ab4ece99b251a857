//! The part of a signer that stands in for a key: whose certificates count, and which root they must come from.

use std::collections::BTreeMap;
use std::sync::Arc;

use flotilla_raft::rules::GlobMatcher;
use flotilla_storage::{Algorithm, Digest};

use super::strangers::{self, GITLAB, excludes};
use crate::values::patterns::compile_pattern;
use crate::values::sigstore::{CLAIMS, GITHUB, SigningCertificate, TrustedRoot};

/// The claims that say who called a workflow.
const CALLERS: [&str; 4] = ["repository", "repository_id", "owner", "owner_id"];

const WILDCARDS: [char; 3] = ['*', '?', '['];

/// Who may make keyless signatures.
#[derive(Debug)]
pub(crate) struct KeylessIdentity {
    issuer: String,
    identity: GlobMatcher,
    claims: Vec<(String, GlobMatcher)>,
    pub(crate) root: Arc<TrustedRoot>,
}

impl KeylessIdentity {
    /// Reads the fields of a signer.
    ///
    /// # Errors
    /// One is invalid, or strangers would count. The message begins with the field.
    pub(super) fn new(
        issuer: &str,
        identity: &str,
        claims: &BTreeMap<String, String>,
        root: Option<&str>,
    ) -> Result<Self, String> {
        let issuer = issuer.trim();
        if !reqwest::Url::parse(issuer).is_ok_and(|url| url.has_host()) || issuer.contains('*') {
            return Err(format!("issuer: expected the exact URL of an OpenID Connect issuer, such as {GITHUB}"));
        }
        if issuer.strip_suffix('/') == Some(GITHUB) {
            return Err("issuer: leave out the slash at the end, as the certificates do".to_owned());
        }
        let claim = |(name, text): (&String, &String)| {
            if !CLAIMS.contains(&name.as_str()) {
                return Err(format!("claims: {name:.60} is not one of {}", CLAIMS.join(", ")));
            }
            check_claim(name, text.trim()).map_err(|reason| format!("claims.{name}: {reason}"))?;
            Ok((name.clone(), pattern(text).map_err(|reason| format!("claims.{name}: {reason}"))?))
        };
        let claims: Vec<_> = claims.iter().map(claim).collect::<Result<_, _>>()?;
        let identity = pattern(identity).map_err(|reason| format!("identity: {reason}"))?;
        let names_caller = claims.iter().any(|(name, it)| CALLERS.contains(&name.as_str()) && names_owner(it.as_str()));
        if !names_caller && is_github(issuer) {
            return Err(
                "claims: add `repository: https://github.com/OWNER/NAME` or `owner_id`, without wildcards in the \
                        owner, because everybody who calls a reusable workflow gets its identity"
                    .to_owned(),
            );
        }
        if !names_caller && is_anybody(issuer, identity.as_str()) {
            return Err("identity: everybody with an account at the issuer could sign: name a person, a domain or a \
                        workflow"
                .to_owned());
        }
        if is_github(issuer) && !may_be_workflow(identity.as_str()) {
            return Err("identity: this would match no workflow. Expected https://github.com/OWNER/**, or the URL of a file in \
                        .github/workflows that ends with a full ref, such as @refs/heads/main or @refs/**"
                .to_owned());
        }
        let root = root.map(TrustedRoot::parse).transpose().map_err(|reason| format!("root: {reason}"))?;
        Ok(Self { issuer: issuer.to_owned(), identity, claims, root: root.map_or_else(TrustedRoot::public, Arc::new) })
    }

    /// Why a stranger could sign as this identity, beginning with the field. This is no error of [`Self::new`], because
    /// earlier releases accepted such signers, and a stored one stays in force.
    pub(super) fn flaw(&self) -> Option<String> {
        let mut callers = self.claims.iter().filter(|(name, _)| CALLERS.contains(&name.as_str()));
        if callers.any(|(name, it)| excludes(it, if name.ends_with("_id") { strangers::ID } else { strangers::URL })) {
            return None;
        }
        let flaw = if is_github(&self.issuer) {
            "claims: other owners match them, too: write each owner without wildcards, or add `owner_id`"
        } else if self.issuer == GITLAB && !excludes(&self.identity, strangers::URL) {
            "identity: other groups on gitlab.com match it, too: begin it with https://gitlab.com/GROUP/"
        } else if self.issuer != GITLAB && !excludes(&self.identity, strangers::ADDRESS) {
            "identity: addresses in other domains match it, too: end it with your domain, as in *@example.com"
        } else {
            return None;
        };
        Some(flaw.to_owned())
    }

    /// Checks that a certificate is one of this identity.
    ///
    /// # Errors
    /// The first thing that differs.
    pub(crate) fn check(&self, certificate: &SigningCertificate) -> Result<(), String> {
        if certificate.issuer != self.issuer {
            return Err(format!("its issuer is {}, not {}", certificate.issuer, self.issuer));
        }
        if certificate.identity.is_empty() || !self.identity.is_match(&certificate.identity) {
            return Err(format!("its identity is {}, not {}", certificate.identity, self.identity.as_str()));
        }
        self.claims.iter().try_for_each(|(name, wanted)| match certificate.claims.get(name.as_str()) {
            Some(value) if wanted.is_match(value) => Ok(()),
            Some(value) => Err(format!("its {name} is {value}, not {}", wanted.as_str())),
            None => Err(format!("its certificate has no claim {name}")),
        })
    }

    /// Tells it from other identities.
    pub(crate) fn fingerprint(&self) -> Digest {
        let claims = Vec::from_iter(self.claims.iter().map(|(name, pattern)| (name, pattern.as_str())));
        let parts = (&self.issuer, self.identity.as_str(), claims, self.root.fingerprint());
        Digest::of(Algorithm::Sha256, format!("{parts:?}").as_bytes())
    }
}

/// A signer document that accepts this certificate, and no other identity or repository.
pub(crate) fn signer_for(certificate: &SigningCertificate) -> String {
    let quoted = |text: &str| serde_json::Value::from(text).to_string();
    let literal = |text: &str| {
        let escaped = |letter| "*?[]{}\\".contains(letter).then_some('\\').into_iter().chain([letter]);
        quoted(&String::from_iter(text.chars().flat_map(escaped)))
    };
    let SigningCertificate { issuer, identity, claims, .. } = certificate;
    // A name that replaces no other signer.
    let name =
        Digest::of(Algorithm::Sha256, format!("{issuer} {identity} {:?}", claims.get("repository")).as_bytes()).hex();
    let mut text =
        format!("kind: signer\nname: keyless-{name:.6}\nissuer: {}\nidentity: {}\n", quoted(issuer), literal(identity));
    let callers = ["repository", "owner_id"].map(|name| Some(format!("{name}: {}", literal(claims.get(name)?))));
    let callers = Vec::from_iter(callers.into_iter().flatten());
    if !callers.is_empty() {
        text += &format!("claims: {{{}}}\n", callers.join(", "));
    }
    text
}

fn pattern(text: &str) -> Result<GlobMatcher, String> {
    let text = text.trim();
    if text.is_empty() {
        return Err("is empty".to_owned());
    }
    if text.starts_with('^')
        || text.starts_with(".*")
        || text.ends_with('$')
        || text.ends_with("/.*")
        || [".+", "\\."].iter().any(|it| text.contains(it))
    {
        return Err(
            "this is a glob, not a regular expression: * matches within a path segment, ** any segments".to_owned()
        );
    }
    if text.contains("://") && (text.ends_with("@*") || text.ends_with("@**")) {
        return Err("a single * does not match the slashes of a ref: end it with @refs/**".to_owned());
    }
    compile_pattern(text)
}

/// Refuses the forms of a claim that no certificate has.
fn check_claim(name: &str, text: &str) -> Result<(), String> {
    match name {
        "repository" | "owner" if !text.contains("://") => {
            Err(format!("expected a URL, such as https://github.com/{text:.100}"))
        }
        "repository" | "owner" if text.ends_with('/') || text.ends_with(".git") => {
            Err("leave out the / or .git at the end".into())
        }
        "ref" if !text.starts_with(['*', '{']) && !text.starts_with("refs/") => {
            Err("expected a full ref, such as refs/heads/main".into())
        }
        "workflow" if !text.contains(['/', '*']) => Err("expected the URL of the workflow's file, not its name".into()),
        _ => Ok(()),
    }
}

/// Whether a pattern can match the identity of a workflow of GitHub Actions.
fn may_be_workflow(pattern: &str) -> bool {
    let is_commit = |text: &str| text.len() == 40 && text.bytes().all(|digit| digit.is_ascii_hexdigit());
    let has_ref =
        pattern.rsplit_once('@').is_some_and(|(_, it)| it.split('/').count() > 2 || is_commit(it) || it.contains('{'));
    pattern.contains("**") || (pattern.contains("://") && has_ref)
}

/// Whether a pattern leaves open which domain, or on gitlab.com which group, an identity belongs to.
fn is_anybody(issuer: &str, pattern: &str) -> bool {
    let words = |text: &str| text.split('.').filter(|part| part.contains(char::is_alphanumeric)).count();
    match pattern.rsplit_once('@') {
        _ if pattern.contains("://") => issuer == GITLAB && !names_owner(pattern),
        Some((_, domain)) => domain.contains(WILDCARDS) && words(domain) < 2,
        None => words(pattern) == 0,
    }
}

/// Whether an issuer is that of GitHub Actions: on github.com, in an enterprise's cloud, or on its own server.
fn is_github(issuer: &str) -> bool {
    issuer.contains("://token.actions.") || issuer.ends_with("/_services/token")
}

/// Whether a pattern for an id or for `https://HOST/OWNER/…` has no wildcard up to the end of the owner.
fn names_owner(pattern: &str) -> bool {
    !pattern.split('/').take(4).any(|segment| segment.contains(WILDCARDS))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::documents::signer::{Credential, Signer};

    const WORKFLOW: &str = "https://github.com/acme/workflows/.github/workflows/release.yaml";

    fn certificate(repository: &str, reference: &str) -> SigningCertificate {
        SigningCertificate {
            issuer: GITHUB.to_owned(),
            identity: format!("{WORKFLOW}@{reference}"),
            claims: [("repository", format!("https://github.com/{repository}")), ("owner_id", "7".to_owned())].into(),
            signed_ms: None,
        }
    }

    fn identity(document: &str) -> Result<KeylessIdentity, String> {
        match Signer::parse(document).map_err(|invalid| invalid.to_string())?.credential {
            Credential::Identity(identity) => Ok(identity),
            Credential::Key(_) => Err("a key".to_owned()),
        }
    }

    fn with(fields: &str) -> Result<KeylessIdentity, String> {
        identity(&format!("kind: signer\nname: a\n{fields}\n"))
    }

    #[test]
    fn the_right_workflow_does_not_count_if_another_owner_calls_it() {
        let claims = "{repository: 'https://github.com/acme/*', owner_id: 7}";
        let ci = with(&format!("issuer: {GITHUB}\nidentity: {WORKFLOW}@refs/tags/*\nclaims: {claims}")).unwrap();
        assert_eq!(ci.check(&certificate("acme/app", "refs/tags/v1")), Ok(()));
        let mut without_id = certificate("acme/app", "refs/tags/v1");
        without_id.claims.remove("owner_id");
        for (other, words) in [
            (certificate("evil/app", "refs/tags/v1"), "its repository is https://github.com/evil/app"),
            (certificate("acme-evil/app", "refs/tags/v1"), "its repository is"),
            (certificate("acme/app", "refs/heads/main"), "its identity is"),
            (SigningCertificate { issuer: format!("{GITHUB}.evil"), ..without_id.clone() }, "its issuer is"),
            (without_id, "no claim owner_id"),
        ] {
            assert!(ci.check(&other).unwrap_err().contains(words), "{words}");
        }
    }

    #[test]
    fn a_signer_that_would_accept_strangers_or_nobody_is_refused() {
        let github = |rest: &str| format!("issuer: {GITHUB}\nidentity: {WORKFLOW}@refs/**\n{rest}");
        for (fields, words) in [
            (github(""), "reusable workflow"),
            (github("claims: {ref: refs/heads/main}"), "reusable workflow"),
            (github("claims: {repository: 'https://github.com/acme*/app'}"), "reusable workflow"),
            (github("claims: {owner_id: '*'}"), "reusable workflow"),
            (github("claims: {repository: acme/app}"), "such as https://github.com/acme/app"),
            (github("claims: {owner_id: 7, ref: main}"), "a full ref"),
            (github("claims: {owner_id: 7}").replace("@refs/**", "@refs/*"), "match no workflow"),
            (
                github("claims: {owner_id: 7}").replace(&format!("{WORKFLOW}@refs/**"), "https://github.com/acme/*"),
                "OWNER/**",
            ),
            ("issuer: https://gitlab.com\nidentity: https://gitlab.com/**".to_owned(), "everybody with an account"),
            ("issuer: https://accounts.google.com\nidentity: '*@*.com'".to_owned(), "everybody with an account"),
            (github("claims: {repo: acme/app}"), "repo is not one of repository"),
            (github("claims: {owner_id: 7}\nroot: root.json"), "root: expected the content"),
            ("issuer: https://git.example/_services/token\nidentity: a".to_owned(), "reusable workflow"),
            ("issuer: https://accounts.google.com\nidentity: '*@*'".to_owned(), "everybody with an account"),
            ("issuer: accounts.google.com\nidentity: a@example.com".to_owned(), "exact URL"),
            (
                "issuer: https://gitlab.com\nidentity: ^https://gitlab.com/acme/.*".to_owned(),
                "not a regular expression",
            ),
            ("issuer: https://gitlab.com\nidentity: https://gitlab.com/a//ci.yml@*".to_owned(), "end it with @refs/**"),
            ("issuer: https://gitlab.com".to_owned(), "both `issuer` and `identity`"),
        ] {
            let refusal = with(&fields).unwrap_err();
            assert!(refusal.contains(words), "{fields}: {refusal}");
        }
    }

    #[test]
    fn a_new_signer_that_a_stranger_matches_is_refused_and_a_stored_one_stays_in_force() {
        let github = |claims: &str| format!("issuer: {GITHUB}\nidentity: {WORKFLOW}@refs/**\nclaims: {{{claims}}}");
        let gitlab = |identity: &str| format!("issuer: {GITLAB}\nidentity: '{identity}'");
        let mail = |identity: &str| format!("issuer: https://accounts.google.com\nidentity: '{identity}'");
        for (fields, has_stranger) in [
            (github("repository: 'https://github.com/{acme/shop,*/shop}'"), true),
            (github("repository: 'https://github.com/{acme/shop,acme-*/web}'"), true),
            (github("owner: '{https://github.com/acme,https://github.com/a?me}'"), true),
            (github("repository: 'https://github.com/{acme/shop,*/shop}', owner_id: 7"), false),
            (github("repository: 'https://github.com/{acme/shop,acme-labs/*}'"), false),
            (github("repository: 'https://github.com/acme/**'"), false),
            (gitlab("**/build.yml@refs/heads/stable"), true),
            (gitlab("**/acme/shop//.gitlab-ci.yml@refs/tags/v1"), true),
            (gitlab("https://gitlab.com/{acme/shop,*/shop}//.gitlab-ci.yml@refs/**"), true),
            (gitlab("**/build.yml@refs/heads/stable") + "\nclaims: {owner_id: 7}", false),
            (gitlab("https://gitlab.com/acme/**"), false),
            (gitlab("**/build.yml@refs/heads/stable").replace("gitlab.com", "git.example.com"), false),
            (mail("*@*example.com"), true),
            (mail("*@example.com*"), true),
            (mail("{*@*,ann@example.com}"), true),
            (mail("release-*"), true),
            (mail("*@example.com"), false),
            (mail("*@*.example.com"), false),
            (mail("spiffe://example.com/**"), false),
        ] {
            assert!(with(&fields).is_ok(), "{fields}");
            let refusal = crate::documents::parse_all(&format!("kind: signer\nname: a\n{fields}\n")).err();
            assert_eq!(refusal.is_some(), has_stranger, "{fields}: {refusal:?}");
        }
    }

    #[test]
    fn the_printed_signer_accepts_its_certificate_and_no_other() {
        let odd = certificate("acme/app", "refs/tags/{a,b}*");
        let printed = identity(&signer_for(&odd)).unwrap();
        assert_eq!(printed.check(&odd), Ok(()));
        assert!(printed.check(&certificate("acme/app", "refs/tags/a1")).is_err());
        assert!(printed.check(&certificate("acme/other", "refs/tags/{a,b}*")).is_err());
    }
}
