//! Turns a change of documents into a command. Apply parses no document, so the command says what each one means.

use flotilla_raft::command::{AccountsChange, DocumentBatch};
use flotilla_raft::secrets::{HeldSecrets, SecretTerms, affects_secrets};
use flotilla_raft::{
    Command, Consensus, DocumentChange, DocumentCondition, DocumentKind, DocumentName, Registry, WholeState as _,
};

use super::Document;
use super::account::is_account;
use super::account_changes::adopt;
use super::content::DocumentContent;
use super::in_force::{DocumentError, InForce};
use super::issuer::Issuer;
use super::source::text_in_force;
use crate::process::blocking::blocking;

/// Some documents to apply and others to delete: all of them or none.
#[derive(Clone, Default)]
pub(crate) struct Proposal {
    pub(crate) put: Vec<Document>,
    pub(crate) deleted: Vec<DocumentName>,
    pub(crate) condition: Option<DocumentCondition>,
    pub(crate) terms: SecretTerms,
}

impl Proposal {
    /// The command for this change.
    ///
    /// # Errors
    /// There is no quorum, or it is a [`DocumentError`].
    pub(crate) async fn command(self, consensus: &Consensus, in_force: &InForce) -> anyhow::Result<Command> {
        let change = self.prepare(consensus, in_force).await?;
        let batch = &change.documents;
        let has_accounts = batch.changes.iter().any(|change| affects_secrets(&change.name));
        // No other command has this condition without the rules.
        let has_bare_condition = batch.retention_revision.is_some() && batch.space.is_none();
        if !has_accounts && !has_bare_condition {
            return Ok(plain_command(change.documents));
        }
        adopt(consensus).await?;
        Ok(Command::ChangeAccounts(Box::new(change)))
    }

    /// This change as a part of another command: that of an owner, a restore or a replica.
    ///
    /// # Errors
    /// As [`Self::command`].
    pub(crate) async fn change(self, consensus: &Consensus, in_force: &InForce) -> anyhow::Result<AccountsChange> {
        adopt(consensus).await?;
        self.prepare(consensus, in_force).await
    }

    async fn prepare(self, consensus: &Consensus, in_force: &InForce) -> anyhow::Result<AccountsChange> {
        let registry = consensus.registry().clone();
        let in_force = in_force.clone();
        let now_ms = consensus.now_ms();
        Ok(blocking(move || self.describe(&registry, &in_force, now_ms)).await??)
    }

    /// Does blocking I/O.
    fn describe(self, registry: &Registry, in_force: &InForce, now_ms: u64) -> Result<AccountsChange, DocumentError> {
        let mut batch = DocumentBatch { condition: self.condition, ..DocumentBatch::default() };
        if let Some(space) = in_force.space_change(registry, &self.put, &self.deleted)? {
            batch.space = space.rules.map(Box::new);
            batch.retention_revision = Some(space.revision);
        }
        let mut change = AccountsChange { terms: self.terms, now_ms, ..AccountsChange::default() };
        let put = self.put.into_iter().map(|document| (document.name, Some(document.text), document.content));
        let deleted = self.deleted.into_iter().map(|name| (name, None, DocumentContent::Other));
        for (name, text, content) in put.chain(deleted) {
            if is_account(&name) {
                change.held.push(HeldSecrets { account: name.clone(), secrets: content.secrets().unwrap_or_default() });
            }
            match (name.kind(), &content) {
                (_, DocumentContent::Settings(rules)) => batch.rules = Some(rules.clone()),
                (DocumentKind::Settings, _) => batch.rules = Some(Box::default()),
                (_, DocumentContent::Block(block)) => batch.blocks.push((name.clone(), block.digests.clone())),
                (DocumentKind::Block, _) => batch.blocks.push((name.clone(), Vec::new())),
                (_, DocumentContent::Revocations(revocations)) => change.revocations = revocations.records(),
                (DocumentKind::Issuer, _) if revokes_tokens(text_in_force(registry, &name)?.as_deref(), &content) => {
                    change.revoked.push(name.to_string());
                }
                _ => {}
            }
            batch.changes.push(DocumentChange { name, text });
        }
        Ok(AccountsChange { documents: batch, ..change })
    }
}

/// The smallest command that can carry a batch. It says nothing about passwords and tokens.
fn plain_command(batch: DocumentBatch) -> Command {
    let DocumentBatch { changes, condition, rules, space, blocks, retention_revision } = batch;
    match (retention_revision, space) {
        (Some(retention_revision), Some(space)) => {
            Command::ChangeDelegated { changes, condition, rules, space, blocks, retention_revision }
        }
        _ if blocks.is_empty() => Command::ChangeDocuments { changes, condition, rules },
        _ => Command::ChangeBlocks { changes, condition, rules, space: None, blocks },
    }
}

/// Whether a change of an issuer revokes the personal tokens of all its users. They must not return with the former version.
fn revokes_tokens(former: Option<&str>, new: &DocumentContent) -> bool {
    let Some(Ok(former)) = former.map(Issuer::parse) else { return false };
    // CI jobs have no personal tokens, and a revocation would refuse those of their own tokens that lack `iat`.
    if former.login.is_none() {
        return false;
    }
    let DocumentContent::Issuer(new) = new else { return true };
    new.login.is_none() || former.terms(&[]) != new.terms(&[])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_issuer_revokes_all_tokens_if_it_is_deleted_or_names_other_people() {
        let former = "{kind: issuer, name: corp, url: 'https://sso.example', audience: flotilla, login: {}}";
        let content = |text: &str| Document::parse(1, text).unwrap().content;
        let revokes = |old: &str, new: &str| revokes_tokens(Some(former), &content(&former.replace(old, new)));
        assert!(revokes_tokens(Some(former), &DocumentContent::Other));
        assert!(revokes("sso.", "other.") && revokes(", login: {}", ""));
        assert!(!revokes_tokens(None, &content(former)) && !revokes("{}", "{token_lifetime: 1d}"));
        assert!(!revokes_tokens(Some(&former.replace(", login: {}", "")), &DocumentContent::Other));
    }
}
