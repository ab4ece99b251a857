//! The changes of role that an operator asks for.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_raft::command::FollowAction;
use flotilla_raft::follow::{FollowRecord, FollowRole};
use flotilla_raft::{DocumentName, WholeState as _};
use flotilla_storage::{Digest, StorageError};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};
use utoipa::ToSchema;

use super::compare::{Difference, next_differences};
use super::link::SiteLink;
use super::protocol::SourceDocuments;
use super::status::FollowStatus;
use super::{Declared, FIRST_ANSWER_WITHIN, Follows};
use crate::documents::follow::Follow;
use crate::http::error::{Code, HttpError, blocking_http};

/// How long a hand-over waits for the other site to come close, and then for it to take over.
const PATIENCE: Duration = Duration::from_secs(25);

/// A follower is close if what it lacks is no older and no larger than this.
const CLOSE: Duration = Duration::from_secs(3);
const CLOSE_BYTES: u64 = 4 << 20;

/// The pause between two looks.
const PAUSE: Duration = Duration::from_millis(100);

/// The most images that are named.
const NAMED_MAX: usize = 100_000;

/// What this site has, and the one that it is to follow lacks.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
pub(crate) struct OnlyHere {
    /// Up to 100,000 tags and manifests. Following moves them into the history.
    pub(crate) images: Vec<LocalImage>,
    /// The number of all of them.
    pub(crate) total: u64,
    /// Blocks and accounts. They stay.
    pub(crate) documents: Vec<String>,
}

/// A tag or manifest that only this site has.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct LocalImage {
    /// `REPOSITORY:TAG` or `REPOSITORY@DIGEST`.
    pub(crate) name: String,
    #[schema(value_type = String)]
    pub(crate) digest: Digest,
    /// The image that the other site has under this tag; null if it has none.
    #[schema(value_type = Option<String>)]
    pub(crate) at_source: Option<Digest>,
}

impl Follows {
    async fn find(&self, name: &DocumentName) -> Result<Option<Declared>, HttpError> {
        let this = self.clone();
        Ok(blocking_http(move || this.declared()).await?.into_iter().find(|declared| declared.name == *name))
    }

    async fn current(&self, name: &DocumentName) -> Result<(Arc<Follow>, FollowRecord), HttpError> {
        self.consensus.read_barrier().await?;
        match self.find(name).await? {
            Some(Declared { follow, record: Some(record), .. }) => Ok((follow.content, record)),
            Some(_) => Err(HttpError::unavailable(format!("{name} has not taken effect yet"))),
            None => Err(HttpError::not_found(Code::Unsupported, format!("there is no document {name}"))),
        }
    }

    async fn change_role(&self, record: &FollowRecord, action: FollowAction) -> Result<(), HttpError> {
        let revision = self.act(&record.name, record.since, action).await?;
        self.consensus.wait_applied_everywhere(revision).await;
        Ok(())
    }

    /// Waits until a document that was just applied has taken effect. Returns a warning unless this site then follows.
    pub(crate) async fn await_effect(&self, name: &DocumentName) -> Option<String> {
        let (deadline, short) = (Instant::now() + 2 * FIRST_ANSWER_WITHIN, name.name());
        while Instant::now() < deadline {
            let Declared { follow, record, .. } = self.find(name).await.ok()??;
            match record.filter(|record| record.document == follow.revision).map(|record| record.role) {
                None => sleep(PAUSE).await,
                Some(FollowRole::Leading) => {
                    return Some(format!(
                        "nothing is copied, and this site takes pushes: it has taken over, the other one follows it, or `urls` points here. Only \
                         `flotilla follow hand-over {short}` and `resume` change that"
                    ));
                }
                Some(FollowRole::Stopped(reason)) => {
                    return Some(format!("it has stopped: {reason}. See `flotilla follow resume`"));
                }
                Some(FollowRole::Following | FollowRole::HandingOver) => return None,
            }
        }
        Some("it has not taken effect yet: see `flotilla follow status`".to_owned())
    }

    /// A warning for each document that is a copy, for somebody who changes it here. Blocks.
    ///
    /// # Errors
    /// Damaged data.
    pub(crate) fn copies(&self) -> Result<BTreeMap<DocumentName, String>, StorageError> {
        let (registry, mut copies) = (self.consensus.registry(), BTreeMap::new());
        for record in registry.follows()?.iter().filter(|record| record.role != FollowRole::Leading) {
            let warning = format!(
                "{} copies this document, and will bring the other site's version back: change it there",
                record.name
            );
            let names =
                registry.follow_copied(&record.name)?.into_iter().filter(|(name, _)| name.kind() != "revocations");
            copies.extend(names.map(|(name, _)| (name, warning.clone())));
        }
        Ok(copies)
    }

    /// Asks the other site for its revision; `None` if it does not answer.
    pub(crate) async fn source_revision(&self, name: &DocumentName) -> Option<u64> {
        let Declared { follow, record, .. } = self.find(name).await.ok()??;
        let (mut link, record) = (self.link(follow.content).await.ok()?, record?);
        link.source = record.source;
        Some(timeout(FIRST_ANSWER_WITHIN, link.site(record.position)).await.ok()?.ok()?.position.revision)
    }

    /// Takes pushes from now on, whatever the other site does.
    ///
    /// # Errors
    /// 404 without such a document, 503 without a quorum.
    pub(crate) async fn take_over(&self, name: &DocumentName) -> Result<FollowStatus, HttpError> {
        self.change_role(&self.current(name).await?.1, FollowAction::Lead).await?;
        Ok(self.status(&self.current(name).await?.1)?)
    }

    /// Swaps roles with the site that follows this one.
    ///
    /// # Errors
    /// As [`Follows::take_over`]; 409 if the other site is not ready, or does not take over in time.
    pub(crate) async fn hand_over(&self, name: &DocumentName) -> Result<FollowStatus, HttpError> {
        let (follow, record) = self.current(name).await?;
        if record.role == FollowRole::Leading {
            let close = self.await_follower(&self.link(follow).await?).await;
            let action =
                close.map_err(|error| HttpError::conflict(format!("nothing was changed: {}", error.message())))?;
            self.change_role(&record, action).await?;
        } else if record.role != FollowRole::HandingOver {
            return Err(HttpError::conflict(
                "this site follows the other one: run `flotilla follow hand-over` at the site that leads",
            ));
        }
        let deadline = Instant::now() + PATIENCE;
        while Instant::now() < deadline {
            match self.consensus.registry().follow(name)? {
                Some(record) if record.role == FollowRole::Following => return Ok(self.status(&record)?),
                Some(record) if record.role == FollowRole::HandingOver => sleep(PAUSE).await,
                _ => return Err(HttpError::conflict("somebody has cancelled the hand-over")),
            }
        }
        Err(HttpError::conflict(
            "pushes stay paused until the other site has taken over: run `flotilla follow status` at both sites",
        ))
    }

    /// Waits until the other site is so close that pushes will only pause briefly. Returns the action that pauses them.
    async fn await_follower(&self, link: &SiteLink) -> Result<FollowAction, HttpError> {
        let deadline = Instant::now() + PATIENCE;
        while Instant::now() < deadline {
            let site = link.site(None).await?;
            if !site.follows_you || !site.has_same_repositories {
                return Err(HttpError::conflict(
                    "the other site does not follow this one for exactly the same repositories",
                ));
            }
            let Some(reached) = site.reached else {
                return Err(HttpError::conflict(
                    "the other site has stopped, or is still comparing: see `flotilla follow status` there",
                ));
            };
            let (here, applied) = (self.offer(&link.follow), self.consensus.applied_index());
            let (missing, end) = blocking_http(move || here.changes(here.position(reached)?, applied)).await?;
            let is_recent = |changed_ms| self.consensus.now_ms() < changed_ms + CLOSE.as_millis() as u64;
            let bytes: u64 = missing.iter().flat_map(|it| &it.entries).map(|entry| entry.bytes).sum();
            if end.revision == applied
                && missing.first().is_none_or(|first| is_recent(first.position.changed_ms))
                && bytes <= CLOSE_BYTES
            {
                return Ok(FollowAction::HandOver(site.cluster));
            }
            sleep(PAUSE).await;
        }
        Err(HttpError::conflict("the other site is too far behind: see `flotilla follow status` there, and try again"))
    }

    /// Lists what only this site has. Unless it `is_dry_run`, it then follows the other one.
    ///
    /// # Errors
    /// As [`Follows::take_over`]; 409 if the other site does not answer, or follows this one.
    pub(crate) async fn resume(&self, name: &DocumentName, is_dry_run: bool) -> Result<OnlyHere, HttpError> {
        let (follow, record) = self.current(name).await?;
        let mut link = self.link(follow).await?;
        let site = link.site(None).await?;
        if site.cluster == link.own {
            return Err(HttpError::conflict(format!("the urls of {name} lead to this site itself")));
        }
        if site.follows_you {
            return Err(HttpError::conflict(
                "the other site follows this one: `flotilla follow hand-over` swaps their roles",
            ));
        }
        link.source = Some(site.cluster);
        let found = self.only_here(&link).await?;
        if !is_dry_run {
            // A follower that was about to stop has done so by now.
            let record = if record.role == FollowRole::Following { self.current(name).await?.1 } else { record };
            if record.role != FollowRole::Following || !record.may_delete || record.source != link.source {
                self.change_role(&record, FollowAction::Resume { source: site.cluster, position: None }).await?;
            }
        }
        Ok(found)
    }

    async fn only_here(&self, link: &SiteLink) -> Result<OnlyHere, HttpError> {
        let (here, mut found, mut after) = (self.offer(&link.follow), OnlyHere::default(), None);
        loop {
            let differences;
            (differences, after) = next_differences(link, &here, after.as_ref()).await?;
            for Difference { change, lost } in differences {
                let Some(lost) = lost else { continue };
                let image = LocalImage {
                    name: lost.name(),
                    digest: lost.digest,
                    at_source: (!change.is_deleted).then_some(change.digest),
                };
                found.images.extend((found.images.len() < NAMED_MAX).then_some(image));
                found.total += 1;
            }
            if after.is_none() {
                break;
            }
        }
        let SourceDocuments { digests, .. } = link.ask("documents", None, &[]).await?;
        let own = blocking_http(move || here.documents()).await?;
        found.documents = own.keys().filter(|name| !digests.contains_key(name)).map(ToString::to_string).collect();
        Ok(found)
    }
}
