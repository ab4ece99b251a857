//! The changes of role that an operator asks for.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_raft::command::{FollowAction, FollowStart};
use flotilla_raft::second_site::{FollowLag, FollowRecord, FollowRole};
use flotilla_raft::{DocumentKind, DocumentName, WholeState as _};
use flotilla_storage::{Digest, StorageError};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};
use utoipa::ToSchema;

use super::compare::{Comparison, Difference, DocumentDifferences};
use super::link::SiteLink;
use super::offer::Offer;
use super::protocol::{SOURCE_HAS_STOPPED, SiteInfo};
use super::status::{FollowStatus, SiteSwitch};
use super::{Declared, FIRST_ANSWER_WITHIN, SecondSites};
use crate::documents::follow::Follow;
use crate::http::error::{Code, HttpError, blocking_http};

/// How long a take-over waits for the number that the other site knows.
const NUMBER_WITHIN: Duration = Duration::from_secs(2);

/// How often a take-over is tried while the worker changes the role.
const ATTEMPTS_MAX: usize = 5;

/// How long a hand-over waits for the other site to come close, and then for it to take over.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(25);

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
    /// Accounts and access rules that differ. Following replaces them.
    #[serde(default)]
    pub(crate) replaced_documents: Vec<String>,
    /// Blocks and accounts that the other site has deleted. Following deletes them here.
    #[serde(default)]
    pub(crate) deleted_documents: Vec<String>,
}

/// How to resume.
#[derive(Clone, Copy)]
pub(crate) struct ResumeOptions {
    /// Whether to change nothing.
    pub(crate) is_dry_run: bool,
    /// Whether to follow even a site that led before this one.
    pub(crate) is_forced: bool,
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
    /// Whether the other site had it first, and has replaced or deleted it since.
    #[serde(default)]
    pub(crate) is_outdated: bool,
    /// The rule that makes this tag immutable here. Following moves it all the same.
    #[serde(default)]
    pub(crate) immutable: Option<String>,
}

impl SecondSites {
    async fn find(&self, name: &DocumentName) -> Result<Option<Declared>, HttpError> {
        let this = self.clone();
        Ok(blocking_http(move || this.declared()).await?.into_iter().find(|declared| declared.name == *name))
    }

    async fn current(&self, name: &DocumentName) -> Result<(Arc<Follow>, FollowRecord), HttpError> {
        self.consensus.read_barrier().await?;
        match self.find(name).await? {
            Some(Declared { follow, record: Some(record), .. }) if record.role != FollowRole::Released => {
                Ok((follow.content, record))
            }
            Some(_) => Err(HttpError::unavailable(format!("{name} has not taken effect yet"))),
            None => Err(HttpError::not_found(Code::Unsupported, format!("there is no document {name}"))),
        }
    }

    async fn change_role(&self, record: &FollowRecord, action: FollowAction) -> Result<(), HttpError> {
        let revision = self.act(record, action).await?;
        self.consensus.wait_applied_everywhere(revision).await;
        Ok(())
    }

    /// Waits until a document that was just applied has taken effect. Returns a warning unless one site then follows the other.
    pub(crate) async fn await_effect(&self, name: &DocumentName) -> Option<String> {
        let deadline = Instant::now() + 2 * FIRST_ANSWER_WITHIN;
        let mut warning = "it has not taken effect yet: see `flotilla follow status`".to_owned();
        while Instant::now() < deadline {
            if let Some(record) = self.find(name).await.ok()??.in_effect() {
                let status = self.status(record).ok()?;
                let is_settled = record.role != FollowRole::Joining(None) || status.error.is_some();
                if record.role == FollowRole::Leading && status.switch.is_none() && self.is_followed(name).await {
                    return None;
                }
                warning = role_warning(&record.role, &status)?;
                if is_settled {
                    break;
                }
            }
            sleep(PAUSE).await;
        }
        Some(warning)
    }

    /// Whether the other site of a document follows this one.
    async fn is_followed(&self, name: &DocumentName) -> bool {
        self.ask_source(name).await.is_ok_and(|other| other.follows_you)
    }

    /// Waits until all documents have taken the current upstreams into account.
    pub(crate) async fn await_caches(&self) {
        let deadline = Instant::now() + FIRST_ANSWER_WITHIN;
        while Instant::now() < deadline {
            let this = self.clone();
            let all = blocking_http(move || this.declared()).await.unwrap_or_default();
            if all.iter().all(|it| it.record.as_ref().is_none_or(|record| record.standing.caches == it.caches)) {
                return;
            }
            sleep(PAUSE).await;
        }
    }

    /// The documents that are copies, each with the `follow` document that copies it. Does blocking I/O.
    pub(crate) fn copies(&self) -> Result<BTreeMap<DocumentName, DocumentName>, StorageError> {
        let registry = self.consensus.registry();
        let mut copies = BTreeMap::new();
        for record in registry.follows()?.iter().filter(|record| record.role.copies()) {
            for (name, _) in registry.follow_copied(&record.name)?.unwrap_or_default() {
                if name.kind() != DocumentKind::Revocations {
                    copies.insert(name, record.name.clone());
                }
            }
        }
        Ok(copies)
    }

    /// Asks the other site to describe itself.
    ///
    /// # Errors
    /// Why it does not answer.
    pub(crate) async fn ask_source(&self, name: &DocumentName) -> Result<SiteInfo, HttpError> {
        let (follow, record) = self.current(name).await?;
        let mut link = self.link(follow).await?;
        let mut position = None;
        if record.role == FollowRole::Following {
            link.expect(&record);
            position = record.position;
        }
        let answer = timeout(FIRST_ANSWER_WITHIN, link.site(position)).await;
        Ok(answer.map_err(|_| HttpError::conflict("the other site does not answer"))??)
    }

    /// Takes pushes from now on, whatever the other site does.
    ///
    /// # Errors
    /// 404 without such a document, 409 if another one follows its repositories, 503 without a quorum.
    pub(crate) async fn take_over(&self, name: &DocumentName) -> Result<FollowStatus, HttpError> {
        let (follow, _) = self.current(name).await?;
        let is_in_the_way =
            |it: &FollowRecord| it.name != *name && it.role.copies() && it.scope.includes(&follow.scope);
        if let Some(other) = self.consensus.registry().follows()?.iter().find(|it| is_in_the_way(it)) {
            let FollowRecord { name, .. } = other;
            let message = format!("{name} follows these repositories: run `flotilla follow take-over {}`", name.name());
            return Err(HttpError::conflict(message));
        }
        let asked = timeout(NUMBER_WITHIN, async { self.link(follow).await?.site(None).await }).await;
        let above = asked.ok().and_then(Result::ok).map_or(0, |other| other.lead().number);
        self.maintenance.contacts().refresh().await;
        let mut attempts = 1;
        loop {
            let (_, record) = self.current(name).await?;
            match self.take_over_from(&record, above).await {
                Err(_) if attempts < ATTEMPTS_MAX && self.reread(&record).is_err() => attempts += 1,
                result => break result?,
            }
        }
        Ok(self.status(&self.current(name).await?.1)?)
    }

    async fn take_over_from(&self, record: &FollowRecord, above: u64) -> Result<(), HttpError> {
        // The time of the last answer is only in memory so far.
        if let Some(heard) = self.contact(record) {
            let contact_ms = self.consensus.now_ms().saturating_sub(heard.age.as_millis() as u64);
            let lag = FollowLag { contact_ms, ..self.consensus.registry().follow_lag(&record.name)? };
            self.act(record, FollowAction::Note { lag, coming: None }).await?;
        }
        self.change_role(record, FollowAction::TakeOver { above }).await
    }

    /// Swaps roles with the site that follows this one.
    ///
    /// # Errors
    /// As [`SecondSites::take_over`]; 409 if the other site is not ready, or does not take over in time.
    pub(crate) async fn hand_over(&self, name: &DocumentName) -> Result<FollowStatus, HttpError> {
        let (follow, record) = self.current(name).await?;
        if record.role == FollowRole::Leading {
            let close = self.await_follower(&self.link(follow).await?).await;
            let action =
                close.map_err(|error| HttpError::conflict(format!("nothing was changed: {}", error.message())))?;
            self.change_role(&record, action).await?;
        } else if record.role != FollowRole::HandingOver {
            return Err(HttpError::conflict(
                "this site does not lead: run `flotilla follow hand-over` at the one that does",
            ));
        }
        let deadline = Instant::now() + HAND_OVER_TIMEOUT;
        while Instant::now() < deadline {
            match self.consensus.registry().follow(name)? {
                Some(record) if record.role == FollowRole::Following => return Ok(self.status(&record)?),
                Some(record) if record.role == FollowRole::HandingOver => sleep(PAUSE).await,
                _ => {
                    let message = "somebody has taken over at one of the sites: run `flotilla follow status` at both";
                    return Err(HttpError::conflict(message));
                }
            }
        }
        Err(HttpError::conflict(
            "pushes stay paused until the other site has everything, and the sites then finish by themselves. To take pushes \
             here again, run `flotilla follow take-over`",
        ))
    }

    /// Waits until the other site is so close that pushes will only pause briefly. Returns the action that pauses them.
    async fn await_follower(&self, link: &SiteLink) -> Result<FollowAction, HttpError> {
        let deadline = Instant::now() + HAND_OVER_TIMEOUT;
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
            let here = self.offer(&link.follow);
            check_caches(&here, &site).await?;
            let applied = self.consensus.applied_index();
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

    /// Lists what only this site has. Unless that is a dry run, it then follows the other one.
    ///
    /// # Errors
    /// As [`SecondSites::take_over`]; 409 if the other site does not answer, follows this one, or led before it.
    pub(crate) async fn resume(&self, name: &DocumentName, options: ResumeOptions) -> Result<OnlyHere, HttpError> {
        let (follow, record) = self.current(name).await?;
        let mut link = self.link(follow).await?;
        let unanswered = |error| {
            HttpError::conflict(format!("nothing was changed, because the other site cannot be asked: {error}"))
        };
        let other = link.site(None).await.map_err(unanswered)?;
        if other.cluster == link.own {
            return Err(HttpError::conflict(format!("the urls of {name} lead to this site itself")));
        }
        check_direction(&record, &other, options)?;
        link.source = Some(other.cluster);
        let found = self.only_here(&link, &other).await?;
        if options.is_dry_run {
            return Ok(found);
        }
        // The worker may have stopped, or given way, in the meantime. A take-over must not be undone.
        let (_, current) = self.current(name).await?;
        if current.role == FollowRole::Leading && current.lead() != record.lead() {
            return Err(HttpError::conflict("somebody has taken over here in the meantime, so nothing was changed"));
        }
        self.change_role(&current, other.begin(FollowStart::Discarding)).await?;
        Ok(found)
    }

    async fn only_here(&self, link: &SiteLink, source: &SiteInfo) -> Result<OnlyHere, HttpError> {
        let here = self.offer(&link.follow);
        let comparison = Comparison { link, here: &here, source, vouches: true };
        let rules = self.consensus.rules();
        let mut found = OnlyHere::default();
        let mut after = None;
        loop {
            let page = comparison.next_page(after.as_ref()).await?;
            for Difference { change, lost, is_outdated } in page.differences {
                let Some(lost) = lost else { continue };
                found.total += 1;
                if found.images.len() < NAMED_MAX {
                    let immutable = lost.tag.as_ref().and_then(|tag| rules.immutable(&lost.repository, tag));
                    found.images.push(LocalImage {
                        name: lost.name(),
                        digest: lost.digest,
                        at_source: if change.is_deleted { None } else { Some(change.digest) },
                        is_outdated,
                        immutable: immutable.map(str::to_owned),
                    });
                }
            }
            after = page.last;
            if after.is_none() {
                break;
            }
        }
        let documents = DocumentDifferences::of(link, &here, &link.documents(&[]).await?).await?;
        let names = |names: &[DocumentName]| Vec::from_iter(names.iter().map(ToString::to_string));
        found.documents = names(&documents.kept);
        found.replaced_documents = [names(&documents.replaced), names(&documents.outdated)].concat();
        found.deleted_documents = names(&documents.deleted);
        Ok(found)
    }
}

/// Refuses a hand-over to a site that has not copied some images, because their repository is a cache there.
async fn check_caches(here: &Offer, other: &SiteInfo) -> Result<(), HttpError> {
    let cached = Offer { scope: here.scope.intersection(&other.caches()), ..here.clone() };
    if cached.scope.0.is_empty() {
        return Ok(());
    }
    match blocking_http(move || cached.inventory(None)).await?.first() {
        None => Ok(()),
        Some(entry) => Err(HttpError::conflict(format!(
            "the other site lacks {}, because that is a cache there: give its upstream another path",
            entry.repository
        ))),
    }
}

/// Refuses to follow a site that depends on this one, or that this one has replaced.
fn check_direction(record: &FollowRecord, other: &SiteInfo, options: ResumeOptions) -> Result<(), HttpError> {
    let has_led_later =
        record.role == FollowRole::Leading && other.terms.is_some() && record.lead().is_after(&other.lead());
    let switch = SiteSwitch::of(&record.lead(), true).filter(|_| has_led_later);
    match switch {
        _ if other.follows_you && !other.has_same_repositories => Err(HttpError::conflict(
            "the other site follows this one for some of these repositories: narrow `repositories` to those that it leads",
        )),
        Some(switch) if other.follows_you => Err(HttpError::conflict(format!(
            "{switch}, and the other site follows this one or is about to. Once it does, `flotilla follow hand-over` swaps their \
             roles. To give up what was pushed here, run `flotilla follow take-over` there first"
        ))),
        _ if other.follows_you => Err(HttpError::conflict(
            "the other site follows this one: `flotilla follow hand-over` swaps their roles. If neither leads, run \
             `flotilla follow take-over` at one of them",
        )),
        _ if other.terms.as_ref().is_some_and(|terms| terms.has_stopped(&record.scope)) => {
            Err(HttpError::conflict(SOURCE_HAS_STOPPED))
        }
        Some(switch) if !options.is_forced => Err(HttpError::conflict(format!(
            "{switch}, so it is the other site that has to resume. To give up what was pushed here since, add --force"
        ))),
        _ => Ok(()),
    }
}

/// What somebody who has just applied a document has to know about its role.
fn role_warning(role: &FollowRole, status: &FollowStatus) -> Option<String> {
    let name = &status.name;
    let reason = status.error.as_deref().unwrap_or("the comparison has not ended yet");
    match role {
        FollowRole::Leading => Some(format!(
            "nothing is copied, and this site takes pushes: it has taken over or accepted a hand-over, or `urls` points here. Only \
             `flotilla follow hand-over {name}` and `resume` change that"
        )),
        FollowRole::Joining(_) => Some(format!(
            "nothing is copied yet, and this site still takes pushes: {reason}. See `flotilla follow status`"
        )),
        FollowRole::Stopped(_) | FollowRole::Superseded { .. } => {
            Some(format!("it has stopped: {reason}. See `flotilla follow resume`"))
        }
        FollowRole::Following | FollowRole::HandingOver | FollowRole::Released => None,
    }
}
