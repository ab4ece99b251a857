//! Passwords and tokens that no change could give an account today. They come from earlier releases, backups or other sites.

use std::collections::BTreeMap;

use flotilla_raft::secrets::SecretIndex as _;
use flotilla_raft::{Actor, WholeState as _};
use flotilla_storage::StorageError;

use crate::node::Node;
use crate::process::problems::{Problem, ProblemKind};

/// The most accounts that are reported.
const REPORTED_MAX: usize = 20;

/// The accounts with a token of another robot, or with a secret that has been revoked. Does blocking I/O.
pub(super) fn reused_secrets(node: &Node) -> Result<Vec<Problem>, StorageError> {
    let registry = node.consensus.registry();
    let mut found = BTreeMap::new();
    let mut owners = BTreeMap::new();
    let disabled = registry.disabled_secrets()?;
    for robot in node.documents.robots(registry)?.into_iter().map(|robot| robot.content) {
        for secret in robot.secrets() {
            let subject = Actor::Robot(&robot.name).to_string();
            let first = owners.entry(secret.plain).or_insert_with(|| robot.name.clone());
            let (message, whose) = if *first != robot.name {
                (format!("{} and {subject} have the same token", Actor::Robot(first)), "each of them")
            } else if disabled.contains(&secret.named) {
                (format!("{subject} has a token that has been revoked at one of two sites, and no longer works"), "it")
            } else if registry.is_revoked(secret.plain)? || registry.is_revoked(secret.named)? {
                (format!("{subject} has a token that has been revoked for another robot, or in a backup"), "it")
            } else {
                continue;
            };
            let remedy = format!("Give {whose} a new one: run `flotilla robot token NAME --revoke`");
            found.insert(subject.clone(), Problem::new(ProblemKind::SecretReused, subject, message, remedy));
        }
    }
    for user in node.documents.users(registry)?.into_iter().map(|user| user.content) {
        if registry.is_revoked(user.secret().named)? {
            let subject = Actor::User(&user.name).to_string();
            let how = match disabled.contains(&user.secret().named) {
                true => "at one of two sites, and no longer works",
                false => "according to a backup",
            };
            let message = format!("{subject} has a password that has been revoked {how}");
            let remedy = format!("Run `flotilla user password {0}`, or `flotilla delete user/{0}`", user.name);
            found.insert(subject.clone(), Problem::new(ProblemKind::SecretReused, subject, message, remedy));
        }
    }
    Ok(found.into_values().take(REPORTED_MAX).collect())
}
