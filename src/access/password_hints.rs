//! What a client with a wrong password has probably done. Hints only depend on the form of what it sent, and on what the login
//! page shows, so they reveal nothing about accounts.

use super::passes::PREFIX as PERSONAL_PREFIX;
use super::token::{ROBOT_PREFIX, is_robot_token};

/// Whether a text contains the token of a robot, a person or an issuer, or the beginning of one.
pub(super) fn has_token(text: &str) -> bool {
    // The second part of a JSON Web Token begins with an encoded `{"`.
    text.contains(ROBOT_PREFIX) || text.contains(PERSONAL_PREFIX) || text.contains(".eyJ")
}

/// The hint for a refused name and password. `sign_on` has the name of each issuer that offers a login, and the URL of this
/// registry for it.
pub(super) fn hint(name: &str, password: &str, sign_on: &[(String, String)]) -> Option<String> {
    if let Some(hint) = about_form(name, password) {
        return Some(hint.to_owned());
    }
    let (_, url) = sign_on.first()?;
    let issuers = Vec::from_iter(sign_on.iter().map(|(issuer, _)| issuer.as_str())).join(" or ");
    Some(format!(
        "Your password for single sign-on with {issuers} does not work here: log in with a browser at {url}/ui/account, \
         create a token there, and use it as the password"
    ))
}

fn about_form(name: &str, password: &str) -> Option<&'static str> {
    if is_robot_token(password) {
        return Some(
            "No robot here has this token: it was replaced or deleted, or is for another registry. An administrator gets a \
             new one with `flotilla robot token NAME`",
        );
    }
    // The first colon ends the name.
    if matches!(name, "user" | "robot") && password.contains(':') {
        return Some("Write the name without `user:` or `robot:`");
    }
    if has_token(password) {
        return Some("The password is an incomplete token, or has quotes, spaces or other text around the token");
    }
    if has_token(name) {
        return Some("The token belongs in the password, with any name");
    }
    // `jq -r` prints `null` for a missing field.
    if matches!(password.trim(), "" | "null") || is_variable(password) {
        return Some(
            "The password is empty, `null` or the name of a variable: check that the job gets its secret or token",
        );
    }
    None
}

/// Whether a text is `$NAME` or `${…}`, which no shell has replaced.
fn is_variable(text: &str) -> bool {
    let Some(name) = text.strip_prefix('$') else { return false };
    name.starts_with('{') || name.chars().all(|letter| letter.is_ascii_uppercase() || letter == '_')
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::token::new_robot_token;

    #[test]
    fn the_form_of_a_wrong_password_chooses_the_hint() {
        let (token, _) = new_robot_token();
        let sign_on = [("corp".to_owned(), "https://registry.example".to_owned())];
        for (name, password, said) in [
            ("ci", token.clone(), "No robot here has this token"),
            ("ci", format!("Bearer {token}"), "other text around"),
            ("ci", token[..30].to_owned(), "incomplete"),
            ("ci", r#"{"value":"eyJh.eyJp.c2ln"}"#.to_owned(), "other text around"),
            ("robot", format!("ci:{token}"), "without `user:` or `robot:`"),
            (token.as_str(), "ci".to_owned(), "belongs in the password"),
            ("ci", "null".to_owned(), "check that the job"),
            ("ci", "$REGISTRY_TOKEN".to_owned(), "check that the job"),
            ("alice", "$ummer-2026".to_owned(), "https://registry.example/ui/account"),
        ] {
            let hint = hint(name, &password, &sign_on).unwrap();
            assert!(hint.contains(said) && !hint.contains(&token), "{said}: {hint}");
        }
        assert_eq!(hint("alice", "summer-2026", &[]), None);
    }
}
