//! Turns what somebody has typed as the name of a new member into the name that access rules use.

use flotilla_raft::actor::ANONYMOUS;

use super::mistakes::invalid_field;
use super::step::ActionStep;
use crate::documents::issuer::Issuer;
use crate::http::error::HttpError;
use crate::http::request::client;

/// The client in the fields `kind` and `name`.
pub(super) struct NewMember {
    /// As access rules name it.
    pub(super) who: String,
    /// Why that may not be who was meant.
    pub(super) doubt: Option<String>,
}

impl NewMember {
    /// Reads the fields.
    ///
    /// # Errors
    /// 400 if nobody can have this name, or if it is not clear whose it is.
    pub(super) fn of(step: &ActionStep<'_>) -> Result<Self, HttpError> {
        let kind = step.field("kind");
        // People copy names from rules and from the audit log.
        let name = step.field("name").trim_start_matches(&format!("{kind}:"));
        let client = client(step.request)?;
        match kind {
            ANONYMOUS => Ok(Self { who: ANONYMOUS.to_owned(), doubt: None }),
            _ if name.is_empty() => Err(invalid_field("name", "enter the name of the member")),
            "user" => Self::person(name, &client.login_issuers()).map_err(|reason| invalid_field("name", reason)),
            _ => Ok(Self { who: format!("{kind}:{name}"), doubt: None }),
        }
    }

    fn person(name: &str, issuers: &[&Issuer]) -> Result<Self, String> {
        let (issuer, user) = match name.split_once('/') {
            Some((named, user)) => (issuers.iter().copied().find(|issuer| issuer.name == named), user),
            None if name.contains('@') => (Some(issuer_for(name, issuers)?), name),
            None => (None, name),
        };
        let Some(issuer) = issuer else { return Ok(Self { who: format!("user:{name}"), doubt: None }) };

        let is_meant_as_address = user.contains('@');
        if (issuer.names_by_email() || !name.contains('/')) && !is_address(user) {
            return Err(format!("nobody can sign in as {user}: enter one e-mail address, such as dana@example.com"));
        }
        let reason = if is_meant_as_address && !issuer.names_by_email() {
            Some("the identity provider may not name people by their addresses")
        } else if is_meant_as_address && user.contains(char::is_uppercase) {
            Some("capitals matter, and most addresses have none")
        } else if issuer.names_by_id() {
            Some("the identity provider names people by an ID")
        } else {
            None
        };
        let doubt =
            reason.map(|reason| format!("{reason}: compare this name with the one on the person's account page"));
        Ok(Self { who: issuer.full_name(user), doubt })
    }
}

/// What the form says about names.
pub(super) fn hint(step: &ActionStep<'_>) -> Result<String, HttpError> {
    let client = client(step.request)?;
    let issuers = client.login_issuers();
    let mut hint = match issuers.as_slice() {
        [] => "Such as carol.",
        [only] if only.names_by_email() => "The e-mail address with which your colleague signs in.",
        _ => "The name on your colleague's account page.",
    }
    .to_owned();
    for issuer in issuers.iter().filter(|issuer| issuer.groups_claim.is_some()) {
        hint.push_str(&format!(" For a group of your identity provider, {}/NAME.", issuer.name));
    }
    Ok(hint + " For a ServiceAccount, NAMESPACE/NAME.")
}

/// The issuer with which the owner of an address signs in.
fn issuer_for<'a>(address: &str, issuers: &[&'a Issuer]) -> Result<&'a Issuer, String> {
    match issuers {
        [] => Err("this registry has no single sign-on, so enter the name of a user, not an address".to_owned()),
        [only] => Ok(only),
        several => {
            let names = Vec::from_iter(several.iter().map(|issuer| format!("{}/{address}", issuer.name)));
            Err(format!("there are several ways to sign in, so enter {}", names.join(" or ")))
        }
    }
}

fn is_address(text: &str) -> bool {
    let parts = Vec::from_iter(text.split('@'));
    parts.len() == 2
        && !parts.contains(&"")
        && !text.contains([' ', ',', ';', ':', '<', '>', '*'])
        && !text.ends_with('.')
}
