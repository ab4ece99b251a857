//! The work for a document while this site does not follow: it asks the other site who leads, and copies that site's
//! blocks and revoked secrets.

use std::time::Duration;

use flotilla_raft::command::{FollowAction, FollowStart};
use flotilla_raft::level;
use flotilla_raft::second_site::{FollowLag, FollowRecord, FollowRole, Lead};
use tokio::sync::watch;
use tokio::time::sleep;

use super::SecondSites;
use super::compare::first_loss;
use super::documents::{DocumentCopier, Selection};
use super::error::FollowError;
use super::link::SiteLink;
use super::offer::Offer;
use super::protocol::{ClaimedRole, SiteInfo};
use super::roles::{OwnRoles, RoleChange};

/// The pause between two requests to the other site.
const ASK_EVERY: Duration = Duration::from_secs(2);

/// The pause between two requests during a hand-over, while pushes are paused.
const ASK_EVERY_HANDING_OVER: Duration = Duration::from_millis(200);

/// After how many answers a take-over is announced to a site with `follow` documents. It usually notices that by itself.
const ANSWERS_BEFORE_NOTICE: u64 = 3;

/// The error of a leading site when the other site takes pushes too.
pub(super) const BOTH_LEAD: &str = "the other site does not follow this one, so both may take pushes";

/// The error of a document that leads to its own site. Correcting the document does not change its role.
pub(super) const FOLLOWS_ITSELF: &str = "`urls` leads to this cluster itself. Delete this document, and apply it with an \
                                         address that always leads to the other site";

/// The error of a hand-over that can never end, because another cluster answers at the successor's address. The
/// hand-over does not pass to that cluster, because the original successor may have accepted it.
const SUCCESSOR_REPLACED: &str = "the site that was to take over has been restored or replaced, so the hand-over cannot end: run \
                                  `flotilla follow take-over` at the site that is to lead";

/// The work for one `follow` document in any role other than following. It runs on the Raft leader.
pub(super) struct RoleCheck {
    site: SecondSites,
    /// The record as it was when this work began. It is not updated.
    record: FollowRecord,
    link: SiteLink,
    here: Offer,
    /// The last answer of the other site; `None` if the last request has failed.
    answers: watch::Sender<Option<SiteInfo>>,
}

impl RoleCheck {
    pub(super) fn new(site: SecondSites, record: FollowRecord, link: SiteLink) -> Self {
        let here = site.offer(&link.follow);
        Self { site, record, link, here, answers: watch::Sender::new(None) }
    }

    /// Runs all tasks until one of them calls for a new role, and proposes that role.
    pub(super) async fn run(self) -> Result<(), FollowError> {
        let action = tokio::select! {
            action = self.keep_asking() => action?,
            action = self.join() => action?,
            never = self.keep_copying_restrictions() => match never {},
            error = self.site.keep_sweeping(&self.record) => return Err(error),
            never = self.site.keep_reporting(&self.link), if self.serves_copies() => match never {},
        };
        self.site.act(&self.record, action).await.map(drop)
    }

    /// Whether the other site has to count this one among its replicas.
    fn serves_copies(&self) -> bool {
        matches!(self.record.role, FollowRole::Stopped(_) | FollowRole::Superseded { .. })
    }

    /// Polls the other site until an answer calls for a new role, and returns the action for that role.
    async fn keep_asking(&self) -> Result<FollowAction, FollowError> {
        let mut unnoticed = 0;
        loop {
            if self.serves_copies() {
                self.link.set_status(&self.site.status(&self.record)?);
            }
            let described = self.link.site_at_any_level(None).await;
            // The take-over of a site that is too old still counts, or both would take pushes.
            if let Ok(other) = &described
                && other.terms.level < level::FLOOR
                && let Some(action @ FollowAction::Yield { .. }) = self.action_for(other)?
            {
                return Ok(action);
            }
            let answer = described.and_then(|other| self.link.accept(other));
            if let Ok(other) = &answer {
                if let Some(action) = self.action_for(other)? {
                    return Ok(action);
                }
                self.site.learn(&self.record, &other.terms).await?;
                // A repeated take-over begins a new lead without restarting this work.
                let record = self.site.reread(&self.record)?;
                unnoticed = if self.is_take_over_unnoticed(&record, other)? { unnoticed + 1 } else { 0 };
                // A site without any claim would accept it now, for example because it was restored since.
                let is_due = unnoticed == ANSWERS_BEFORE_NOTICE || (unnoticed > 0 && other.claims().is_empty());
                if is_due && let Err(error) = self.link.announce_take_over(record.standing.lead.number).await {
                    tracing::info!(follow = self.link.follow.name, %error, "the former primary has not given way");
                    if matches!(error, FollowError::Temporary(_)) {
                        // The notice may not have arrived.
                        unnoticed = 0;
                    }
                }
            }
            self.store_error(&answer).await?;
            self.answers.send_replace(answer.ok());

            let pause = if self.record.role == FollowRole::HandingOver { ASK_EVERY_HANDING_OVER } else { ASK_EVERY };
            sleep(pause).await;
        }
    }

    /// Whether both sites take pushes for some repositories after a take-over here.
    fn is_take_over_unnoticed(&self, record: &FollowRecord, other: &SiteInfo) -> Result<bool, FollowError> {
        let mut led = record.scope.clone();
        match &record.role {
            FollowRole::Leading => {}
            FollowRole::Superseded { scope, .. } => led.0.retain(|pattern| !scope.covers(pattern)),
            _ => return Ok(false),
        }
        Ok(record.primary.is_some()
            && other.terms.level >= level::TAKE_OVER_NOTICES
            && other.takes_pushes(self.link.own, &led)
            && self.here.registry.is_announced(record)?)
    }

    /// The action that an answer of the other site calls for, if any.
    fn action_for(&self, other: &SiteInfo) -> Result<Option<FollowAction>, FollowError> {
        let records = self.here.registry.follows()?;
        if self.record.role == FollowRole::Leading && other.takes_over_from_unused() && self.here.leads_unused()? {
            return Ok(Some(other.begin(FollowStart::Comparing)));
        }
        // That site gives way to this one, by the rule above.
        if self.record.role == FollowRole::Leading && other.leads_unused && self.here.is_restored()? {
            return Ok(None);
        }
        let change = OwnRoles { cluster: self.link.own, records: &records }.change(&self.record, other);
        Ok(match change {
            None => None,
            Some(RoleChange::KeepLeading) => Some(FollowAction::KeepLeading),
            Some(RoleChange::Yield(scope, to)) => {
                let Lead { number, by, .. } = &to;
                tracing::error!(follow = self.link.follow.name, number, by, "another site has led later: pushes stop");
                Some(FollowAction::Yield { scope, to })
            }
            Some(RoleChange::Succeeded(position)) => {
                // The successor may lack an account that was changed here in the meantime.
                let may_differ = self.here.accounts_revision()? > self.record.since;
                let start = if may_differ { FollowStart::Comparing } else { FollowStart::At(position) };
                Some(other.begin(start))
            }
        })
    }

    /// Stores or clears the error that operators see, according to the last answer of the other site.
    async fn store_error(&self, answer: &Result<SiteInfo, FollowError>) -> Result<(), FollowError> {
        let error = match (&self.record.role, answer) {
            (FollowRole::Leading, Ok(other)) if self.both_take_pushes(other) => Some(BOTH_LEAD.to_owned()),
            (FollowRole::Leading, Ok(other)) if other.cluster == self.link.own && self.is_only_document()? => {
                Some(FOLLOWS_ITSELF.to_owned())
            }
            (FollowRole::Leading, Err(error @ FollowError::Denied(_))) => Some(error.shown()),
            (FollowRole::Leading, _) => None,
            (FollowRole::Joining(None), Ok(other)) => obstacle_to_joining(other).map(str::to_owned),
            (FollowRole::Joining(None), Err(error)) => Some(error.shown()),
            (FollowRole::HandingOver, Ok(other)) if self.record.primary != Some(other.cluster) => {
                Some(SUCCESSOR_REPLACED.to_owned())
            }
            (FollowRole::HandingOver, Ok(_)) => None,
            _ => return Ok(()),
        };
        let needs_person = match answer {
            Ok(_) => error.is_some(),
            Err(error) => matches!(error, FollowError::Denied(_)),
        };
        let is_denied = needs_person && self.record.role == FollowRole::Joining(None);

        let stored = self.here.registry.follow_lag(&self.record.name)?;
        let lag = FollowLag { error, is_denied, ..stored.clone() };
        if lag != stored {
            self.site.act(&self.record, FollowAction::Note { lag, coming: None }).await?;
        }
        Ok(())
    }

    /// Whether the other site takes pushes for repositories that this one leads. A former primary whose document has fewer
    /// repositories only gives way for those.
    fn both_take_pushes(&self, other: &SiteInfo) -> bool {
        let FollowRecord { scope, primary, .. } = &self.record;
        if primary.is_some() && other.follows_you {
            !other.refuses_pushes(scope)
        } else {
            other.takes_pushes(self.link.own, scope)
        }
    }

    /// Whether no other document is for the same repositories. Sites that share their documents each have one for
    /// themselves, too.
    fn is_only_document(&self) -> Result<bool, FollowError> {
        let records = self.here.registry.follows()?;
        Ok(!records.iter().any(|other| other.name != self.record.name && other.scope.overlaps(&self.record.scope)))
    }

    /// Compares the sites while this one still takes pushes. Returns the action that begins to follow, or that asks a
    /// person. Unless the site is joining, this never returns.
    async fn join(&self) -> Result<FollowAction, FollowError> {
        if self.record.role != FollowRole::Joining(None) {
            return std::future::pending().await;
        }
        let mut answers = self.answers.subscribe();
        loop {
            // The sender lives as long as this task.
            let _ = answers.changed().await;
            let Some(other) = answers.borrow_and_update().clone() else { continue };
            if obstacle_to_joining(&other).is_some() || self.here.registry.restore()?.is_running() {
                continue;
            }
            match first_loss(&self.link, &self.here, &other).await {
                Ok(Some(question)) => return Ok(FollowAction::Stop(question)),
                Ok(None) => {
                    // The comparison may have taken a long time, so the other site is asked again.
                    if let Ok(now) = self.link.site(None).await
                        && !now.follows_you
                        && obstacle_to_joining(&now).is_none()
                    {
                        return Ok(now.begin(FollowStart::Comparing));
                    }
                }
                Err(error) => tracing::warn!(follow = self.link.follow.name, %error, "cannot compare the sites yet"),
            }
        }
    }

    /// Copies the new blocks and revoked secrets of the other site after each of its answers.
    async fn keep_copying_restrictions(&self) -> std::convert::Infallible {
        let mut answers = self.answers.subscribe();
        let mut copier = DocumentCopier::default();
        loop {
            let _ = answers.changed().await;
            let other = answers.borrow_and_update().clone().filter(|other| other.cluster != self.link.own);
            let Some(SiteInfo { terms, .. }) = other else { continue };
            let copied = copier.copy(&self.site, &self.record, &self.link, terms.documents, Selection::Restrictions);
            if let Err(error) = copied.await {
                let follow = &self.link.follow.name;
                tracing::warn!(follow, %error, "cannot take the blocks and revoked secrets of the other site yet");
            }
        }
    }
}

/// Why this site, which still takes pushes, must not begin to follow `other` without a person; `None` if it may.
fn obstacle_to_joining(other: &SiteInfo) -> Option<&'static str> {
    other.claims().iter().find_map(|claim| match claim.role {
        ClaimedRole::Leads | ClaimedRole::Follows => None,
        ClaimedRole::Joins => Some(
            "the other site has not begun to follow or to lead either: run `flotilla follow resume` at the one that is to follow",
        ),
        ClaimedRole::HandsOver | ClaimedRole::Superseded | ClaimedRole::Stopped => {
            Some("the other site takes no pushes, and has stopped: see `flotilla follow status` there")
        }
    })
}
