//! What must hold once the faults have ended: the sites become equal, if need be after the step that their status names.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::pair::Pair;
use super::rules::{ONE_LEADER_WITHIN, SiteRule};
use super::step::SiteName;
use crate::wait::{until_ok, with_retries};

/// A follower pauses for up to four seconds after a failure, and repair looks for lost blobs every few seconds.
const CAUGHT_UP_WITHIN: Duration = Duration::from_secs(45);

/// What an operator has already done. Nothing may be needed twice.
#[derive(Default)]
struct Remedies {
    has_taken_over: bool,
    has_resumed: bool,
}

impl Pair {
    pub(super) async fn settle(&mut self) -> Result<()> {
        self.mend();
        for site in self.sites.iter_mut().filter(|site| site.is_full) {
            site.is_full = false;
            site.restart(|_| Ok(())).await?;
        }
        self.check().await?;
        let mut remedies = Remedies::default();
        let settled = with_retries(CAUGHT_UP_WITHIN, "the sites are equal", async || self.help(&mut remedies).await);
        settled.await.context(SiteRule::CaughtUp)?;

        let ended = BTreeSet::from_iter(self.sites.iter().flat_map(|site| site.ended.iter().cloned()));
        for site in &mut self.sites {
            site.has_other_history = false;
            site.ended.clone_from(&ended);
        }
        let refused = until_ok(ONE_LEADER_WITHIN, "both sites know what has ended", async || {
            self.check_tokens(SiteName::A).await?;
            self.check_tokens(SiteName::B).await
        });
        refused.await.context(SiteRule::Ended)
    }

    /// Does what the status of a site asks for. Fails until the sites are equal.
    async fn help(&mut self, remedies: &mut Remedies) -> Result<()> {
        let roles = [self[SiteName::A].role().await?, self[SiteName::B].role().await?];
        let needs_person = |name: &SiteName| {
            let role = &roles[*name as usize];
            let names_take_over = role.error.as_ref().is_some_and(|error| error.contains("follow take-over"));
            role.state == "stopped" || (role.state == "handing-over" && names_take_over)
        };
        let stopped = SiteName::ALL.iter().copied().find(needs_person);
        let leader = SiteName::ALL.iter().copied().find(|name| roles[*name as usize].takes_pushes);
        match (leader, stopped) {
            (None, Some(stopped)) if !remedies.has_taken_over => {
                remedies.has_taken_over = true;
                self.take_over(stopped).await?;
            }
            (Some(leader), Some(stopped)) if leader != stopped && !remedies.has_resumed => {
                let (is_done, said) = self.resume(stopped).await?;
                ensure!(is_done, "{said}");
                remedies.has_resumed = true;
            }
            _ => {}
        }
        let leader = leader.with_context(|| format!("neither leads: {roles:?}"))?;
        let error = roles[leader.other() as usize].error.as_deref().unwrap_or_default();
        // If no site has its layer, the error names the image, and deleting that helps.
        for image in self.damaged.clone() {
            if error.contains(&image) || error.contains(&self.layers[&image]) {
                self.delete(leader, &image).await?;
            }
        }
        self.compare(leader).await?;
        self.compare_documents(leader).await?;
        self.compare_damaged(leader).await
    }

    /// Waits until the follower has all that the source has now.
    pub(super) async fn await_follower(&self, leader: SiteName) -> Result<()> {
        let caught_up = until_ok(CAUGHT_UP_WITHIN, "the follower catches up", async || self.compare(leader).await);
        caught_up.await.context(SiteRule::CaughtUp)
    }

    async fn compare(&self, leader: SiteName) -> Result<()> {
        let follower = &self[leader.other()];
        // Unlike its last reported revision, this needs an answer from the source as it is now.
        let reply = follower.client.get("/api/v1/follows?ask=other").await?;
        let role = follower.role().await?;
        let wanted = reply.json()["source_revision"].as_u64().with_context(|| format!("{role:?}: {}", reply.text()))?;
        ensure!(role.revision >= Some(wanted) && role.error.is_none(), "{role:?} is not at revision {wanted}");
        let (expected, _) = self[leader].tags_at(None).await?;
        let (tags, _) = follower.tags_at(None).await?;
        ensure!(tags == expected, "{role:?} has {tags:?} instead of {expected:?}");
        self.verify(follower, &tags, false).await
    }

    async fn compare_documents(&self, leader: SiteName) -> Result<()> {
        let primary = &self[leader];
        let replica = &self[leader.other()];
        for name in ["access/default", "retention/ops"] {
            let wanted = primary.document(name).await?;
            let found = replica.document(name).await?;
            ensure!(found == wanted, "the replica has another {name}: {found:?} instead of {wanted:?}");
        }
        let wanted = primary.retired_keys(&self.scanner_keys).await?;
        let found = replica.retired_keys(&self.scanner_keys).await?;
        ensure!(found == wanted, "the sites have retired different scanner keys: {found:?} and {wanted:?}");
        Ok(())
    }

    /// The follower gets back each lost layer that the source has.
    async fn compare_damaged(&mut self, leader: SiteName) -> Result<()> {
        let (mut tags, _) = self[leader].tags_at(None).await?;
        tags.retain(|_, image| self.damaged.contains(image));
        if self.verify(&self[leader], &tags, true).await.is_ok() {
            self.verify(&self[leader.other()], &tags, true).await?;
        }
        // Old disks may still lack these layers, so they would keep the later steps from demanding anything.
        for image in self.damaged.difference(&self.deleted).cloned().collect::<Vec<_>>() {
            self.delete(leader, &image).await?;
            self.deleted.insert(image);
        }
        self.compare(leader).await
    }
}
