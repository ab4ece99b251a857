//! What a revision has changed, read from the state. So no route or task can describe it wrongly, or forget to.

use flotilla_raft::{Change, Changed, DocumentKind, DocumentName, Registry, VERSIONS_MAX};
use flotilla_storage::StorageError;

use super::operation::{AuditOperation, AuditVerb};
use crate::documents::account::{Robot, RobotToken, User, team_in};
use crate::documents::rights;

/// The effects of one revision.
pub(super) struct RevisionEffects {
    pub(super) effects: Vec<AuditOperation>,
    /// `false` if the state has forgotten some of them.
    pub(super) is_complete: bool,
}

impl RevisionEffects {
    /// Reads the effects of an applied revision. Does blocking I/O.
    pub(super) fn of(registry: &Registry, revision: u64) -> Result<Self, StorageError> {
        let effects = Vec::from_iter(registry.changes_at(revision)?.into_iter().map(of_image));
        let mut found = Self { effects, is_complete: registry.changes_floor()? < revision };
        // Only a replica changes images and documents at once.
        if found.effects.is_empty() {
            for kind in DocumentKind::KNOWN {
                if registry.kind_revision(kind)? >= revision {
                    for name in registry.document_names_of(kind)? {
                        found.add_document(registry, &name, revision)?;
                    }
                }
            }
        }
        for effect in &mut found.effects {
            effect.revision = Some(revision);
        }
        Ok(found)
    }

    fn add_document(&mut self, registry: &Registry, name: &DocumentName, revision: u64) -> Result<(), StorageError> {
        let version = registry.document_version(name, Some(revision + 1))?;
        if version.as_ref().is_some_and(|(began, _)| *began < revision) {
            return Ok(());
        }
        let earlier = registry.document_version(name, Some(revision))?;
        if earlier.is_none() && may_have_lost_versions(registry, name)? {
            self.is_complete = false;
            return Ok(());
        }
        let Some((_, version)) = version else { return Ok(()) };
        let before = earlier.and_then(|(_, version)| version.text);
        let before = before.as_deref();
        let after = version.text.as_deref();
        let verb = match (before, after) {
            (None, _) => AuditVerb::CreateDocument,
            (_, None) => AuditVerb::DeleteDocument,
            _ => AuditVerb::ChangeDocument,
        };
        let AccountEffects { teams, verbs } = AccountEffects::between(name, before, after);
        let effect = |verb| AuditOperation { teams: teams.clone(), ..AuditOperation::new(verb, name) };
        self.effects.push(effect(verb));
        self.effects.extend(verbs.into_iter().map(effect));
        let rights = rights::between(name, before, after);
        self.is_complete &= rights.len() < rights::CHANGES_MAX;
        for right in rights {
            self.effects.push(AuditOperation { right: Some(Box::new(right)), ..effect(AuditVerb::ChangeRight) });
        }
        Ok(())
    }
}

fn may_have_lost_versions(registry: &Registry, name: &DocumentName) -> Result<bool, StorageError> {
    let mut before = None;
    for _ in 0..VERSIONS_MAX {
        let Some((revision, _)) = registry.document_version(name, before)? else { return Ok(false) };
        before = Some(revision);
    }
    Ok(true)
}

fn of_image(change: Change) -> AuditOperation {
    let verb = match change.what {
        Changed::TagPut | Changed::TagRenew => AuditVerb::SetTag,
        Changed::TagDelete => AuditVerb::DeleteTag,
        Changed::ManifestPut | Changed::LateBlob => AuditVerb::AddManifest,
        Changed::ManifestDelete => AuditVerb::DeleteManifest,
    };
    let digest = change.digest.map(|digest| digest.to_string());
    match change.tag {
        Some(tag) => AuditOperation {
            digest,
            previous: change.previous.map(|digest| digest.to_string()),
            ..AuditOperation::new(verb, format_args!("{}:{tag}", change.repository))
        },
        None => AuditOperation::new(verb, format_args!("{}@{}", change.repository, digest.unwrap_or_default())),
    }
}

/// What a new version of a document means for an account. It is empty for other documents.
#[derive(Default)]
pub(crate) struct AccountEffects {
    /// The teams of a robot, before and after.
    pub(crate) teams: Vec<String>,
    /// What has happened to its tokens or its password.
    pub(crate) verbs: Vec<AuditVerb>,
}

impl AccountEffects {
    /// Compares two texts, each of which is `None` if there is no document.
    pub(crate) fn between(name: &DocumentName, before: Option<&str>, after: Option<&str>) -> Self {
        let mut effects = Self::default();
        if name.kind() == DocumentKind::User {
            let password = |text: Option<&str>| Some(User::parse(text?).ok()?.password);
            if password(before).zip(password(after)).is_some_and(|(before, after)| before != after) {
                effects.verbs.push(AuditVerb::SetPassword);
            }
        } else if name.kind() == DocumentKind::Robot {
            effects.teams.extend(before.into_iter().chain(after).filter_map(team_in));
            effects.teams.dedup();
            let tokens = |text: Option<&str>| Some(Robot::parse(text?).ok()?.tokens);
            if let Some(after) = tokens(after) {
                effects.verbs = token_changes(&tokens(before).unwrap_or_default(), &after);
            }
        }
        effects
    }
}

fn token_changes(before: &[RobotToken], after: &[RobotToken]) -> Vec<AuditVerb> {
    let has = |tokens: &[RobotToken], token: &RobotToken| tokens.iter().any(|other| other.hash() == token.hash());
    let mut verbs = Vec::new();
    if after.iter().any(|token| !has(before, token)) {
        verbs.push(AuditVerb::AddToken);
    }
    let kept = before.iter().filter(|token| has(after, token)).count();
    if kept < before.len() {
        verbs.push(if kept == 0 { AuditVerb::EndAllTokens } else { AuditVerb::EndToken });
    }
    verbs
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tokens(digits: &str) -> Vec<RobotToken> {
        digits.chars().map(|digit| RobotToken { sha256: digit.to_string().repeat(64), expires: None }).collect()
    }

    #[test]
    fn a_rotation_is_told_apart_from_a_revocation() {
        let changes = |before: &str, after: &str| token_changes(&tokens(before), &tokens(after));
        assert_eq!(changes("", "a"), [AuditVerb::AddToken]);
        assert_eq!(changes("a", "ab"), [AuditVerb::AddToken]);
        assert_eq!(changes("ab", "bc"), [AuditVerb::AddToken, AuditVerb::EndToken]);
        assert_eq!(changes("ab", "c"), [AuditVerb::AddToken, AuditVerb::EndAllTokens]);
        assert!(changes("ab", "BA").is_empty());
    }
}
