//! The ways in that an incident has opened for others. What has come through them may be honest work, so a person decides.

use flotilla_raft::{Actor, DocumentKind, DocumentName, DocumentVersion};

use super::incident::{Incident, account};
use super::summary::UndoLeftover;
use crate::documents::rights;
use crate::documents::settings::Settings;
use crate::values::escape;
use crate::values::text::first_of;
use crate::values::timestamp::rfc3339;

/// The most logins that are named in one row.
const NAMED_MAX: usize = 5;

/// Who can change images or documents because of a version of a document.
pub(super) fn between(name: &DocumentName, before: Option<&str>, version: &DocumentVersion) -> Vec<UndoLeftover> {
    let Some(after) = version.text.as_deref() else { return Vec::new() };
    let since = rfc3339(version.provenance.time_ms(version.time_ms));
    let entry = |name: String, reason: &str, command: String| UndoLeftover {
        name,
        reason: reason.to_owned(),
        command: Some(format!("flotilla {command} --since {since}")),
    };
    if name.kind() == DocumentKind::Issuer {
        return vec![entry(
            name.to_string(),
            "the account may have logged in as its users",
            "audit --changes".to_owned(),
        )];
    }
    let mut found = Vec::new();
    if name.kind() == DocumentKind::Settings {
        let upstreams = |text: &str| Settings::parse(text).map(|settings| settings.upstreams).unwrap_or_default();
        let known = upstreams(before.unwrap_or_default());
        for upstream in upstreams(after).iter().filter(|upstream| !known.contains(upstream)) {
            let actor = Actor::Upstream(upstream.registry()).to_string();
            let command = format!("undo --by {}", escape::argument(&actor));
            found.push(entry(actor, "the cache may hold images from the account's upstream", command));
        }
    }
    for right in rights::between(name, before, Some(after)) {
        if right.gained && right.may_allow_changes() {
            let is_account = matches!(Actor::parse(&right.who), Actor::User(_) | Actor::Robot(_));
            let by = if is_account { format!(" --by {}", escape::argument(&right.who)) } else { String::new() };
            found.push(entry(right.who, "it may have used rights from the account", format!("audit --changes{by}")));
        }
    }
    found
}

/// The entry with the undo that includes the other logins. One for each would bring back what the others had done.
pub(super) fn wider_undo(incident: &Incident, logins: &[String]) -> UndoLeftover {
    let by = escape::argument(account(incident.actor.as_deref().unwrap_or_default()));
    let mut command = format!("flotilla undo --by {by} --other-logins --since {}", rfc3339(*incident.times_ms.start()));
    if *incident.times_ms.end() < u64::MAX {
        command.push_str(&format!(" --until {}", rfc3339(*incident.times_ms.end())));
    }
    for pattern in &incident.repositories {
        command.push_str(&format!(" --repository {}", escape::argument(pattern.as_str())));
    }
    let reason = "the account may have made changes under these names".to_owned();
    UndoLeftover { name: first_of(logins, NAMED_MAX), reason, command: Some(command) }
}
