//! Setting up single sign-on.

use anyhow::Result;

use super::transcript::Transcript;

const DOCUMENTS: &str = "kind: issuer
name: corp
url: https://sso.example.com/realms/acme
audience: flotilla
login: {registry_url: 'https://registry.example.com'}
groups:
- {name: ops, claims: {groups: /ops}}
- {name: payments, claims: {groups: /payments}}
---
kind: access
rules:
- {who: ['group:ops', 'group:payments'], may: push, repositories: ['payments/**']}
- {who: ['user:corp/alice'], may: pull, repositories: ['team/**']}
";

const WITHOUT_REGISTRY_URL: &str =
    "{kind: issuer, name: lab, url: 'https://lab.example.com', audience: a, login: {}}\n";

const FOR_JOBS: &str = "kind: issuer
name: github
url: https://token.actions.githubusercontent.com
audience: registry.example.com
groups: [{name: ci, claims: {sub: 'repo:acme/app:*'}}]
";

#[test]
fn the_habits_of_other_tools_are_pointed_out() -> Result<()> {
    Transcript::with_logins().file("github.yaml", FOR_JOBS).record(&[
        "flotilla apply -f github.yaml --user $ADMIN",
        "sed s/audience/client_id/ github.yaml | flotilla apply -f - --dry-run",
    ])
}

#[test]
fn the_redirect_uri_and_the_permissions_of_people_are_explained() -> Result<()> {
    Transcript::with_logins().file("corp.yaml", DOCUMENTS).file("lab.yaml", WITHOUT_REGISTRY_URL).record(&[
        "flotilla apply -f corp.yaml --user $ADMIN",
        "flotilla apply -f lab.yaml --user $ADMIN",
        "flotilla get issuer --user $ADMIN",
        "flotilla access can corp/alice pull team/app --user $ADMIN",
        "flotilla access can corp/alice push payments/app --user $ADMIN",
        "flotilla access can corp/alice push team/app --user $ADMIN",
        "flotilla access can corp/Alice pull team/app --user $ADMIN",
    ])
}
