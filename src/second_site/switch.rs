//! The changes of role that an operator asks for: take-over, hand-over and resume.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_raft::command::{FollowAction, FollowStart};
use flotilla_raft::second_site::{FollowLag, FollowRecord, FollowRole};
use flotilla_raft::{DocumentKind, DocumentName, WholeState as _};
use flotilla_storage::{Digest, StorageError};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

use super::compare::{Comparison, Difference, DocumentDifferences};
use super::link::SiteLink;
use super::offer::{ChangePage, Offer};
use super::protocol::{PRIMARY_HAS_STOPPED, SiteInfo};
use super::status::{FollowStatus, SiteSwitch};
use super::{Declared, FIRST_ANSWER_WITHIN, SecondSites};
use crate::documents::follow::Follow;
use crate::http::error::{Code, HttpError, blocking_http};
use crate::values::text::first_of;

/// How long a take-over waits for the other site to report the number of its lead.
const NUMBER_WITHIN: Duration = Duration::from_secs(2);

/// How many times a take-over is tried if the worker changes the role at the same time.
const ATTEMPTS_MAX: usize = 5;

/// How long a hand-over waits for the other site to nearly catch up, and again for it to accept the lead.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(25);

/// A hand-over only begins once the oldest change that the replica lacks is younger than this.
const HAND_OVER_LAG_MAX: Duration = Duration::from_secs(3);

/// A hand-over only begins once the replica lacks at most this many bytes.
const HAND_OVER_BYTES_MAX: u64 = 4 << 20;

/// The pause between two checks while waiting for a change.
pub(super) const POLL_EVERY: Duration = Duration::from_millis(100);

/// The maximum number of images that `resume` lists.
const NAMED_MAX: usize = 100_000;

/// The maximum number of documents that a refused hand-over names.
const NAMED_DOCUMENTS_MAX: usize = 3;

/// What this site has, and the one that it is to follow lacks.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct OnlyHere {
    /// Up to 100,000 tags and manifests. Following moves them into the history.
    pub(crate) images: Vec<LocalImage>,
    /// The number of all of them.
    pub(crate) total: u64,
    /// How many results of the scanner only this site has. Following keeps them.
    #[serde(default)]
    pub(crate) scans: u64,
    /// Blocks and accounts. They stay.
    pub(crate) documents: Vec<String>,
    /// Accounts and access rules that differ. Following replaces them.
    #[serde(default)]
    pub(crate) replaced_documents: Vec<String>,
    /// Blocks and accounts that the other site has deleted. Following deletes them here.
    #[serde(default)]
    pub(crate) deleted_documents: Vec<String>,
    /// Accounts and access rules that the other site cannot have as they are here, because its upgrade is not complete.
    #[serde(default)]
    pub(crate) too_new_documents: Vec<String>,
}

/// How to resume.
#[derive(Clone, Copy)]
pub(crate) struct ResumeOptions {
    /// Whether to only list what this site would lose.
    pub(crate) is_dry_run: bool,
    /// Whether to follow even a site that led before this one.
    pub(crate) is_forced: bool,
}

/// A tag or manifest that only this site has.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct LocalImage {
    /// `REPOSITORY:TAG` or `REPOSITORY@DIGEST`.
    pub(crate) name: String,
    #[cfg_attr(test, schema(value_type = String))]
    pub(crate) digest: Digest,
    /// The image that the other site has under this tag; null if it has none.
    #[cfg_attr(test, schema(value_type = Option<String>))]
    pub(crate) at_source: Option<Digest>,
    /// Whether the other site had it first, and has replaced or deleted it since.
    #[serde(default)]
    pub(crate) is_outdated: bool,
    /// The rule that makes this tag immutable here. Following moves it all the same.
    #[serde(default)]
    pub(crate) immutable: Option<String>,
}

/// A `follow` document that has taken effect.
struct ActiveFollow {
    follow: Arc<Follow>,
    record: FollowRecord,
}

impl SecondSites {
    /// The `follow` document with this name, if it exists.
    pub(super) async fn find(&self, name: &DocumentName) -> Result<Option<Declared>, HttpError> {
        let this = self.clone();
        let documents = blocking_http(move || this.declared()).await?;
        Ok(documents.into_iter().find(|declared| declared.name == *name))
    }

    /// Reads a document and its record after a read barrier.
    ///
    /// # Errors
    /// 404 without such a document, 503 if it has not taken effect or there is no quorum.
    async fn current(&self, name: &DocumentName) -> Result<ActiveFollow, HttpError> {
        self.consensus.read_barrier().await?;
        match self.find(name).await? {
            Some(Declared { follow, record: Some(record), .. }) if record.role != FollowRole::Released => {
                Ok(ActiveFollow { follow: follow.content, record })
            }
            Some(_) => Err(HttpError::unavailable(format!("{name} has not taken effect yet"))),
            None if self.consensus.registry().follow(name)?.is_some_and(|record| record.is_from_notice()) => {
                Err(HttpError::conflict(
                    "a replica has taken over, and this site has no `follow` document for it: apply one first, or overrule it with `flotilla follow take-over`",
                ))
            }
            None => Err(HttpError::not_found(Code::Unsupported, format!("there is no document {name}"))),
        }
    }

    /// Proposes an action, and waits for the other nodes to apply it too.
    async fn change_role(&self, record: &FollowRecord, action: FollowAction) -> Result<(), HttpError> {
        let revision = self.act(record, action).await?;
        self.consensus.wait_applied_everywhere(revision).await;
        Ok(())
    }

    /// Waits until all documents have taken the current upstreams into account.
    pub(crate) async fn await_caches(&self) {
        let deadline = Instant::now() + FIRST_ANSWER_WITHIN;
        while Instant::now() < deadline {
            let this = self.clone();
            let all = blocking_http(move || this.declared()).await.unwrap_or_default();
            let is_up_to_date = |declared: &Declared| {
                declared.record.as_ref().is_none_or(|record| record.standing.caches.as_ref() == Some(&declared.caches))
            };
            if all.iter().all(is_up_to_date) {
                return;
            }
            sleep(POLL_EVERY).await;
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

    /// Asks the other site of a document to describe itself.
    ///
    /// # Errors
    /// 409 with the reason if the other site does not answer; 404 without such a document; 503 without a quorum.
    pub(crate) async fn ask_primary(&self, name: &DocumentName) -> Result<SiteInfo, HttpError> {
        let ActiveFollow { follow, record } = self.current(name).await?;
        let mut link = self.link(follow).await?;
        let mut position = None;
        if record.role == FollowRole::Following {
            link.require_primary_of(&record);
            position = record.position;
        }
        let answer = timeout(FIRST_ANSWER_WITHIN, link.site(position)).await;
        let Ok(answer) = answer else { return Err(HttpError::conflict("the other site does not answer")) };
        Ok(answer?)
    }

    /// Makes this site take pushes, whatever the other site does.
    ///
    /// # Errors
    /// 404 without such a document, 409 if another document follows its repositories, 503 without a quorum.
    pub(crate) async fn take_over(&self, name: &DocumentName) -> Result<FollowStatus, HttpError> {
        self.consensus.read_barrier().await?;
        if let Some(notice) = self.consensus.registry().follow(name)?.filter(FollowRecord::is_from_notice) {
            self.change_role(&notice, FollowAction::TakeOver { above: 0 }).await?;
            return Ok(self.status(&self.consensus.registry().follow(name)?.unwrap_or(notice))?);
        }
        let follow = self.current(name).await?.follow;
        let records = self.consensus.registry().follows()?;
        let in_the_way = records
            .iter()
            .find(|other| other.name != *name && other.role.copies() && other.scope.includes(&follow.scope));
        if let Some(other) = in_the_way {
            let FollowRecord { name, .. } = other;
            let message = format!("{name} follows these repositories: run `flotilla follow take-over {}`", name.name());
            return Err(HttpError::conflict(message));
        }

        // The other site may be lost, so the take-over goes ahead without its answer.
        let answer = timeout(NUMBER_WITHIN, async { self.link(follow).await?.site(None).await }).await;
        let above = answer.ok().and_then(Result::ok).map_or(0, |other| other.lead().number);
        self.maintenance.contacts().refresh().await;

        let mut attempts = 1;
        loop {
            let record = self.current(name).await?.record;
            match self.take_over_from(&record, above).await {
                // The worker has changed the role since the record was read.
                Err(_) if attempts < ATTEMPTS_MAX && self.reread(&record).is_err() => attempts += 1,
                result => break result?,
            }
        }
        let record = self.current(name).await?.record;
        Ok(self.status(&record)?)
    }

    /// Makes one attempt to take over, with a lead whose number is higher than `above`.
    async fn take_over_from(&self, record: &FollowRecord, above: u64) -> Result<(), HttpError> {
        // The time of the last answer is only in memory. It is stored first, so the status can still show it.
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
    /// 404 without such a document, 503 without a quorum; 409 if this site does not lead, or if the other site is not
    /// ready or does not accept in time.
    pub(crate) async fn hand_over(&self, name: &DocumentName) -> Result<FollowStatus, HttpError> {
        let ActiveFollow { follow, record } = self.current(name).await?;
        if record.role == FollowRole::Leading {
            let ready = self.await_replica(&self.link(follow).await?).await;
            let action =
                ready.map_err(|error| HttpError::conflict(format!("nothing was changed: {}", error.message())))?;
            self.change_role(&record, action).await?;
        } else if record.role == FollowRole::Joining(None) {
            let reason = self.status(&record)?.error.unwrap_or_else(|| "the comparison has not ended yet".to_owned());
            return Err(HttpError::conflict(format!(
                "nothing was changed, because {name} does not work yet: {reason}"
            )));
        } else if record.role != FollowRole::HandingOver {
            return Err(HttpError::conflict(
                "this site does not lead: run `flotilla follow hand-over` at the one that does",
            ));
        }

        // The worker for the document finishes the hand-over. This only waits for the result.
        let deadline = Instant::now() + HAND_OVER_TIMEOUT;
        while Instant::now() < deadline {
            match self.consensus.registry().follow(name)? {
                Some(record) if record.role == FollowRole::Following => return Ok(self.status(&record)?),
                Some(record) if record.role == FollowRole::HandingOver => sleep(POLL_EVERY).await,
                Some(FollowRecord { role: FollowRole::Stopped(reason), .. }) => {
                    return Err(HttpError::conflict(format!(
                        "the other site takes pushes now, but this one does not follow it: {reason}. Run \
                         `flotilla follow resume --dry-run` here"
                    )));
                }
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

    /// Waits until the other site has nearly caught up, so that pushes will only pause briefly. Returns the action that
    /// pauses them.
    async fn await_replica(&self, link: &SiteLink) -> Result<FollowAction, HttpError> {
        let deadline = Instant::now() + HAND_OVER_TIMEOUT;
        while Instant::now() < deadline {
            let site = link.site(None).await?;
            if !site.follows_you {
                return Err(HttpError::conflict(
                    "the other site does not follow this one: check `urls` here, and see `flotilla follow status` there",
                ));
            }
            if !site.has_same_repositories {
                return Err(HttpError::conflict(
                    "the other site follows this one for other repositories: give the `follow` documents of both sites the \
                     same `repositories`",
                ));
            }
            let Some(reached) = site.reached else {
                return Err(HttpError::conflict(
                    "the other site has stopped, or is still comparing: see `flotilla follow status` there",
                ));
            };
            let here = self.offer(&link.follow);
            check_caches(&here, &site).await?;
            check_level(&here, &site).await?;

            let applied = self.consensus.applied_index();
            let ChangePage { revisions: missing, end } =
                blocking_http(move || here.changes(here.position(reached)?, applied)).await?;
            let has_seen_all = end.revision == applied;
            let is_recent = missing.first().is_none_or(|oldest| {
                self.consensus.now_ms() < oldest.position.changed_ms + HAND_OVER_LAG_MAX.as_millis() as u64
            });
            let bytes: u64 = missing.iter().flat_map(|revision| &revision.entries).map(|entry| entry.bytes).sum();
            if has_seen_all && is_recent && bytes <= HAND_OVER_BYTES_MAX {
                return Ok(FollowAction::HandOver(site.cluster));
            }
            sleep(POLL_EVERY).await;
        }
        Err(HttpError::conflict("the other site is too far behind: see `flotilla follow status` there, and try again"))
    }

    /// Lists what only this site has. Unless it is a dry run, this site then follows the other one.
    ///
    /// # Errors
    /// 404 without such a document, 503 without a quorum; 409 if the other site does not answer, follows this one, or
    /// led before it.
    pub(crate) async fn resume(&self, name: &DocumentName, options: ResumeOptions) -> Result<OnlyHere, HttpError> {
        let ActiveFollow { follow, record } = self.current(name).await?;
        let mut link = self.link(follow).await?;
        let unanswered = |error| {
            HttpError::conflict(format!("nothing was changed, because the other site cannot be asked: {error}"))
        };
        let other = link.site(None).await.map_err(unanswered)?;
        if other.cluster == link.own {
            return Err(HttpError::conflict(format!(
                "the urls of {name} lead to this site itself: correct them first"
            )));
        }
        check_direction(&record, &other, options)?;

        link.primary = Some(other.cluster);
        let found = self.only_here(&link, &other).await?;
        if options.is_dry_run {
            return Ok(found);
        }

        // The worker may have stopped, or given way, in the meantime. A take-over must not be undone.
        let current = self.current(name).await?.record;
        if current.role == FollowRole::Leading && current.lead() != record.lead() {
            return Err(HttpError::conflict("somebody has taken over here in the meantime, so nothing was changed"));
        }
        self.change_role(&current, other.begin(FollowStart::Discarding)).await?;
        Ok(found)
    }

    /// Compares all images and documents, and lists what this site has and the primary lacks. Changes nothing.
    async fn only_here(&self, link: &SiteLink, primary: &SiteInfo) -> Result<OnlyHere, HttpError> {
        let here = self.offer(&link.follow);
        let comparison = Comparison { link, here: &here, primary, checks_history: true };
        let rules = self.consensus.rules();
        let mut found = OnlyHere::default();
        let mut after = None;
        loop {
            let page = comparison.next_page(after.as_ref()).await?;
            found.scans += page.own_scans;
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

        let theirs = link.documents(&[]).await?;
        let documents = DocumentDifferences::of(link, &here, &theirs).await?;
        let names = |names: &[DocumentName]| Vec::from_iter(names.iter().map(ToString::to_string));
        found.documents = names(&documents.kept);
        found.replaced_documents =
            [names(&documents.replaced), names(&documents.outdated), names(&documents.deleted_here)].concat();
        found.deleted_documents = names(&documents.deleted);
        let level = primary.terms.level;
        found.too_new_documents = names(&blocking_http(move || here.too_new_for(level)).await?);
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

/// Refuses a hand-over to an older site that lacks some documents, or parts of them. Following it would remove those parts
/// here as well.
async fn check_level(here: &Offer, other: &SiteInfo) -> Result<(), HttpError> {
    let copied = Offer { has_accounts: here.has_accounts || other.terms.copies_your_accounts, ..here.clone() };
    let level = other.terms.level;
    let too_new = blocking_http(move || copied.too_new_for(level)).await?;
    if too_new.is_empty() {
        return Ok(());
    }
    Err(HttpError::conflict(format!(
        "the other site is too old for {}: upgrade it, and run \
         `flotilla cluster upgrade` there",
        first_of(&too_new, NAMED_DOCUMENTS_MAX)
    )))
}

/// Refuses to follow a site that depends on this one, or that this one has replaced.
fn check_direction(record: &FollowRecord, other: &SiteInfo, options: ResumeOptions) -> Result<(), HttpError> {
    let has_led_later = record.role == FollowRole::Leading && record.lead().is_after(&other.lead());
    let later_switch = if has_led_later { SiteSwitch::of(&record.lead(), true) } else { None };

    if other.follows_you && !other.has_same_repositories {
        return Err(HttpError::conflict(
            "the other site follows this one for some of these repositories: narrow `repositories` to those that it leads",
        ));
    }
    if other.follows_you
        && let Some(switch) = &later_switch
    {
        return Err(HttpError::conflict(format!(
            "{switch}, and the other site follows this one or is about to. Once it does, `flotilla follow hand-over` swaps their \
             roles. That loses nothing. To give up what was pushed here instead, run `flotilla follow take-over` there first"
        )));
    }
    if other.follows_you {
        return Err(HttpError::conflict(
            "the other site follows this one: `flotilla follow hand-over` swaps their roles. If neither leads, run \
             `flotilla follow take-over` at one of them",
        ));
    }
    if other.terms.has_stopped(&record.scope) {
        return Err(HttpError::conflict(PRIMARY_HAS_STOPPED));
    }
    if !options.is_forced
        && let Some(switch) = &later_switch
    {
        return Err(HttpError::conflict(format!(
            "{switch}, so it is the other site that has to resume. --force gives up what was pushed here since; with \
             --dry-run, it only lists that, and says how to keep it"
        )));
    }
    Ok(())
}
