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
