//! What clients are told about followed repositories.

use actix_web::ResponseError as _;
use actix_web::http::header::WARNING;
use actix_web::http::{Method, StatusCode};
use flotilla_raft::command::FollowAction;
use flotilla_raft::second_site::{FollowRecord, FollowRole};
use flotilla_raft::{Actor, DocumentName, Outcome, RepositoryName, Tag, WholeState as _};
use flotilla_storage::StorageError;
use uuid::Uuid;

use super::SecondSites;
use super::protocol::name_hash;
use crate::http::checked;
use crate::http::error::{HttpError, blocking_http};
use crate::http::route::Route;

/// A request that reads from a followed repository.
pub(crate) struct FollowedRead {
    /// The record from before the lookup, so that an image that arrives in the meantime still counts as on its way.
    record: FollowRecord,
    /// The name of the image, if the request asks for one.
    image: Option<String>,
}

impl SecondSites {
    /// The record of the `follow` document that makes a repository read-only, if any.
    fn record_of(&self, repository: &RepositoryName) -> Result<Option<FollowRecord>, StorageError> {
        let registry = self.consensus.registry();
        let Some(record) = registry.follows()?.into_iter().find(|record| record.is_read_only(repository)) else {
            return Ok(None);
        };
        // An old record does not name the caches until its worker has renewed it.
        let is_followed =
            record.knows_caches() || self.maintenance.documents().upstreams().of(registry, repository)?.is_none();
        Ok(is_followed.then_some(record))
    }

    /// Refuses a change to a followed repository early, before its blobs are sent. Apply has the last word in any case.
    ///
    /// # Errors
    /// 403 if the repository follows another site, 503 during a hand-over.
    pub(crate) fn check_change(&self, repository: &RepositoryName) -> Result<(), HttpError> {
        let Some(record) = self.record_of(repository)? else { return Ok(()) };
        match record.refusal(repository) {
            // It has no `follow` document that a refusal could name.
            Some(_) if record.is_from_notice() => Err(HttpError::forbidden(format!(
                "{repository} is read-only here, because a replica site has taken over: see `flotilla status`"
            ))),
            Some(refusal) => Err(refusal.into()),
            None => Ok(()),
        }
    }

    /// Erases what the primary has deleted from a followed repository. Returns the revision, or `None` if the repository
    /// is not followed.
    ///
    /// # Errors
    /// 403 if the primary has deleted nothing there, if a block keeps the images, or if the `account` may be a copy; 503
    /// without a quorum.
    pub(crate) async fn erase_history(
        &self,
        repository: &RepositoryName,
        account: &str,
    ) -> Result<Option<u64>, HttpError> {
        self.consensus.read_barrier().await?;
        let Some(record) = self.record_of(repository)?.filter(FollowRecord::knows_caches) else { return Ok(None) };

        let this = self.clone();
        let copies = blocking_http(move || this.copies()).await?;
        // After a restore or a switch, it is not known which accounts are copies until the primary has listed them.
        let are_unknown = record.standing.copies_accounts && !copies.keys().any(DocumentName::is_mirrored);
        if let Some(document) = Actor::parse(account).login_document()
            && (are_unknown || copies.contains_key(&document))
        {
            let verb = if are_unknown { "may be" } else { "is" };
            let other = if are_unknown { "" } else { "an administrator of this site, or " };
            let message = format!(
                "{account} {verb} an account of the other site, and one login must not erase both: use {other}the cluster secret"
            );
            return Err(HttpError::forbidden(message));
        }

        loop {
            let command = self.command(&record.name, record.since, FollowAction::Erase(repository.clone()));
            let answer = self.consensus.propose(Uuid::new_v4(), command).await?;
            if answer.result? != Outcome::Unfinished {
                return Ok(Some(answer.revision));
            }
        }
    }

    /// Checks a request of the Distribution API. If it reads from a followed repository, returns what
    /// [`SecondSites::explain`] needs.
    pub(crate) fn check_request(&self, route: &Route, method: &Method) -> Result<Option<Box<FollowedRead>>, HttpError> {
        let Some(repository) = route.repository() else { return Ok(None) };
        if !method.is_safe() {
            return self.check_change(repository).map(|()| None);
        }
        let Some(record) = self.record_of(repository)?.filter(|record| record.role != FollowRole::HandingOver) else {
            return Ok(None);
        };
        let image = match route {
            Route::Manifest(_, reference) => match reference.parse::<Tag>() {
                // Clients probe for the tags of signatures, and give up on any error but 404.
                Ok(tag) if tag.companion_of().is_some() => None,
                Ok(tag) => Some(format!("{repository}:{tag}")),
                Err(_) => Some(format!("{repository}@{reference}")),
            },
            _ => None,
        };
        Ok(Some(Box::new(FollowedRead { record, image })))
    }

    /// Turns a 404 into a 503 if the image is on its way, and otherwise adds a warning if the replica is behind.
    pub(crate) fn explain(&self, read: &FollowedRead, error: HttpError) -> HttpError {
        let FollowedRead { record, image } = read;
        let is_missing = error.status_code() == StatusCode::NOT_FOUND;
        let Ok(status) = self.status(record) else { return error };
        if !is_missing || !status.is_behind {
            return error;
        }

        if record.role == FollowRole::Following
            && let Some(image) = image
        {
            let coming = self.consensus.registry().follow_coming(&record.name).unwrap_or_default();
            let wanted = name_hash(image);
            // The stored list may still name images that have arrived, so only later revisions count.
            if coming.iter().any(|(hash, revision)| *hash == wanted && Some(*revision) > status.revision) {
                return HttpError::unavailable(format!("{image} is on its way from another site; try again"));
            }
        }
        error.header(
            WARNING,
            checked(format_args!("299 - \"this site is {} s behind the one that it follows\"", status.lag_seconds)),
        )
    }
}
