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
fn an_open_registry_needs_no_login() -> Result<()> {
    Transcript::with_node().record(&[
        "flotilla login $FLOTILLA_URL",
        "flotilla whoami",
        "flotilla registry use other.example",
    ])
}
