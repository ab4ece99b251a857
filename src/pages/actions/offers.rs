//! Which actions a client is offered. This only spares it a refusal: the route and the API decide what it may do.

use std::collections::BTreeMap;
use std::sync::Arc;

use actix_web::{HttpRequest, ResponseError as _};
use flotilla_raft::rules::Rules;
use flotilla_raft::{DocumentKind, DocumentName, RepositoryName, Tag};
use flotilla_storage::Digest;
use maud::{Markup, html};

use super::kinds::PageAction;
use crate::access::Client;
use crate::api::documents::editing;
use crate::cache::Fetcher;
use crate::documents::access::Permission;
use crate::http::error::HttpError;
use crate::http::guard::checked_repository;
use crate::http::request::client;
use crate::node::Node;
use crate::pages::ui::Icon;
use crate::process::blocking::blocking;
use crate::registry::view::{Repository, View};
use crate::second_site::SecondSites;

/// The most tags of one action. Their names have to fit into an address.
pub(super) const TAGS_MAX: usize = 50;

/// The actions that the client of a request can use.
pub(in crate::pages) struct Offers {
    /// Whether it can use any.
    is_enabled: bool,
    /// Whether the page is about a deleted repository, whose tags only return with it.
    pub(in crate::pages) is_deleted: bool,
    client: Arc<Client>,
    rules: Arc<Rules>,
    fetcher: Fetcher,
    second_sites: SecondSites,
    /// On the page of a team: its documents that are changed in Git or at another site.
    managed_elsewhere: BTreeMap<DocumentName, String>,
    /// The team whose page this is.
    team: Option<String>,
}

impl Offers {
    /// The offers for the client of a request.
    pub(in crate::pages) async fn of(node: &Node, request: &HttpRequest) -> Result<Self, HttpError> {
        let is_enabled = match check_enabled(request).await {
            Ok(()) => true,
            Err(error) if error.status_code().is_client_error() => false,
            Err(error) => return Err(error),
        };
        let managed_elsewhere = match request.match_info().get("team") {
            Some(team) if is_enabled => editing::managed_elsewhere(node, team).await?,
            _ => BTreeMap::new(),
        };
        let mut is_deleted = false;
        if is_enabled && checked_repository(request).is_some() {
            let repository = Repository::of(request)?;
            is_deleted = !repository.exists()? && repository.deletion()?.is_some();
        }
        Ok(Self {
            is_enabled,
            is_deleted,
            client: client(request)?,
            rules: node.consensus.rules(),
            fetcher: node.fetcher.clone(),
            second_sites: node.second_sites.clone(),
            managed_elsewhere,
            team: request.match_info().get("team").map(str::to_owned),
        })
    }

    /// A link to the page that confirms an action, styled as a button; nothing if the client cannot do it.
    pub(in crate::pages) fn button(&self, action: &PageAction) -> Markup {
        if !self.allows(action) {
            return html! {};
        }
        let (icon, words) = action.label();
        let is_destructive = icon == Icon::Delete;
        let form = match (action, &self.team) {
            // These have pages of their own to return to, unless they are told the team.
            (PageAction::DeleteImage { .. } | PageAction::RestoreRepository { .. }, Some(team)) => {
                action.form().with("team", team)
            }
            _ => action.form(),
        };
        html! { a.button.danger[is_destructive] href=(form.address()) { (icon) (words) } }
    }

    /// The box with which an image is selected for the [`Self::selection_form`].
    pub(in crate::pages) fn checkbox(&self, repository: &RepositoryName, image: Digest, tags: &[Tag]) -> Markup {
        if !self.allows(&PageAction::DeleteImage { repository: repository.clone(), image, tags: tags.to_vec() }) {
            return html! {};
        }
        let label = format!("Select {}", tags.first().map_or("this image", Tag::as_str));
        html! { input type="checkbox" form="selection" name="images" value=(image) aria-label=(label); }
    }

    /// The buttons that delete and restore several images of a repository.
    pub(in crate::pages) fn selection_form(&self, repository: &RepositoryName, has_rows: bool) -> Markup {
        let untagged = PageAction::DeleteUntagged { repository: repository.clone() };
        if !self.allows(&untagged) {
            return html! {};
        }
        html! { form.row #selection method="get" action=(untagged.form().path) {
            @if has_rows {
                button.select-all type="button" { "Select all" }
                button.danger { (Icon::Delete) "Delete selected images" }
            }
            (self.button(&untagged))
            (self.button(&PageAction::RestoreImages { repository: repository.clone() }))
        } }
    }

    /// Whether the client can do this, as far as that is known without a plan.
    pub(in crate::pages) fn allows(&self, action: &PageAction) -> bool {
        if !self.is_enabled {
            return false;
        }
        match action {
            PageAction::DeleteTags { repository, tags } => {
                (1..=TAGS_MAX).contains(&tags.len())
                    && self.may_manage(repository)
                    && tags.iter().all(|tag| self.rules.immutable(repository, tag).is_none())
            }
            PageAction::DeleteImage { repository, tags, .. } => {
                self.may_set_tags(repository) && tags.iter().all(|tag| self.rules.immutable(repository, tag).is_none())
            }
            PageAction::RestoreTag { repository, .. }
            | PageAction::RestoreImages { repository }
            | PageAction::DeleteUntagged { repository } => self.may_set_tags(repository),
            PageAction::RollBackTag { repository, tag, .. } => {
                self.may_set_tags(repository) && self.rules.forbids_move(repository, tag).is_none()
            }
            PageAction::Promote { repository, .. } => {
                self.client.may(Permission::Pull, Some(repository)) && self.client.may(Permission::Push, None)
            }
            PageAction::DeleteRepository { repository } | PageAction::RestoreRepository { repository } => {
                self.may_manage(repository)
            }
            PageAction::AddRetention { team }
            | PageAction::EditRetention { team, .. }
            | PageAction::RemoveRetention { team, .. } => {
                self.looks_after(team) && self.is_changed_here(DocumentKind::Retention, team)
            }
            PageAction::AddRobot { team } => self.looks_after(team),
            PageAction::RenewToken { team, robot }
            | PageAction::RevokeToken { team, robot }
            | PageAction::DeleteRobot { team, robot } => {
                self.looks_after(team) && self.is_changed_here(DocumentKind::Robot, robot)
            }
            PageAction::AddMember { team }
            | PageAction::ChangeMember { team, .. }
            | PageAction::RemoveMember { team, .. } => {
                self.looks_after(team) && self.is_changed_here(DocumentKind::Access, team)
            }
        }
    }

    fn may_manage(&self, repository: &RepositoryName) -> bool {
        self.client.may(Permission::Manage, Some(repository)) && self.second_sites.check_change(repository).is_ok()
    }

    fn may_set_tags(&self, repository: &RepositoryName) -> bool {
        !self.is_deleted && self.may_manage(repository) && self.fetcher.check_push(repository).is_ok()
    }

    fn looks_after(&self, team: &str) -> bool {
        self.client.confined_to(Permission::Admin).is_none_or(|teams| teams.get(team).is_some())
    }

    fn is_changed_here(&self, kind: DocumentKind, name: &str) -> bool {
        DocumentName::new(kind, name).is_ok_and(|name| !self.managed_elsewhere.contains_key(&name))
    }
}

/// Checks that the actions are turned on, and that the client has logged in on the login page.
///
/// # Errors
/// 401 for an anonymous client, 403 for other refusals, and a server error if the state cannot be read.
pub(super) async fn check_enabled(request: &HttpRequest) -> Result<(), HttpError> {
    let client = client(request)?;
    if client.is_anonymous() {
        return Err(HttpError::unauthorized("log in first"));
    }
    // A browser sends a password for Basic authentication by itself, whichever site has made it send the request.
    if !client.has_session() && !client.is_unrestricted() {
        return Err(HttpError::forbidden(
            "changes in the web UI need a session: log in on the login page, or use the CLI",
        ));
    }
    let view = View::of(request)?;
    match blocking(move || view.allows_page_actions()).await?? {
        Some(true) => Ok(()),
        Some(false) => {
            Err(HttpError::forbidden("the settings of this registry do not allow changes in the web UI: use the CLI"))
        }
        None => Err(HttpError::forbidden(
            "the web UI cannot change anything, because this release cannot read the settings: use the CLI",
        )),
    }
}
