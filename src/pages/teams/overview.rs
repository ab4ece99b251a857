//! What every tab of a team needs. It is quick to read, unlike the content of some tabs.

use std::collections::BTreeMap;

use actix_web::HttpRequest;
use flotilla_raft::{DocumentKind, DocumentName};
use flotilla_storage::StorageError;
use maud::{Markup, html};

use super::storage::TeamStorage;
use crate::documents::members::{self, TeamMember};
use crate::documents::source::source_in;
use crate::documents::teams::Team;
use crate::http::error::{Code, HttpError, blocking_http};
use crate::node::Node;
use crate::pages::ui::{self, Tone};
use crate::registry::view::{TeamPulls, TeamRobot, View};

/// A team with its figures.
pub(super) struct TeamOverview {
    pub(super) team: Team,
    pub(super) storage: TeamStorage,
    /// `None` if pulls are not counted yet.
    pub(super) pulls: TeamPulls,
    /// The rules for each client; `None` if this release cannot read the access document.
    pub(super) members: Option<BTreeMap<String, Vec<TeamMember>>>,
    pub(super) members_from: Option<ManagedElsewhere>,
    /// `None` if the client may not read them.
    pub(super) robots: Option<Vec<(TeamRobot, Option<ManagedElsewhere>)>>,
    pub(super) retention_from: Option<ManagedElsewhere>,
    /// When this was read, in milliseconds since the Unix epoch.
    pub(super) now_ms: u64,
}

/// Where a document is changed, if that is not here.
pub(super) enum ManagedElsewhere {
    /// The name of a source, such as a repository in Git.
    Source(String),
    OtherSite,
}

impl TeamOverview {
    /// Reads the team with a name.
    ///
    /// # Errors
    /// 404, in the same words, if there is no such team or the client may not see it.
    pub(super) async fn read(node: &Node, request: &HttpRequest, name: &str) -> Result<Self, HttpError> {
        let view = View::of(request)?;
        let name = name.to_owned();
        let rules = node.consensus.rules();
        let sites = node.second_sites.clone();
        let now_ms = node.consensus.now_ms();
        let found = blocking_http(move || {
            let Some(seen) = view.team(&name)? else { return Ok(None) };
            let copies = sites.copies()?;
            let origin = |document: Option<(DocumentName, String)>| ManagedElsewhere::of(document, &copies);
            let access = seen.document(DocumentKind::Access)?;
            let mut robots = None;
            if let Some(all) = seen.robots()? {
                let mut listed = Vec::new();
                for robot in all {
                    let from = origin(seen.robot_document(&robot)?);
                    listed.push((robot, from));
                }
                robots = Some(listed);
            }
            let members = match &access {
                Some((_, text)) => members::of(text).ok().map(by_client),
                None => Some(BTreeMap::new()),
            };
            Ok::<_, StorageError>(Some(Self {
                team: seen.team().clone(),
                storage: TeamStorage::of(&view, &rules, seen.team(), 1)?,
                pulls: seen.pulls(now_ms)?,
                members,
                members_from: origin(access),
                robots,
                retention_from: origin(seen.document(DocumentKind::Retention)?),
                now_ms,
            }))
        });
        found.await?.ok_or_else(no_such_team)
    }
}

/// The error for a team that does not exist, and for one that the client may not see.
pub(super) fn no_such_team() -> HttpError {
    HttpError::not_found(Code::Unsupported, "there is no such team, or you are not one of its owners")
}

fn by_client(members: Vec<TeamMember>) -> BTreeMap<String, Vec<TeamMember>> {
    let mut clients = BTreeMap::<String, Vec<TeamMember>>::new();
    for member in members {
        clients.entry(member.who.clone()).or_default().push(member);
    }
    clients
}

impl ManagedElsewhere {
    fn of(document: Option<(DocumentName, String)>, copies: &BTreeMap<DocumentName, DocumentName>) -> Option<Self> {
        let (name, text) = document?;
        if copies.contains_key(&name) { Some(Self::OtherSite) } else { source_in(&name, &text).map(Self::Source) }
    }

    /// The place, as it follows the word "from".
    pub(super) fn place(&self) -> Markup {
        match self {
            Self::Source(source) => html! { "the source " (ui::abridged(source)) },
            Self::OtherSite => html! { "another site" },
        }
    }

    /// Says where to change some things, such as `The members`.
    pub(super) fn note(&self, things: &str) -> Markup {
        ui::note(Tone::Info, html! { (things) " come from " (self.place()) ". Change them there." })
    }
}
