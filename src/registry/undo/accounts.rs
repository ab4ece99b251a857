//! How to take back a change of an account. A rollback is not enough: it keeps the current password or tokens, because those
//! that have been revoked never return.

use flotilla_raft::secrets::AccountSecret;
use flotilla_raft::{Actor, DocumentKind, DocumentName, Registry};
use flotilla_storage::StorageError;

use super::incident::Incident;
use super::summary::UndoLeftover;
use crate::documents::account::{Robot, User, account_secret, secrets_in};
use crate::documents::scanner::{SCANNER, ScannerKeys};
use crate::values::escape;

/// What brings a document back to an earlier text, apart from its secrets.
pub(super) enum DocumentRemedy {
    Nothing,
    RollBack,
    /// This command creates the account anew, because a rollback would leave it without a secret.
    AddAgain(String),
    /// This command shows what a person has to correct.
    Review(String),
}

/// The secrets in a version of a document.
pub(super) fn secrets(name: &DocumentName, text: Option<&str>) -> Vec<AccountSecret> {
    let found = text.and_then(|text| match name.kind() {
        DocumentKind::Scanner => Some(vec![account_secret(SCANNER, &ScannerKeys::parse(text).ok()?.login?.hash)]),
        _ => secrets_in(name, text),
    });
    found.unwrap_or_default()
}

/// The remedy for a document whose two texts differ.
pub(super) fn remedy(name: &DocumentName, earlier: Option<&str>, current: Option<&str>) -> DocumentRemedy {
    let found = match name.kind() {
        DocumentKind::User => earlier.and_then(|earlier| for_user(earlier, current)),
        DocumentKind::Robot => earlier.and_then(|earlier| for_robot(earlier, current)),
        DocumentKind::Scanner if earlier.is_none() || secrets(name, earlier) != secrets(name, current) => {
            let advice = "flotilla get scanner  # it needs a new key; then edit it, and remove the former keys that are not yours";
            Some(DocumentRemedy::Review(advice.to_owned()))
        }
        _ => None,
    };
    found.unwrap_or(DocumentRemedy::RollBack)
}

fn for_user(earlier: &str, current: Option<&str>) -> Option<DocumentRemedy> {
    let User { name, groups, .. } = User::parse(earlier).ok()?;
    Some(match current {
        None => DocumentRemedy::AddAgain(format!("flotilla user add {name}{}", group_options(&groups))),
        Some(current) if User::parse(current).ok()?.groups == groups => DocumentRemedy::Nothing,
        Some(_) => DocumentRemedy::RollBack,
    })
}

fn for_robot(earlier: &str, current: Option<&str>) -> Option<DocumentRemedy> {
    let earlier = Robot::parse(earlier).ok()?;
    let current = current.map(Robot::parse).transpose().ok()?;
    let keeps_token = |current: &Robot| current.secrets().iter().any(|secret| earlier.secrets().contains(secret));
    let can_roll_back =
        |current: &Robot| keeps_token(current) || (current.team == earlier.team && !current.tokens.is_empty());
    let Some(current) = current.filter(can_roll_back) else {
        let team = earlier.team.as_ref().map(|team| format!(" --team {team}")).unwrap_or_default();
        let options = format!("{team}{}{}", group_options(&earlier.groups), expiry_option(&earlier));
        return Some(DocumentRemedy::AddAgain(format!("flotilla robot add {}{options}", earlier.name)));
    };
    let has_other_expiry = current
        .tokens
        .iter()
        .any(|now| earlier.tokens.iter().any(|then| then.hash() == now.hash() && then.expires != now.expires));
    let differs = has_other_expiry || current.team != earlier.team || current.groups != earlier.groups;
    Some(if differs { DocumentRemedy::RollBack } else { DocumentRemedy::Nothing })
}

fn group_options(groups: &[String]) -> String {
    groups.iter().map(|group| format!(" --group {group}")).collect()
}

fn expiry_option(robot: &Robot) -> &'static str {
    if robot.tokens.last().is_some_and(|token| token.expires.is_some()) { " --expires 90d" } else { "" }
}

/// The command that revokes all secrets of an account.
pub(super) fn renewal(name: &DocumentName, earlier: Option<&str>) -> String {
    match name.kind() {
        DocumentKind::Scanner => "flotilla scanner retire-key".to_owned(),
        DocumentKind::User => format!("flotilla user password {}", name.name()),
        _ => {
            let earlier = earlier.and_then(|text| Robot::parse(text).ok());
            format!("flotilla robot token {} --revoke{}", name.name(), earlier.as_ref().map_or("", expiry_option))
        }
    }
}

/// The name under which the account in a document makes changes.
pub(super) fn actor_of(name: &DocumentName) -> String {
    if name.kind() == DocumentKind::Scanner { SCANNER.to_owned() } else { format!("{}:{}", name.kind(), name.name()) }
}

/// The entry for the personal tokens of an incident's user, of which the registry keeps no list. Does blocking I/O.
pub(super) fn own_tokens(registry: &Registry, incident: &Incident) -> Result<Option<UndoLeftover>, StorageError> {
    let account = incident.actor.as_deref().unwrap_or_default();
    let Some(user) = Actor::parse(account).user() else { return Ok(None) };
    if let Some(name) = Actor::parse(account).account_document()
        && registry.document_at(&name, u64::MAX)?.is_none()
    {
        return Ok(None);
    }
    Ok(Some(UndoLeftover {
        name: account.to_owned(),
        reason: "a thief may have made personal tokens or sessions".to_owned(),
        command: Some(format!("flotilla user revoke {}", escape::argument(user))),
    }))
}
