//! The work for a document that does not follow: it asks the other site who leads, and takes its blocks and ended secrets.

use std::time::Duration;

use flotilla_raft::command::{FollowAction, FollowStart};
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

/// The pause between two questions, and the same during a hand-over.
const ASK_EVERY: Duration = Duration::from_secs(2);
const ASK_EVERY_HANDING_OVER: Duration = Duration::from_millis(200);

/// The error of a site that leads beside another one.
pub(super) const BOTH_LEAD: &str = "the other site does not follow this one, so both may take pushes";

/// The error of a hand-over that can never end. It does not go to the new site, because the former one may have accepted it.
const SUCCESSOR_REPLACED: &str = "the site that was to take over has been restored or replaced, so the hand-over cannot end: run \
                                  `flotilla follow take-over` at the site that is to lead";

/// One `follow` document in any role but that of a follower, on the leader.
pub(super) struct SiteWatch {
    site: SecondSites,
    /// Its state when this began.
    record: FollowRecord,
    link: SiteLink,
    here: Offer,
    /// The last answer of the other site; `None` if the last question has failed.
    answers: watch::Sender<Option<SiteInfo>>,
}

impl SiteWatch {
    pub(super) fn new(site: SecondSites, record: FollowRecord, link: SiteLink) -> Self {
        let here = site.offer(&link.follow);
        Self { site, record, link, here, answers: watch::Sender::new(None) }
    }

    /// Works until the role changes.
    pub(super) async fn run(self) -> Result<(), FollowError> {
        let action = tokio::select! {
            action = self.keep_asking() => action?,
            action = self.join() => action?,
            never = self.keep_taking_restrictions() => match never {},
            error = self.site.keep_sweeping(&self.record) => return Err(error),
            never = self.site.keep_reporting(&self.link), if self.serves_copies() => match never {},
        };
        self.site.act(&self.record, action).await.map(drop)
    }

    /// Whether the other site has to count this one among its followers.
    fn serves_copies(&self) -> bool {
        matches!(self.record.role, FollowRole::Stopped(_) | FollowRole::Superseded { .. })
    }

    /// Returns the action that an answer calls for.
    async fn keep_asking(&self) -> Result<FollowAction, FollowError> {
        loop {
            if self.serves_copies() {
                self.link.tell_status(&self.site.status(&self.record)?);
            }
            let answer = self.link.site(None).await;
            if let Ok(other) = &answer {
                if let Some(action) = self.action(other)? {
                    return Ok(action);
                }
                self.site.learn(&self.record, other.terms.as_ref()).await?;
            }
            self.show(&answer).await?;
            self.answers.send_replace(answer.ok());
            sleep(if self.record.role == FollowRole::HandingOver { ASK_EVERY_HANDING_OVER } else { ASK_EVERY }).await;
        }
    }

    fn action(&self, other: &SiteInfo) -> Result<Option<FollowAction>, FollowError> {
        let records = self.here.registry.follows()?;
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
                let may_differ = other.terms.is_some() && self.here.accounts_revision()? > self.record.since;
                Some(other.begin(if may_differ { FollowStart::Comparing } else { FollowStart::At(position) }))
            }
        })
    }

    /// Stores what operators have to know about an answer.
    async fn show(&self, answer: &Result<SiteInfo, FollowError>) -> Result<(), FollowError> {
        let (error, is_denied) = match (&self.record.role, answer) {
            (FollowRole::Leading, Ok(other)) if other.takes_pushes(self.link.own) => {
                (Some(BOTH_LEAD.to_owned()), false)
            }
            (FollowRole::Joining(None), Ok(other)) => {
                let obstacle = obstacle_to_joining(other).map(str::to_owned);
                let waits_for_person = obstacle.is_some();
                (obstacle, waits_for_person)
            }
            (FollowRole::Joining(None), Err(error)) => (Some(error.shown()), matches!(error, FollowError::Denied(_))),
            (FollowRole::Leading, Err(error @ FollowError::Denied(_))) => (Some(error.shown()), false),
            (FollowRole::HandingOver, Ok(other)) if self.record.source != Some(other.cluster) => {
                (Some(SUCCESSOR_REPLACED.to_owned()), false)
            }
            (FollowRole::Leading, _) | (FollowRole::HandingOver, Ok(_)) => (None, false),
            _ => return Ok(()),
        };
        let stored = self.here.registry.follow_lag(&self.record.name)?;
        let lag = FollowLag { error, is_denied, ..stored.clone() };
        if lag != stored {
            self.site.act(&self.record, FollowAction::Note { lag, coming: None }).await?;
        }
        Ok(())
    }

    /// Compares the sites while this one still takes pushes. In other roles, it never returns.
    async fn join(&self) -> Result<FollowAction, FollowError> {
        if self.record.role != FollowRole::Joining(None) {
            return std::future::pending().await;
        }
        let mut answers = self.answers.subscribe();
        loop {
            // The sender lives as long as this task.
            let _ = answers.changed().await;
            let Some(other) = answers.borrow_and_update().clone() else { continue };
            if obstacle_to_joining(&other).is_some() {
                continue;
            }
            match first_loss(&self.link, &self.here, &other).await {
                Ok(Some(question)) => return Ok(FollowAction::Stop(question)),
                // The comparison may have taken long.
                Ok(None) => match self.link.site(None).await {
                    Ok(now) if !now.follows_you && obstacle_to_joining(&now).is_none() => {
                        return Ok(now.begin(FollowStart::Comparing));
                    }
                    _ => {}
                },
                Err(error) => tracing::warn!(follow = self.link.follow.name, %error, "cannot compare the sites yet"),
            }
        }
    }

    async fn keep_taking_restrictions(&self) -> std::convert::Infallible {
        let mut answers = self.answers.subscribe();
        let mut copier = DocumentCopier::default();
        loop {
            let _ = answers.changed().await;
            let other = answers.borrow_and_update().clone().filter(|other| other.cluster != self.link.own);
            let Some(terms) = other.and_then(|other| other.terms) else { continue };
            let taken = copier.take(&self.site, &self.record, &self.link, terms.documents, Selection::Restrictions);
            if let Err(error) = taken.await {
                let follow = &self.link.follow.name;
                tracing::warn!(follow, %error, "cannot take the blocks and ended secrets of the other site yet");
            }
        }
    }
}

/// Why a site that takes pushes must not begin to follow this one by itself.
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
