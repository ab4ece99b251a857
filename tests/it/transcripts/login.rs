//! Logging in, and choosing a registry.

use anyhow::Result;

use super::transcript::Transcript;

#[test]
fn a_login_is_remembered_until_the_logout() -> Result<()> {
    Transcript::with_logins().record(&[
        r#"echo "${ADMIN#*:}" | flotilla login $FLOTILLA_URL --user root --password-stdin"#,
        "flotilla whoami",
        "flotilla registry list",
        "flotilla logout",
        "flotilla registry list",
    ])
}

#[test]
fn a_login_needs_the_right_password() -> Result<()> {
    Transcript::with_logins().record(&[
        "flotilla login $FLOTILLA_URL",
        "echo wrong | flotilla login $FLOTILLA_URL --user root --password-stdin",
    ])
}

#[test]
fn commands_without_a_login_say_how_to_get_one() -> Result<()> {
    Transcript::with_logins().record(&[
        "flotilla whoami",
        "flotilla tag list app",
        "flotilla user list --user root:wrong",
    ])
}

#[test]
fn a_refused_login_is_named_with_its_source() -> Result<()> {
    Transcript::with_logins().record(&[
        "FLOTILLA_USER=ci:wrong flotilla whoami",
        "flotilla whoami --user ci:null",
        "flotilla whoami --user user:root:wrong",
    ])
}

#[test]
fn a_command_that_changes_documents_asks_for_admin() -> Result<()> {
    Transcript::with_logins().file("settings.yaml", "kind: settings\n").record(&[
        "echo password-1 | flotilla user add alice --password-stdin --user $ADMIN",
        "flotilla apply -f settings.yaml --user alice:password-1",
        "flotilla apply -f settings.yaml --diff --user alice:password-1",
        "flotilla delete signer/ci --user alice:password-1",
    ])
}

#[test]
fn an_open_registry_needs_no_login() -> Result<()> {
    Transcript::with_node().record(&[
        "flotilla login $FLOTILLA_URL",
        "flotilla whoami",
        "flotilla registry use other.example",
    ])
}
