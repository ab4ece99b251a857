//! The files in `secrets_dir`. People paste the secret itself where the name of its file belongs, so no error repeats a name that
//! looks like one.

use std::path::Path;

use anyhow::anyhow;

use super::text;

/// The beginning of Google's client secrets. They are short enough to pass the other checks now and then.
const GOOGLE_PREFIX: &str = "GOCSPX-";

/// The beginnings of the tokens of GitHub, GitLab, Slack, Docker Hub, npm and Vault, and of the signing keys of webhooks.
const TOKEN_PREFIXES: [&str; 21] = [
    "ghp_",
    "gho_",
    "ghu_",
    "ghs_",
    "ghr_",
    "github_pat_",
    "glpat-",
    "gldt-",
    "glptt-",
    "glrt-",
    "glcbt-",
    "gloas-",
    "xoxb-",
    "xoxp-",
    "xapp-",
    "dckr_pat_",
    "dckr_oat_",
    "npm_",
    "hvs.",
    "hvb.",
    "whsec_",
];

/// The fewest characters that a token has after its prefix.
const TOKEN_MIN: usize = 16;

/// So many letters and digits in a row are not a word. Keycloak's client secrets have this length.
const RANDOM_RUN: usize = 32;

/// So many hexadecimal digits in a row are a key or a UUID. A date with a time has fewer.
const HEX_RUN: usize = 20;

/// A name with so many switches between the kinds of characters is not made of words and numbers.
const RANDOM_SWITCHES: usize = 7;

/// Whether a valid name of a file is more likely a generated secret. docs/reference/documents-and-hooks.md has the rule.
pub(crate) fn looks_like_secret(name: &str) -> bool {
    is_known_token(name)
        || longest_run(name, char::is_ascii_alphanumeric) >= RANDOM_RUN
        || longest_run(&name.replace('-', ""), char::is_ascii_hexdigit) >= HEX_RUN
        || name.as_bytes().windows(2).filter(|pair| is_switch(pair[0], pair[1])).count() >= RANDOM_SWITCHES
}

/// Whether a name has the form of the tokens of a well-known service. `glpat-for-deployments` does not.
pub(crate) fn is_known_token(name: &str) -> bool {
    let is_random = |rest: &str| {
        let has_capital = rest.contains(|letter: char| letter.is_ascii_uppercase());
        rest.len() >= TOKEN_MIN && (has_capital || longest_run(rest, char::is_ascii_alphanumeric) >= TOKEN_MIN)
    };
    name.starts_with(GOOGLE_PREFIX)
        || TOKEN_PREFIXES.iter().filter_map(|prefix| name.strip_prefix(*prefix)).any(is_random)
}

/// Reads a file that a document names. Does blocking I/O.
pub(crate) fn read(file: &Path) -> anyhow::Result<String> {
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    match text::read(file) {
        Err(error) if looks_like_secret(&name) => Err(anyhow!(
            "cannot read the file in {}, whose name looks like the secret itself: {}",
            file.parent().unwrap_or(file).display(),
            error.root_cause()
        )),
        result => result,
    }
}

fn longest_run(text: &str, belongs: fn(&char) -> bool) -> usize {
    text.split(|letter: char| !belongs(&letter)).map(str::len).max().unwrap_or_default()
}

fn is_switch(before: u8, after: u8) -> bool {
    (before.is_ascii_lowercase() && after.is_ascii_uppercase())
        || (before.is_ascii_alphabetic() && after.is_ascii_digit())
        || (before.is_ascii_digit() && after.is_ascii_alphabetic())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_that_people_choose_do_not_look_like_secrets() {
        for name in [
            "corp-client",
            "whsec_key",
            "glpat-for-the-deploy-pipeline",
            "flotilla-robot-site-b-token",
            "KeycloakClientSecret2027",
            "AZURE_CLIENT_SECRET.txt",
            "k8s-prod-eu1-oauth2-s3",
            "keycloak-prod-20270131-120000",
            "registry.eu-central-1.example.com.authorization",
        ] {
            assert!(!looks_like_secret(name), "{name}");
        }
    }

    #[test]
    fn an_error_only_repeats_a_name_that_is_no_secret() {
        let folder = tempfile::tempdir().unwrap();
        let error = |name: &str| format!("{:#}", read(&folder.path().join(name)).unwrap_err());
        assert!(error("corp-client").contains("corp-client"));
        let secret = "x".repeat(RANDOM_RUN);
        let hidden = error(&secret);
        assert!(hidden.contains("No such file") && !hidden.contains(&secret), "{hidden}");
    }
}
