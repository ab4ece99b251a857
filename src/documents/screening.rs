//! Takes the passwords and tokens out of new documents that apply would refuse, so that the rest of a change still takes effect.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_raft::restore::RestoreStage;
use flotilla_raft::secrets::{
    AccountOrigin, AccountSecret, Fingerprint, HeldSecrets, SecretIndex, SecretObjection, SecretTerms, UNKNOWN_ACCOUNT,
    has_tokens, objections,
};
use flotilla_raft::{DocumentName, Registry};
use flotilla_storage::StorageError;

use super::Document;
use super::account::{Robot, User, account_secret, is_account};
use super::content::DocumentContent;
use super::secret_history::SecretHistory;
use super::source::keeping_source;

/// A robot that keeps its tokens may keep one that another document claims, so the rule is applied again, up to this often.
const ROUNDS_MAX: usize = 10;

/// The other way out if a password has been revoked. `user import` and `apply --prune` lack this option.
const REVIVING: &str = "With --revive-secrets, `import`, `apply` and `rollback` bring the former one back";

/// The documents of a change, as they can be applied.
#[derive(Default)]
pub(crate) struct Screened {
    /// The documents to apply.
    pub(crate) documents: Vec<Document>,
    /// The names of the documents to apply whose text is not the declared one.
    pub(crate) rewritten: BTreeSet<DocumentName>,
    /// The accounts that are left out, because they would have no secret.
    pub(crate) skipped: Vec<DocumentName>,
    /// What their author should know about each account.
    pub(crate) warnings: BTreeMap<DocumentName, BTreeSet<String>>,
}

impl Screened {
    /// Applies the rule for secrets to a change. Does blocking I/O.
    pub(crate) fn new(
        registry: &Registry,
        documents: Vec<Document>,
        deleted: &[DocumentName],
        terms: SecretTerms,
    ) -> Result<Self, StorageError> {
        let mut screened = Self { documents, ..Self::default() };
        if !screened.documents.iter().any(|document| is_account(&document.name)) {
            return Ok(screened);
        }
        let history = if registry.has_adopted_accounts()? { None } else { Some(SecretHistory::read(registry)?) };
        let (index, unknown): (&dyn SecretIndex, _) = match &history {
            Some(history) => (history, history.records.get(UNKNOWN_ACCOUNT).cloned().unwrap_or_default()),
            None => (registry, registry.revocation_record(UNKNOWN_ACCOUNT)?),
        };
        if !terms.revives {
            let found = screened.revoked_under_other_names(registry, index, &unknown.fingerprints)?;
            screened.leave_out(registry, &found)?;
        }
        for _ in 0..ROUNDS_MAX {
            let found = objections(index, &screened.held(deleted), terms)?;
            if found.is_empty() {
                break;
            }
            screened.leave_out(registry, &found)?;
        }
        screened.warn_of_consequences(registry, index, &screened.held(deleted), terms)?;
        Ok(screened)
    }

    /// The secrets of the accounts after the change.
    fn held(&self, deleted: &[DocumentName]) -> Vec<HeldSecrets> {
        let put = self.documents.iter().filter_map(|Document { name, content, .. }| {
            Some(HeldSecrets { account: name.clone(), secrets: content.secrets()? })
        });
        let deleted = deleted.iter().filter(|name| is_account(name));
        put.chain(deleted.map(|name| HeldSecrets { account: name.clone(), secrets: Vec::new() })).collect()
    }

    /// Earlier releases only recorded a token together with the name of its robot. To recognize one after a rename, this tries
    /// the names of all robots.
    fn revoked_under_other_names(
        &self,
        registry: &Registry,
        index: &dyn SecretIndex,
        recorded: &[Fingerprint],
    ) -> Result<Vec<SecretObjection>, StorageError> {
        let mut found = Vec::new();
        if recorded.is_empty() {
            return Ok(found);
        }
        let recorded = BTreeSet::from_iter(recorded);
        let robots = Vec::from_iter(registry.document_names()?.into_iter().filter(has_tokens));
        for Document { name, content, .. } in &self.documents {
            let DocumentContent::Robot(robot) = content else { continue };
            for hash in robot.tokens.iter().filter_map(|token| token.hash()) {
                let secret = account_secret(&robot.name, &hash);
                let was_its_token =
                    |other: &DocumentName| recorded.contains(&account_secret(other.name(), &hash).named);
                if index.holders(secret.plain, 1)?.is_empty() && robots.iter().any(was_its_token) {
                    found.push(SecretObjection { account: name.clone(), secret, owner: None });
                }
            }
        }
        Ok(found)
    }

    fn leave_out(&mut self, registry: &Registry, found: &[SecretObjection]) -> Result<(), StorageError> {
        let mut refused = BTreeMap::<&DocumentName, Vec<AccountSecret>>::new();
        for objection in found {
            refused.entry(&objection.account).or_default().push(objection.secret);
            let current = registry.document_version(&objection.account, None)?;
            let exists = current.is_some_and(|(_, version)| version.text.is_some());
            self.warn(&objection.account, reason(objection, exists));
        }
        for document in std::mem::take(&mut self.documents) {
            let Some(secrets) = refused.get(&document.name) else {
                self.documents.push(document);
                continue;
            };
            let current = registry.document_version(&document.name, None)?.and_then(|(_, version)| version.text);
            match without(&document, secrets, current.as_deref()) {
                Some(rewritten) => {
                    self.rewritten.insert(document.name);
                    self.documents.push(rewritten);
                }
                None => self.skipped.push(document.name),
            }
        }
        Ok(())
    }

    /// Names the accounts that get a revoked secret back, and those that lose a valid one to an outdated document.
    fn warn_of_consequences(
        &mut self,
        registry: &Registry,
        index: &dyn SecretIndex,
        held: &[HeldSecrets],
        terms: SecretTerms,
    ) -> Result<(), StorageError> {
        if terms.revives {
            for SecretObjection { account, .. } in objections(index, held, SecretTerms { revives: false, ..terms })? {
                self.warn(&account, format!("a {} that had been revoked works again", noun(&account)));
            }
        }
        // A restore revokes no secret by itself.
        let is_restore =
            terms.origin == AccountOrigin::Restored && registry.restore()?.stage == RestoreStage::Documents;
        for HeldSecrets { account, secrets } in held {
            let is_outdated = terms.origin == AccountOrigin::Restored || self.rewritten.contains(account);
            if is_outdated
                && !is_restore
                && index.held_by(account)?.iter().any(|secret| !secrets.contains(secret))
                && let Some((revision, _)) = registry.document_version(account, None)?
            {
                let undo = format!("flotilla rollback {account} --to {revision} --revive-secrets");
                self.warn(account, format!("this revokes a {} that was valid; `{undo}` undoes that", noun(account)));
            }
        }
        Ok(())
    }

    fn warn(&mut self, account: &DocumentName, warning: String) {
        self.warnings.entry(account.clone()).or_default().insert(warning);
    }
}

fn noun(account: &DocumentName) -> &'static str {
    if has_tokens(account) { "token" } else { "password" }
}

/// What is left out, and what to do. `exists` says whether the account is in force.
fn reason(SecretObjection { account, owner, .. }: &SecretObjection, exists: bool) -> String {
    match owner {
        Some(owner) => format!(
            "a token of {owner} is left out, because it can only belong to one robot: declare a new one with \
             `flotilla robot add --print`, or take it from {owner} in the same change"
        ),
        None if has_tokens(account) => "a revoked token is not restored: declare a new one with \
            `flotilla robot add --print`, or bring it back with --revive-secrets"
            .to_owned(),
        None if exists => format!(
            "a former password is not restored: the user keeps the current one, and the rest is applied. If nobody knows \
             that one, run `flotilla user password {}`. {REVIVING}",
            account.name()
        ),
        None => format!(
            "a former password is not restored, so the user is left out. Add the user with a new password: \
             `flotilla user add {}`. {REVIVING}",
            account.name()
        ),
    }
}

/// An account without some secrets. If none is left, it keeps those of its current text; `None` if there is no such text.
pub(super) fn without(declared: &Document, refused: &[AccountSecret], current: Option<&str>) -> Option<Document> {
    let text = if let DocumentContent::Robot(robot) = &declared.content {
        let mut robot = Robot::clone(robot);
        let is_refused = |hash: [u8; 32]| refused.contains(&account_secret(declared.name.name(), &hash));
        robot.tokens.retain(|token| !token.hash().is_some_and(is_refused));
        if robot.tokens.is_empty() {
            // Owners know the tokens of their robot, so these must not pass to a global one or to another team.
            robot.tokens = Robot::parse(current?).ok().filter(|current| current.team == robot.team)?.tokens;
        }
        serde_saphyr::to_string(&robot).ok()?
    } else {
        User::with_password(&declared.text, User::parse(current?).ok()?.password).ok()?
    };
    Document::parse(1, &keeping_source(&text, &declared.text)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::documents::account::secrets_in;

    fn robot(tokens: &str) -> String {
        let tokens =
            Vec::from_iter(tokens.chars().map(|digit| format!("{{sha256: '{}'}}", digit.to_string().repeat(64))));
        format!("{{kind: robot, name: ci, tokens: [{}]}}", tokens.join(", "))
    }

    #[test]
    fn a_robot_keeps_its_tokens_if_all_declared_ones_are_revoked() {
        for (declared, current, wanted) in [
            ("a", Some("bc"), Some("bc")),
            ("A", Some("b"), Some("b")),
            ("ad", Some("b"), Some("d")),
            ("a", None, None),
        ] {
            let document = Document::parse(1, &robot(declared)).unwrap();
            let revoked = secrets_in(&document.name, &robot("a")).unwrap();
            let stored = without(&document, &revoked, current.map(robot).as_deref());
            let digits = |stored: Document| {
                String::from_iter(Robot::parse(&stored.text).unwrap().tokens.iter().map(|it| &it.sha256[..1]))
            };
            assert_eq!(stored.map(digits).as_deref(), wanted, "{declared} {current:?}");
        }
    }

    #[test]
    fn a_global_robot_does_not_inherit_the_tokens_of_a_team() {
        let global = Document::parse(1, &robot("a")).unwrap();
        let revoked = secrets_in(&global.name, &global.text).unwrap();
        assert_eq!(without(&global, &revoked, Some(&robot("b").replace("ci,", "ci, team: pay,"))), None);
    }
}
