//! Tells whether a pattern also matches strangers. Anybody can get a token or a certificate from a public issuer, and can copy
//! the names of repositories, files and branches. Only the name or the id of their account is their own.
//!
//! The regular expressions here describe what a made-up stranger's claims say. The stranger's name contains the byte 1, which
//! only a wildcard matches.

use flotilla_raft::rules::GlobMatcher;

use crate::values::sigstore::GITHUB;
use crate::values::witness;

/// The issuer of the jobs and people on gitlab.com.
pub(super) const GITLAB: &str = "https://gitlab.com";

/// The URL of a stranger's account, or of anything in it.
pub(super) const URL: &str = r"https://[^/]+/[^/]*\x01.*";

/// The id of a stranger's account or repository.
pub(super) const ID: &str = r"[0-9]*\x01[0-9]*";

/// An e-mail address in a stranger's domain: the name is in one of its last two labels.
pub(super) const ADDRESS: &str = r"[^@/]+@[a-z0-9.-]*(\x01[a-z0-9-]*\.[a-z]+|\.[a-z]*\x01[a-z]*)";

/// A stranger's domain.
const DOMAIN: &str = r"[a-z0-9.-]*(\x01[a-z0-9-]*\.[a-z]+|\.[a-z]*\x01[a-z]*)";

/// The name of a stranger's account, or the path of anything in it.
const PATH: &str = r"[^/]*\x01.*";

/// The subject of a stranger's workflow. Each repository can choose which claim it begins with.
const GITHUB_SUBJECT: &str = r"(repo|repository|repository_id|repository_owner|repository_owner_id|workflow_ref|enterprise|enterprise_id):[^/:]*\x01.*|(ref|ref_type|environment|event_name|actor|actor_id|workflow|job_workflow_ref|repository_visibility|runner_environment):.*|pull_request";

/// The subject of a stranger's job, or of a stranger.
const GITLAB_SUBJECT: &str = r"(project_path|project_id):[^/:]*\x01.*|[0-9]*\x01[0-9]*";

/// An issuer at which anybody can get a token.
pub(super) struct PublicIssuer {
    urls: &'static [&'static str],
    /// The claims that can say whose token it is, each with what a stranger's token has there.
    owner_claims: &'static [(&'static str, &'static str)],
    /// What to add to a group.
    pub(super) advice: &'static str,
}

const PUBLIC_ISSUERS: [PublicIssuer; 5] = [
    PublicIssuer {
        urls: &[GITHUB, "https://codeberg.org/api/actions"],
        owner_claims: &[
            ("repository", PATH),
            ("repository_id", ID),
            ("repository_owner", PATH),
            ("repository_owner_id", ID),
            ("enterprise", PATH),
            ("enterprise_id", ID),
            ("workflow_ref", PATH),
            ("sub", GITHUB_SUBJECT),
        ],
        advice: "add `repository_owner_id`, or `repository` without wildcards in the owner",
    },
    PublicIssuer {
        urls: &[GITLAB],
        owner_claims: &[
            ("project_path", PATH),
            ("project_id", ID),
            ("namespace_path", PATH),
            ("namespace_id", ID),
            ("groups", PATH),
            ("groups_direct", PATH),
            ("https://gitlab.org/claims/groups/owner", PATH),
            ("https://gitlab.org/claims/groups/maintainer", PATH),
            ("https://gitlab.org/claims/groups/developer", PATH),
            ("user_id", ID),
            ("user_login", PATH),
            ("nickname", PATH),
            ("preferred_username", PATH),
            ("email", ADDRESS),
            ("sub", GITLAB_SUBJECT),
        ],
        advice: "add `namespace_id`, or `project_path` or `groups` without wildcards in the top group",
    },
    PublicIssuer {
        urls: &["https://accounts.google.com"],
        owner_claims: &[("hd", DOMAIN), ("email", ADDRESS), ("sub", ID)],
        advice: "add `hd` with your domain, or `email`",
    },
    PublicIssuer {
        urls: &["https://agent.buildkite.com"],
        owner_claims: &[
            ("organization_slug", PATH),
            ("organization_id", PATH),
            ("pipeline_id", PATH),
            ("cluster_id", PATH),
            ("sub", r"organization:[^:]*\x01.*"),
        ],
        advice: "add `organization_slug` without wildcards",
    },
    PublicIssuer {
        urls: &["https://app.terraform.io"],
        owner_claims: &[
            ("terraform_organization_name", PATH),
            ("terraform_organization_id", PATH),
            ("terraform_project_id", PATH),
            ("terraform_workspace_id", PATH),
            ("terraform_full_workspace", r"organization:[^:]*\x01.*"),
            ("sub", r"organization:[^:]*\x01.*"),
        ],
        advice: "add `terraform_organization_id` without wildcards",
    },
];

impl PublicIssuer {
    /// The issuer with this URL, if anybody can get a token there.
    pub(super) fn at(url: &str) -> Option<&'static Self> {
        PUBLIC_ISSUERS.iter().find(|issuer| issuer.urls.contains(&url.trim_end_matches('/')))
    }

    /// Whether a claim can say whose token it is.
    pub(super) fn names_owner(&self, claim: &str) -> bool {
        self.owner_claims.iter().any(|(name, _)| *name == claim)
    }

    /// Whether no stranger's token meets a condition.
    pub(super) fn excludes_strangers(&self, claim: &str, pattern: &GlobMatcher) -> bool {
        self.owner_claims.iter().any(|(name, stranger)| *name == claim && excludes(pattern, stranger))
    }
}

/// Whether a pattern matches nothing that a stranger has. One that is too complex to search may match anything.
pub(super) fn excludes(pattern: &GlobMatcher, stranger: &str) -> bool {
    witness::overlaps(pattern, stranger) == Some(false)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::documents::claims::TrustedClaims;
    use crate::documents::issuer::Issuer;
    use crate::documents::parse_all;

    fn document(url: &str, rest: &str) -> String {
        format!("{{kind: issuer, name: ci, url: '{url}', audience: a, {rest}}}")
    }

    #[test]
    fn a_group_of_a_public_issuer_must_name_an_owner() {
        let is_accepted =
            |url, claims| parse_all(&document(url, &format!("groups: [{{name: g, claims: {{{claims}}}}}]"))).is_ok();
        for (url, claims) in [
            (GITHUB, "repository: acme/app"),
            (GITHUB, "repository: '{acme,acme-labs}/*', ref: refs/heads/main"),
            (GITHUB, "repository_owner_id: '123', repository: '**'"),
            (GITHUB, "sub: 'repo:acme/app:ref:refs/heads/*'"),
            (GITLAB, "project_path: 'acme/**'"),
            (GITLAB, "groups_direct: acme/ops"),
            ("https://accounts.google.com", "email: '*@example.com'"),
            ("https://gitlab.example.com", "ref: main"),
            ("https://token.actions.githubusercontent.com/acme", "ref: refs/heads/main"),
        ] {
            assert!(is_accepted(url, claims), "{url} {claims}");
        }
        for (url, claims) in [
            (GITHUB, "ref: refs/heads/main"),
            ("https://token.actions.githubusercontent.com/", "environment: prod, workflow: release"),
            (GITHUB, "repository: 'acme*/*'"),
            (GITHUB, "repository: '*/app'"),
            (GITHUB, "repository: '{acme,*}/app'"),
            (GITHUB, "repository_owner_id: '12*'"),
            (GITHUB, "sub: 'repo:*/app:ref:refs/heads/main'"),
            (GITHUB, "sub: 'job_workflow_ref:acme/shared/.github/workflows/a.yaml@refs/heads/main'"),
            (GITHUB, "job_workflow_ref: acme/shared/.github/workflows/a.yaml@refs/heads/main"),
            (GITLAB, "ref: main, ref_protected: 'true'"),
            (GITLAB, "project_path: 'acme*/**'"),
            ("https://accounts.google.com", "email: '*example.com'"),
        ] {
            assert!(!is_accepted(url, claims), "{url} {claims}");
        }
    }

    #[test]
    fn a_stored_group_that_strangers_would_match_has_no_members() {
        let groups = "[{name: admins, claims: {ref: main}}, {name: ci, claims: {repository: acme/app}}]";
        let issuer = Issuer::parse(&document(GITHUB, &format!("groups_claim: ref, groups: {groups}"))).unwrap();
        let claims = serde_json::from_str(r#"{"ref": "main", "repository": "acme/app"}"#).unwrap();
        assert_eq!(issuer.groups(&TrustedClaims::new(claims)), ["ci"]);
        assert!(issuer.flaw.unwrap().starts_with("groups[0].claims: "));
    }
}
