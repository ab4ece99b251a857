//! What must hold after each step. The rules say what the manual promises, and no more.

use std::fmt;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};

use super::pair::Pair;
use super::site::{PairedSite, REPOSITORY, Releases};
use super::step::SiteName;
use crate::client::Pushed;
use crate::wait::until_ok;

/// For how long sites that can ask each other may both take pushes.
pub(super) const ONE_LEADER_WITHIN: Duration = Duration::from_secs(15);

/// The context of the error when a rule is broken. Shrinking keeps to sequences that break the same one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SiteRule {
    Promise,
    Kept,
    Ended,
    OneLeader,
    TakenOver,
    HandedOver,
    Withdrawn,
    Spared,
    CaughtUp,
    Restored,
    HalfRestored,
    Untouched,
}

impl fmt::Display for SiteRule {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Promise => "a follower must have what the source had at the revision that it reports",
            Self::Kept => "an image that nobody has deleted must only be lost with a person's consent",
            Self::Ended => "a token that has ended must not work again",
            Self::OneLeader => "sites that can ask each other must not both take pushes",
            Self::TakenOver => "the site that has just taken over must lead",
            Self::HandedOver => "a hand-over must lose nothing",
            Self::Withdrawn => "what the source has deleted must not be served",
            Self::Spared => "retention must spare what runs at a follower",
            Self::CaughtUp => "without faults, a follower must catch up or name a step that helps",
            Self::Restored => "a restore must equal a quiet one, followed by Git and the acknowledged changes",
            Self::HalfRestored => "a half-restored site must not pass for a whole one",
            Self::Untouched => "a restore must change nothing at the site that leads",
        })
    }
}

impl SiteRule {
    pub(super) fn demand(self, holds: bool, details: impl FnOnce() -> String) -> Result<()> {
        if holds { Ok(()) } else { Err(anyhow!(details()).context(self)) }
    }
}

impl Pair {
    pub(super) async fn check(&mut self) -> Result<()> {
        self.check_leaders().await.context(SiteRule::OneLeader)?;
        for &name in SiteName::ALL {
            self.check_promise(name).await.context(SiteRule::Promise)?;
            self.check_images(name).await.context(SiteRule::Kept)?;
            self.check_tokens(name).await.context(SiteRule::Ended)?;
        }
        Ok(())
    }

    async fn check_leaders(&self) -> Result<()> {
        let [a, b] = &self.sites;
        until_ok(ONE_LEADER_WITHIN, "one site gives way", async || {
            let both_lead = self.is_linked() && a.takes_pushes().await? && b.takes_pushes().await?;
            ensure!(!both_lead, "{:?} and {:?}", a.role().await?, b.role().await?);
            Ok(())
        })
        .await
    }

    async fn check_promise(&self, name: SiteName) -> Result<()> {
        let site = &self[name];
        let role = site.role().await?;
        let Some(revision) = role.revision else { return Ok(()) };
        let (tags, _) = site.tags_at(None).await?;
        let whole = self.verify(site, &tags, false).await;
        if site.role().await? != role {
            return Ok(());
        }
        whole?;
        // Erasing also removes the history in which the source would look.
        let is_known = tags.values().all(|image| !self.deleted.contains(image));
        if is_known && !site.has_other_history {
            let (expected, _) = self[name.other()].tags_at(Some(revision)).await?;
            ensure!(tags == expected, "{name} has {tags:?} instead of {expected:?} at revision {revision}");
        }
        Ok(())
    }

    /// Pulls these tags.
    pub(super) async fn verify(&self, site: &PairedSite, tags: &Releases, with_damaged: bool) -> Result<()> {
        for (tag, digest) in tags.iter().filter(|(_, digest)| with_damaged || !self.damaged.contains(*digest)) {
            let pushed = Pushed { repository: REPOSITORY.to_owned(), tag: tag.clone(), digest: digest.clone() };
            site.client.verify(&pushed).await?;
        }
        Ok(())
    }

    async fn check_images(&mut self, name: SiteName) -> Result<()> {
        for image in self[name].images.difference(&self.deleted) {
            ensure!(self[name].has_image(image).await?, "{name} has lost {image}");
        }
        // Until a comparison has ended, it may still delete what a person has given up.
        if self[name].role().await?.revision.is_some() {
            let (tags, _) = self[name].tags_at(None).await?;
            self[name].images.extend(tags.into_values());
        }
        Ok(())
    }

    pub(super) async fn check_tokens(&self, name: SiteName) -> Result<()> {
        for token in self.accepted_at(name).await? {
            let number = self.tokens.iter().position(|one| *one == token).unwrap_or_default();
            ensure!(!self[name].ended.contains(&token), "{name} accepts token {number}");
        }
        Ok(())
    }

    /// The tokens of the robot `ci` that work at a site.
    pub(super) async fn accepted_at(&self, name: SiteName) -> Result<Vec<String>> {
        let mut accepted = Vec::new();
        for token in &self.tokens {
            if self[name].accepts(token).await? {
                accepted.push(token.clone());
            }
        }
        Ok(accepted)
    }
}
