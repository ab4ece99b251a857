//! A team lead who is neither an administrator nor an auditor.

use anyhow::Result;

use super::transcript::Transcript;

const DELEGATION: &str = "kind: access
delegations:
  - {name: payments, path: payments, owners: ['group:payments-leads']}
";

const ACCESS: &str = "kind: access
name: payments
rules:
  - {who: ['user:carol', 'robot:payments.ci'], may: push, repositories: ['payments/**']}
";

const RETENTION: &str = "kind: retention
name: payments
rules:
  - {repositories: payments/builds, keep_newest: 1}
";

const ADD_LEAD: &str = "echo password-1 | flotilla user add lea --group payments-leads --password-stdin --user $ADMIN";
const DELEGATE: &str = "flotilla apply -f delegation.yaml --user $ADMIN";
const LOG_IN: &str = "echo password-1 | flotilla login $FLOTILLA_URL --user lea --password-stdin";

#[test]
fn a_team_looks_after_itself() -> Result<()> {
    Transcript::with_logins()
        .push("payments/api:v1", "first")
        .push("payments/api:v2", "second")
        .push("payments/builds:b1", "first")
        .push("payments/builds:b2", "second")
        .file("delegation.yaml", DELEGATION)
        .file("access.yaml", ACCESS)
        .file("retention.yaml", RETENTION)
        .record(&[
            ADD_LEAD,
            "echo password-2 | flotilla user add carol --password-stdin --user $ADMIN",
            DELEGATE,
            LOG_IN,
            "flotilla whoami",
            "flotilla get access/payments",
            "flotilla robot add payments.ci --team payments | sed -n 's/^token: /ci:/p' >ci",
            "EDITOR='cp access.yaml' flotilla edit access/payments",
            "flotilla access can carol push payments/api",
            "flotilla access can carol manage payments/api",
            "flotilla robot list",
            "flotilla retention plan -f retention.yaml",
            "flotilla apply -f retention.yaml --yes",
            "flotilla repository delete payments/api --yes",
            "flotilla repository list --deleted",
            "flotilla repository restore payments/api",
            "flotilla tag move payments/api:v1=$DIGEST_2 --user $(cat ci)",
            "flotilla robot token payments.ci --revoke",
            "flotilla undo --by robot:payments.ci --since 1h --yes",
            "flotilla user revoke",
        ])
}

#[test]
fn the_mistakes_of_an_owner_are_explained() -> Result<()> {
    Transcript::with_logins().file("delegation.yaml", DELEGATION).file("access.yaml", ACCESS).record(&[
        ADD_LEAD,
        DELEGATE,
        LOG_IN,
        "flotilla get",
        "flotilla get access/default",
        "flotilla get settings",
        "flotilla user list",
        "EDITOR=false flotilla edit access",
        "grep -v ^name access.yaml | flotilla apply -f - --diff",
        "sed 's,payments/,,' access.yaml | flotilla apply -f -",
        "flotilla robot list",
        "flotilla robot add ci --group builders",
        "flotilla robot add ci --team shop",
        "flotilla robot add payments.ci",
        "flotilla robot groups payments.ci --add builders",
        "flotilla user revoke payments.ci",
        "flotilla delete policy/production",
        "flotilla follow check",
        "flotilla access can root pull shop/web",
        "flotilla undo --by robot:payments.ci --since 1h --block --yes",
    ])
}

#[test]
fn an_administrator_sees_what_a_change_of_access_would_cost() -> Result<()> {
    Transcript::with_logins()
        .push("payments/builds:b1", "first")
        .push("payments/builds:b2", "second")
        .file("git/delegation.yaml", DELEGATION)
        .file("git/retention.yaml", RETENTION)
        .record(&[
            "flotilla apply -f git --dry-run",
            "flotilla retention plan -f git --user $ADMIN",
            "flotilla apply -f git/retention.yaml --user $ADMIN",
            "flotilla apply -f git/delegation.yaml --yes --user $ADMIN",
            "sed s/-leads/-heads/ git/delegation.yaml | flotilla apply -f - --yes --user $ADMIN",
            "flotilla delete access --yes --user $ADMIN",
            "flotilla rollback access --dry-run --user $ADMIN",
            "flotilla delete user/root --dry-run --user $ADMIN",
        ])
}
