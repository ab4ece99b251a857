//! What to change in an issuer's document if it does not do what its author meant.

use super::Issuer;
use crate::documents::InvalidDocument;
use crate::documents::claims::{EMAIL, TrustedClaims};

/// The most warnings about one document.
const WARNINGS_MAX: usize = 20;

/// The most claims that a refusal names. Access tokens carry them.
const UNMET_CLAIMS_MAX: usize = 3;

impl Issuer {
    /// The conditions of groups that are written in another tool's syntax, and so probably match nobody. Regular
    /// expressions get the warning that all kinds of documents share.
    pub(in crate::documents) fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for (number, (_, conditions)) in self.groups.iter().enumerate() {
            for (claim, pattern) in conditions {
                if let Some(doubt) = doubt(claim, pattern.as_str()) {
                    warnings.push(format!("groups[{number}].claims.{claim}: {doubt}"));
                }
            }
        }
        warnings.truncate(WARNINGS_MAX);
        warnings
    }

    /// What to do if [`Self::user`] finds no name.
    pub(crate) fn naming_remedy(&self) -> String {
        let at_issuer = if self.username == EMAIL {
            "At the issuer, verify the address and add these claims to ID tokens (in Entra ID, the optional claim `xms_edov`)"
        } else {
            "At the issuer, add the claim to ID tokens, with a name that has no spaces"
        };
        let scopes = if self.login.is_some() { ", and check `login.scopes`" } else { "" };
        format!(
            "{at_issuer}{scopes}. Or set `username` in issuer/{} to another claim that users cannot choose; that renames all of them",
            self.name
        )
    }

    /// The claims that keep a client out of the group that it comes closest to. Empty if it is in all groups.
    pub(crate) fn unmet_claims(&self, claims: &TrustedClaims) -> Vec<String> {
        let own = self.groups(claims);
        let mut closest = Vec::new();
        let mut most_met = 0;
        for (_, conditions) in self.groups.iter().filter(|(name, _)| !own.contains(name)) {
            let unmet = Vec::from_iter(conditions.iter().filter(|(path, pattern)| !claims.matches(path, pattern)));
            let met = conditions.len() - unmet.len();
            if closest.is_empty() || met > most_met || (met == most_met && unmet.len() < closest.len()) {
                closest = unmet;
                most_met = met;
            }
        }
        closest.into_iter().take(UNMET_CLAIMS_MAX).map(|(path, _)| path.clone()).collect()
    }

    /// Tells a client that lacks a permission where its name and its groups come from. It names no pattern and no other group,
    /// because public issuers give a token to anyone.
    pub(crate) fn explain_identity(&self, groups: &[String], unmet_claims: &[String]) -> String {
        let given = match groups {
            [] => "no group".to_owned(),
            [only] => format!("the group {only}"),
            _ => format!("the groups {}", groups.join(", ")),
        };
        let Self { name, username, .. } = self;
        let identity = format!("issuer/{name} names it by the claim `{username}` and gives it {given}");
        if !unmet_claims.is_empty() {
            let claims = unmet_claims.join("`, `");
            format!("{identity}; compare `{claims}` in its token with `groups` in `flotilla get issuer/{name}`")
        } else if self.login.is_some() && (!self.groups.is_empty() || self.groups_claim.is_some()) {
            format!("{identity}; the page /ui/account shows why, and new groups need a new login and a new token")
        } else {
            identity
        }
    }
}

/// Adds where a setting belongs that was written as other programs call it, or in the wrong place.
pub(super) fn with_right_field(InvalidDocument(reason): InvalidDocument) -> InvalidDocument {
    let field = reason.split_once("unknown field `").and_then(|(_, rest)| rest.split('`').next()).unwrap_or_default();
    let advice = match field.replace(['_', '-'], "").to_ascii_lowercase().as_str() {
        "clientid" | "aud" | "audiences" => "the client ID or audience belongs in `audience`, beside `url`",
        "clientsecret" | "secret" | "secretfile" => {
            "put the client secret into a file in `secrets_dir`/issuers, and write `login: {secret: FILE-NAME}`"
        }
        "redirecturi" | "redirecturl" | "registryurl" => {
            "the redirect URI follows from `login: {registry_url: https://HOST:PORT}`"
        }
        "scopes" | "tokenlifetime" => "it belongs below `login`",
        "issuer" | "issuerurl" | "discoveryurl" => "the issuer's address belongs in `url`",
        "groupsclaim" => "write `groups_claim: CLAIM`, beside `url`",
        _ => return InvalidDocument(reason),
    };
    InvalidDocument(format!("{reason}; {advice}"))
}

fn doubt(claim: &str, pattern: &str) -> Option<&'static str> {
    // The names of LDAP have commas.
    if pattern.contains(", ") && !pattern.contains('=') {
        return Some("this is one value with a comma and a space; for one of several, write '{a,b}'");
    }
    // As the trust policies of AWS have it for GitHub Actions.
    let is_open = pattern.starts_with("repo:") && (pattern.ends_with(":*") || pattern.ends_with("/*"));
    if claim == "sub" && is_open && !pattern.contains(":refs/") && !pattern.contains(":environment:") {
        return Some(
            "* stops at a slash, so this matches no job on a branch or tag; use the claims `repository` and `ref`",
        );
    }
    None
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn with_fields(fields: &str) -> String {
        format!("kind: issuer\nname: ci\nurl: https://ci.example\naudience: a\n{fields}")
    }

    fn parse(fields: &str) -> Result<Issuer, InvalidDocument> {
        Issuer::parse(&with_fields(fields))
    }

    #[test]
    fn conditions_in_the_syntax_of_other_tools_cause_a_warning() {
        for (claims, warnings) in [
            ("ref: '^refs/heads/main$'", 1),
            ("ref: 'refs/heads/.*'", 1),
            ("groups: 'dev, ops'", 1),
            ("sub: 'repo:acme/app:*'", 1),
            ("sub: 'repo:acme/app:ref:refs/heads/*'", 0),
            ("ref: 'refs/tags/v1.*'", 0),
            ("groups: 'cn=dev, ou=groups'", 0),
            ("groups: '{dev,ops}'", 0),
        ] {
            let text = with_fields(&format!("groups: [{{name: a, claims: {{{claims}}}}}]"));
            let mut found = crate::documents::parse_all(&text).unwrap().remove(0).warnings;
            found.retain(|warning| warning.starts_with("groups[0].claims."));
            assert_eq!(found.len(), warnings, "{claims}: {found:?}");
        }
    }

    #[test]
    fn a_field_of_other_programs_gets_its_name_here() {
        for (fields, said) in [
            ("clientID: a", "belongs in `audience`"),
            ("login: {client_secret: hunter2}", "into a file"),
            ("scopes: [email]", "below `login`"),
        ] {
            let refused = parse(fields).unwrap_err().to_string();
            assert!(refused.contains(said) && !refused.contains("hunter2"), "{refused}");
        }
    }

    #[test]
    fn a_refused_job_learns_which_claim_of_the_closest_group_it_missed_but_no_pattern() {
        let groups = "groups:
- {name: shop, claims: {repository: acme/shop}}
- {name: payments, claims: {repository: acme/payments, ref: release}}";
        let issuer = parse(groups).unwrap();
        let job = json!({"repository": "acme/payments", "ref": "refs/heads/main"});
        let unmet = issuer.unmet_claims(&TrustedClaims::new(serde_json::from_value(job).unwrap()));
        assert_eq!(unmet, ["ref"]);
        let said = issuer.explain_identity(&[], &unmet);
        assert!(said.contains("no group; compare `ref`") && !said.contains("release"), "{said}");
    }
}
