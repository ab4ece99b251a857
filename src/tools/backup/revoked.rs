//! Revocations and revoked passwords and tokens in an archive, so that a restored registry refuses them, too.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, ensure};
use flotilla_raft::DocumentName;
use flotilla_raft::secrets::{AccountSecret, has_tokens};
use reqwest::header::IF_MATCH;
use reqwest::{Method, RequestBuilder};

use super::console::Console;
use super::layout::{Descriptor, ENDED};
use crate::api::documents::DocumentVersions;
use crate::api::revocations::{RevokedAccount, RevokedAccounts};
use crate::client::api::{self, Node};
use crate::client::documents::texts_at;
use crate::documents::Document;
use crate::documents::account::{is_account, secrets_in};
use crate::documents::account_changes::in_parts;

const PATH: &str = "/api/v1/revocations";

/// What has been revoked for all accounts of a registry.
///
/// # Errors
/// The registry does not answer, or refuses the login.
pub(super) async fn fetch(node: &Node) -> anyhow::Result<Vec<RevokedAccount>> {
    let mut all = Vec::<RevokedAccount>::new();
    loop {
        let after = all.last().map(|last| last.account.clone()).unwrap_or_default();
        let fill = |request: RequestBuilder| request.query(&[("after", &after)]).timeout(api::RETRY_TIMEOUT);
        let response = node.send(Method::GET, PATH, fill).await?;
        let RevokedAccounts { accounts } = response.json().await?;
        let Some(last) = accounts.last() else { return Ok(all) };
        ensure!(last.account > after, "the registry has repeated a page of its revocations");
        all.extend(accounts);
    }
}

/// What has been revoked according to an entry of an archive. `documents` are those of the entry.
pub(super) fn read(entry: &Descriptor, documents: &[Document]) -> anyhow::Result<Vec<RevokedAccount>> {
    let Some(text) = entry.annotations.get(ENDED) else { return Ok(Vec::new()) };
    let mut accounts: Vec<RevokedAccount> = serde_json::from_str(text).context("the archive is damaged")?;
    keep_valid_secrets(&mut accounts, documents);
    Ok(accounts)
}

/// The accounts of a registry that a backup does not replace, and whose secrets have all been revoked according to it, each with its
/// revision. A new cluster often gets them from outdated files in Git, before the backup can tell it what has been revoked.
///
/// # Errors
/// The registry does not answer, or refuses the login.
pub(super) async fn outdated_accounts(
    node: &Node,
    revoked: &[RevokedAccount],
    documents: &[Document],
) -> anyhow::Result<Vec<(DocumentName, u64)>> {
    let mut found = Vec::new();
    let revoked = BTreeSet::from_iter(revoked.iter().flat_map(|account| &account.fingerprints));
    if revoked.is_empty() {
        return Ok(found);
    }
    let restored = BTreeSet::from_iter(documents.iter().map(|document| &document.name));
    let valid = documents.iter().filter_map(|document| document.content.secrets()).flatten();
    let valid = BTreeSet::from_iter(valid.map(|secret| secret.plain));
    let (DocumentVersions { revision, mut versions }, _) = node.get("/api/v1/documents").await?;
    versions.retain(|version| is_account(&version.document) && !restored.contains(&version.document));
    let names = versions.iter().map(|version| version.document.clone()).collect();
    for ((name, text), version) in texts_at(node, names, revision).await?.into_iter().zip(versions) {
        let is_revoked = |secret: &AccountSecret| {
            let is_named = revoked.contains(&secret.named.to_string());
            if !has_tokens(&name) {
                return is_named;
            }
            !valid.contains(&secret.plain) && (is_named || revoked.contains(&secret.plain.to_string()))
        };
        let secrets = secrets_in(&name, &text).unwrap_or_default();
        if !secrets.is_empty() && secrets.iter().all(is_revoked) {
            found.push((name, version.revision));
        }
    }
    Ok(found)
}

/// Deletes an account that [`outdated_accounts`] has found. A failure is only a warning, because the restored documents may
/// have revoked the login of the import itself.
pub(super) async fn delete_outdated(node: &Node, account: &DocumentName, revision: u64, console: &dyn Console) {
    let reason = "the backup says that its password or tokens have been revoked";
    // An account that has changed since may have a new secret.
    let unchanged = |request: RequestBuilder| request.header(IF_MATCH, format!("\"{revision}\""));
    match node.send(Method::DELETE, &format!("/api/v1/documents/{account}"), unchanged).await {
        Ok(_) => console.warn(&format!(
            "warning: deleted {account}, because {reason}; `flotilla rollback {account} --to {revision} --revive-secrets` \
             undoes that"
        )),
        Err(error) => console.warn(&format!(
            "warning: {account} was not deleted, although {reason}: unless it has a new one now, run \
             `flotilla delete {account}` ({error:#})"
        )),
    }
}

/// Adds what has been revoked to a registry.
///
/// # Errors
/// The registry does not answer, or refuses the login.
pub(super) async fn restore(node: &Node, accounts: Vec<RevokedAccount>) -> anyhow::Result<()> {
    for accounts in in_parts(accounts, |account| account.fingerprints.len()) {
        let part = RevokedAccounts { accounts };
        node.send(Method::PUT, PATH, |request| request.json(&part).timeout(api::RETRY_TIMEOUT)).await?;
    }
    Ok(())
}

/// A secret may have been revoked while the backup was written. The account in the backup has no other, so it must not count as revoked,
/// unless it had stopped working before.
fn keep_valid_secrets(accounts: &mut [RevokedAccount], documents: &[Document]) {
    let documents = BTreeMap::from_iter(documents.iter().map(|document| (document.name.as_str(), document)));
    let disabled = BTreeSet::from_iter(accounts.iter().flat_map(|revoked| revoked.disabled.clone()));
    for revoked in accounts {
        let Some(document) = documents.get(revoked.account.as_str()) else { continue };
        let mut secrets = document.content.secrets().unwrap_or_default();
        secrets.retain(|secret| !disabled.contains(&secret.named.to_string()));
        let valid = secrets.iter().flat_map(|secret| [secret.plain.to_string(), secret.named.to_string()]);
        let valid = BTreeSet::from_iter(valid);
        revoked.fingerprints.retain(|fingerprint| !valid.contains(fingerprint));
    }
}
