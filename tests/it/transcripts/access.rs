//! Accounts, permissions and the audit log.

use anyhow::Result;

use super::transcript::Transcript;

#[test]
fn users_are_added_and_changed() -> Result<()> {
    Transcript::with_logins().record(&[
        "flotilla user add alice --group developers --user $ADMIN",
        "flotilla user groups alice --add testers --user $ADMIN",
        "flotilla user list --user $ADMIN",
        "flotilla user revoke alice --user $ADMIN",
        "flotilla user delete alice --user $ADMIN",
    ])
}

#[test]
fn mistakes_with_users_are_explained() -> Result<()> {
    Transcript::with_logins().record(&[
        "flotilla user add root --user $ADMIN",
        "flotilla user add 'Alice Smith' --user $ADMIN",
        "echo short | flotilla user add bob --password-stdin --user $ADMIN",
        "flotilla user password nobody --user $ADMIN",
    ])
}

#[test]
fn accounts_have_no_effect_without_logins() -> Result<()> {
    Transcript::with_node().record(&["flotilla user list", "flotilla user add alice"])
}

#[test]
fn robots_get_tokens() -> Result<()> {
    Transcript::with_logins().record(&[
        "flotilla robot add ci --group builders --user $ADMIN",
        "flotilla robot add ci --user $ADMIN",
        "flotilla robot token ci --expires 30d --user $ADMIN",
        "flotilla robot list --user $ADMIN",
        "flotilla robot token nobody --user $ADMIN",
    ])
}

#[test]
fn permissions_are_explained() -> Result<()> {
    Transcript::with_logins()
        .file(
            "access.yaml",
            "kind: access\n\
                 rules:\n\
                 - {who: ['user:alice'], may: pull, repositories: ['team/**']}\n",
        )
        .record(&[
            "echo password-1 | flotilla user add alice --password-stdin --user $ADMIN",
            "flotilla apply -f access.yaml --user $ADMIN",
            "flotilla access can alice pull team/app --user $ADMIN",
            "flotilla access can alice push team/app --user $ADMIN",
            "flotilla access can alice fly --user $ADMIN",
            "flotilla whoami --user alice:password-1",
            "flotilla user list --user alice:password-1",
        ])
}

#[test]
fn a_search_of_the_audit_log_needs_valid_filters() -> Result<()> {
    Transcript::with_logins()
        .record(&["flotilla audit --by user:nobody --user $ADMIN", "flotilla audit --since soon --user $ADMIN"])
}
