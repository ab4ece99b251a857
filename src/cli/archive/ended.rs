//! Revocations and ended passwords and tokens in an archive, so that a restored registry refuses them, too.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, ensure};
use reqwest::{Method, RequestBuilder, StatusCode};

use super::layout::{Descriptor, ENDED};
use crate::api::ended::{EndedAccount, EndedAccounts};
use crate::cli::api::{self, Node};
use crate::cli::output::complain;
use crate::documents::Document;
use crate::documents::account::secrets_in;
use crate::documents::account_changes::in_parts;

const PATH: &str = "/api/v1/revocations";

/// What has ended for all accounts of a registry.
///
/// # Errors
/// The registry does not answer, or refuses the login.
pub(super) async fn fetch(node: &Node) -> anyhow::Result<Vec<EndedAccount>> {
    let mut all = Vec::<EndedAccount>::new();
    loop {
        let after = all.last().map(|last| last.account.clone()).unwrap_or_default();
        let fill = |request: RequestBuilder| request.query(&[("after", &after)]).timeout(api::PATIENCE);
        let response = node.open(Method::GET, PATH, fill).await?;
        // Earlier releases only have the document `revocations`.
        if all.is_empty() && is_unknown(response.status()) {
            return Ok(all);
        }
        let EndedAccounts { accounts } = api::accepted(response).await?.json().await?;
        let Some(last) = accounts.last() else { return Ok(all) };
        ensure!(last.account > after, "the registry has repeated a page of its revocations");
        all.extend(accounts);
    }
}

/// Adds what an entry of an archive has to a registry. `documents` are those of the entry.
///
/// # Errors
/// The entry is damaged, or the registry does not answer or refuses the login.
pub(super) async fn restore(node: &Node, entry: &Descriptor, documents: &[Document]) -> anyhow::Result<()> {
    let Some(text) = entry.annotations.get(ENDED) else { return Ok(()) };
    let mut accounts: Vec<EndedAccount> = serde_json::from_str(text).context("the archive is damaged")?;
    keep_valid_secrets(&mut accounts, documents);
    for accounts in in_parts(accounts, |account| account.fingerprints.len()) {
        let part = EndedAccounts { accounts };
        let response = node.open(Method::PUT, PATH, |request| request.json(&part).timeout(api::PATIENCE)).await?;
        if is_unknown(response.status()) || response.status() == StatusCode::CONFLICT {
            complain(
                "warning: this registry cannot store which passwords and tokens have ended: complete its upgrade, and \
                 import again",
            );
            return Ok(());
        }
        api::accepted(response).await?;
    }
    Ok(())
}

fn is_unknown(status: StatusCode) -> bool {
    matches!(status, StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED)
}

/// A secret may have ended while the backup was written. The account in the backup has no other, so it must not count as ended.
fn keep_valid_secrets(accounts: &mut [EndedAccount], documents: &[Document]) {
    let documents = BTreeMap::from_iter(documents.iter().map(|document| (document.name.as_str(), document)));
    for ended in accounts {
        let Some(document) = documents.get(ended.account.as_str()) else { continue };
        let secrets = secrets_in(&document.name, &document.text).unwrap_or_default();
        let valid = secrets.iter().flat_map(|secret| [secret.plain.to_string(), secret.named.to_string()]);
        let valid = BTreeSet::from_iter(valid);
        ended.fingerprints.retain(|fingerprint| !valid.contains(fingerprint));
    }
}
