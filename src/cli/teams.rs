//! What commands need to know about teams. Nodes only list an owner's own documents, so for an owner, a document that is
//! missing from the list may exist all the same.

use anyhow::bail;
use flotilla_raft::{DocumentKind, DocumentName};
use reqwest::{Method, StatusCode};

use crate::api::account::{OwnedTeam, Profile};
use crate::client::api::{self, Node};
use crate::documents::access::{AccessRules, example_rule};
use crate::documents::source::source_in;
use crate::documents::teams::Teams;

/// A client that owns teams, and is no administrator.
pub(super) struct TeamOwner {
    /// At least one.
    pub(super) teams: Vec<OwnedTeam>,
    /// Whether it can read the documents of others, too.
    pub(super) may_audit: bool,
}

impl TeamOwner {
    /// The account in use; `None` if it is no such client.
    ///
    /// # Errors
    /// No node answers.
    pub(super) async fn of(node: &Node) -> anyhow::Result<Option<Self>> {
        let response = node.open(Method::GET, "/api/v1/account", |request| request).await?;
        // An anonymous client, or a refusal that the next request will get as well.
        if response.status().is_client_error() {
            return Ok(None);
        }
        let Profile { is_admin, may_audit, teams, .. } = api::accepted(response).await?.json().await?;
        Ok(if is_admin || teams.is_empty() { None } else { Some(Self { teams, may_audit }) })
    }

    /// As [`Self::of`], if nodes only list the documents of its teams to it.
    pub(super) async fn with_short_list(node: &Node) -> anyhow::Result<Option<Self>> {
        Ok(Self::of(node).await?.filter(|owner| !owner.may_audit))
    }

    /// The name of one of its teams, for a message.
    pub(super) fn example(&self) -> &str {
        self.teams.first().map_or("TEAM", |team| team.name.as_str())
    }

    /// Fails with the node's refusal if it cannot even read a document, unless that is a robot.
    pub(super) async fn check_readable(&self, node: &Node, name: &DocumentName) -> anyhow::Result<()> {
        if self.may_audit {
            return Ok(());
        }
        let response = node.open(Method::GET, &format!("/api/v1/documents/{name}"), |request| request).await?;
        if response.status() == StatusCode::FORBIDDEN {
            api::accepted(response).await?;
        }
        Ok(())
    }

    /// Fails if no owner can have documents of this kind.
    pub(super) fn check_kind(&self, kind: DocumentKind) -> anyhow::Result<()> {
        if matches!(kind, DocumentKind::Access | DocumentKind::Retention | DocumentKind::Robot) {
            return Ok(());
        }
        let team = self.example();
        bail!(
            "documents of the kind {kind} are for administrators; as an owner, you have access/{team}, retention/{team} and \
             the robots of your team"
        )
    }

    /// Says that its teams have no document of a kind, or none at all, and how to add one.
    ///
    /// # Errors
    /// They cannot have any.
    pub(super) fn absence(&self, kind: Option<DocumentKind>) -> anyhow::Result<String> {
        let team = self.example();
        Ok(match kind {
            None => format!("your teams have no documents: begin with `flotilla edit access/{team}`"),
            Some(DocumentKind::Robot) => {
                format!("your teams have no robots. `flotilla robot add {team}.NAME --team {team}` creates one")
            }
            Some(kind) => {
                self.check_kind(kind)?;
                format!("your teams have no {kind} rules of their own: add some with `flotilla edit {kind}/{team}`")
            }
        })
    }
}

/// Fails if the text in force of a document has a source. A node would refuse an owner's change.
pub(super) fn check_no_source(name: &DocumentName, stored: &str) -> anyhow::Result<()> {
    match source_in(name, stored) {
        Some(source) => bail!("{name} comes from the source {source}: change it there"),
        None => Ok(()),
    }
}

/// A team with owners, if the client owns it or may read the delegations.
async fn find(node: &Node, name: &str) -> Option<OwnedTeam> {
    if let Ok(Some(owner)) = TeamOwner::of(node).await
        && let Some(team) = owner.teams.into_iter().find(|team| team.name == name)
    {
        return Some(team);
    }
    let teams = declared_in(&access_text(node, "default").await?);
    teams.get(name).filter(|team| team.owners.is_some()).map(OwnedTeam::of)
}

/// The text of an access document; `None` if it does not exist or cannot be read.
pub(super) async fn access_text(node: &Node, name: &str) -> Option<String> {
    node.send(Method::GET, &format!("/api/v1/documents/access/{name}"), |request| request).await.ok()?.text().await.ok()
}

/// The delegations in the text of the default access document.
pub(super) fn declared_in(text: &str) -> Teams {
    AccessRules::parse(text).unwrap_or_default().teams().clone()
}

/// A text without effect to begin a team's access or retention document with; `None` for other documents.
pub(super) async fn skeleton(node: &Node, name: &DocumentName) -> Option<String> {
    if !matches!(name.kind(), DocumentKind::Access | DocumentKind::Retention) || name.is_default() {
        return None;
    }
    Some(skeleton_of(name.kind(), &find(node, name.name()).await?))
}

fn skeleton_of(kind: DocumentKind, team: &OwnedTeam) -> String {
    let path = team.paths.first().unwrap_or(&team.name);
    let rule = match kind {
        DocumentKind::Access => example_rule("user:NAME", path),
        _ => format!("{{repositories: \"{path}/**\", keep_newest: 20, keep_tags: [\"v*\"]}}"),
    };
    format!("kind: {kind}\nname: {}\nrules:\n# - {rule}\n", team.name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::documents::parse_all;

    #[test]
    fn a_skeleton_is_valid_with_and_without_its_example() {
        let team = OwnedTeam { name: "pay".to_owned(), paths: vec!["shop/pay".to_owned()] };
        for kind in [DocumentKind::Access, DocumentKind::Retention] {
            let text = skeleton_of(kind, &team);
            assert!(text.contains("shop/pay/**"), "{text}");
            for text in [text.replace("# ", "").replace("NAME", "ann"), text] {
                assert_eq!(parse_all(&text).unwrap()[0].name.as_str(), format!("{kind}/pay"));
            }
        }
    }
}
