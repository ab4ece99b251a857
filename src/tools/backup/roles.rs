//! The roles of `follow` documents in an archive, so that a restored site knows whether it led last.

use anyhow::Context as _;
use reqwest::{Method, StatusCode};

use super::console::Console;
use super::layout::{Descriptor, ROLES};
use crate::client::api::{self, Node};
use crate::second_site::saved::{BackedUpRole, SiteRole, SiteRoles};

const PATH: &str = "/api/v1/follow-roles";

/// The roles of a registry.
///
/// # Errors
/// The registry does not answer, or refuses the login.
pub(super) async fn fetch(node: &Node) -> anyhow::Result<SiteRoles> {
    let response = node.send(Method::GET, PATH, |request| request.timeout(api::RETRY_TIMEOUT)).await?;
    Ok(response.json().await?)
}

/// Gives a registry the roles in an entry of an archive. This has to precede the documents.
///
/// # Errors
/// The entry is damaged, or the registry does not answer or refuses the roles.
pub(super) async fn restore(node: &Node, entry: &Descriptor, console: &dyn Console) -> anyhow::Result<()> {
    let Some(text) = entry.annotations.get(ROLES) else { return Ok(()) };
    let roles: SiteRoles = serde_json::from_str(text).context("the archive is damaged")?;
    let response = node.open(Method::PUT, PATH, |request| request.json(&roles).timeout(api::RETRY_TIMEOUT)).await?;
    let is_conflict = response.status() == StatusCode::CONFLICT;
    match api::accepted(response).await {
        // The accounts matter more, and a new document never deletes anything.
        Err(error) if is_conflict => {
            console.warn(&format!(
                "warning: the roles of the `follow` documents were not restored ({error:#}). If this site is to lead, run \
                 `flotilla follow take-over`"
            ));
            Ok(())
        }
        Err(error) => Err(error),
        Ok(_) => {
            for SiteRole { name, .. } in roles.roles.iter().filter(|it| it.role != BackedUpRole::Leading) {
                console.warn(&format!(
                    "warning: follow/{name}: this site took no pushes when the backup was made. If it is to lead, run \
                     `flotilla follow take-over {name}`"
                ));
            }
            Ok(())
        }
    }
}
