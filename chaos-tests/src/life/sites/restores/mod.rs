//! A site is lost and restored, while Git, CI, owners and operators go on (invariant I53).
//!
//! With one site, the result must equal that of another one which restores quietly, and then gets the acknowledged changes. With two,
//! the second site takes over, and must not notice the restore.

mod company;

use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;

use super::restore_step::RestoreStep;
use super::rules::SiteRule;
use super::site::{PairedSite, REPOSITORY, TIMEOUT};
use super::step::SiteName;
use crate::image::{Image, sha256};
use crate::life::Failure;
use crate::slow_import::SlowImport;
use crate::wait::{until_ok, with_retries};
use company::{Company, Observation, SLOW, SiteChange};

/// How far the disaster has got.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Working,
    Saved,
    Wiped,
    Restoring,
    Restored,
}

struct Disaster {
    company: Company,
    site: PairedSite,
    second: Option<PairedSite>,
    stage: Stage,
    import: Option<SlowImport>,
    slow_layer: String,
    pushes: usize,
    /// Whether the backup has the documents of the team.
    has_saved_team: bool,
    /// What the site has acknowledged since the wipe.
    acknowledged: Vec<SiteChange>,
    /// What the second site had after the last change that was made there.
    at_second: Option<Observation>,
}

/// Runs a sequence on new sites.
pub(super) async fn run(steps: &[RestoreStep], keeps_logs: bool) -> Result<(), Failure> {
    let mut disaster = Disaster::start().await.map_err(|error| Failure { steps: 0, error })?;
    for (done, step) in (1..).zip(steps) {
        let mut result = disaster.perform(*step).await.with_context(|| format!("after `{step}`"));
        if keeps_logs && result.is_err() {
            result =
                disaster.second.iter().chain([&disaster.site]).fold(result, |result, site| site.cluster.judged(result));
        }
        result.map_err(|error| Failure { steps: done, error })?;
    }
    Ok(())
}

fn follow(other: &PairedSite) -> String {
    let document = json!({
        "kind": "follow", "name": "other", "urls": [other.entrance.url], "credentials_file": "other", "accounts": true,
        "repositories": ["team/**"],
    });
    document.to_string()
}

impl Disaster {
    async fn start() -> Result<Self> {
        let company = Company::new()?;
        let site = company.empty_site(SiteName::A).await?;
        let image = Image::random(&mut rand::rng(), &[1000]);
        let slow_layer = sha256(&image.blobs[1]);
        let mut disaster = Self {
            company,
            site,
            second: None,
            stage: Stage::Working,
            import: None,
            slow_layer,
            pushes: 0,
            has_saved_team: false,
            acknowledged: Vec::new(),
            at_second: None,
        };
        disaster.change(disaster.company.git()).await?;
        disaster.change(SiteChange::Push { repository: SLOW, tag: "v1".to_owned(), image }).await?;
        disaster.push(REPOSITORY, None).await?;
        Ok(disaster)
    }

    fn archive(&self) -> PathBuf {
        self.company.folder.path().join("archive")
    }

    async fn perform(&mut self, step: RestoreStep) -> Result<()> {
        let is_lost = matches!(self.stage, Stage::Wiped | Stage::Restoring);
        // The second site has no pipeline, so it would rightly learn of the end of a token from the restored one.
        let may_edit_git = self.at_second.is_none();
        match step {
            RestoreStep::SecondSite if self.stage == Stage::Working && self.second.is_none() => {
                self.add_second().await?
            }
            RestoreStep::Backup if self.stage <= Stage::Saved => {
                self.await_second().await?;
                self.site.run(&format!("export --everything {}", self.archive().display())).await?;
                self.has_saved_team = self.site.document("retention/team").await?.is_some();
                self.stage = Stage::Saved;
            }
            RestoreStep::Wipe if self.stage == Stage::Saved => self.wipe().await?,
            RestoreStep::Begin if is_lost => self.begin().await?,
            RestoreStep::Interrupt => self.import = None,
            RestoreStep::Finish if is_lost => self.finish().await?,
            RestoreStep::Restart => self.site.restart(|_| Ok(())).await?,
            RestoreStep::Git => self.change(self.company.git()).await?,
            RestoreStep::GitRotate if may_edit_git => {
                self.company.rotate_in_git();
                self.change(self.company.git()).await?;
            }
            RestoreStep::GitToggle if may_edit_git => {
                self.company.toggle_in_git();
                self.change(self.company.git()).await?;
            }
            RestoreStep::Revoke => self.change(SiteChange::Revoke).await?,
            RestoreStep::Push => self.push(REPOSITORY, None).await?,
            RestoreStep::PushLive => self.push(REPOSITORY, Some("live")).await?,
            RestoreStep::PushSlow => self.push(SLOW, None).await?,
            RestoreStep::Untag => self.change(SiteChange::Untag).await?,
            RestoreStep::Block => self.change(SiteChange::Block("alarm")).await?,
            RestoreStep::Unblock => self.change(SiteChange::Unblock).await?,
            RestoreStep::Grant => self.change(SiteChange::Grant(rand::random_range(100..10_000))).await?,
            RestoreStep::RotateKey => self.rotate_scanner_key().await?,
            RestoreStep::Withdraw => self.change(SiteChange::Withdraw).await?,
            _ => {}
        }
        if self.stage == Stage::Restoring {
            self.check_half_restored().await.context(SiteRule::HalfRestored)?;
        }
        self.check_second().await
    }

    async fn push(&mut self, repository: &'static str, tag: Option<&str>) -> Result<()> {
        self.pushes += 1;
        let tag = tag.map_or(format!("build-{}", self.pushes), str::to_owned);
        self.change(SiteChange::Push { repository, tag, image: Image::random(&mut rand::rng(), &[1000]) }).await
    }

    async fn rotate_scanner_key(&mut self) -> Result<()> {
        let site = match &self.second {
            Some(second) if self.at_second.is_some() => second,
            _ if self.stage < Stage::Wiped => &self.site,
            _ => return Ok(()),
        };
        let document = site.rotate_scanner_key(self.company.folder.path()).await?;
        self.company.scanner_keys.push(document);
        if self.at_second.is_some() {
            self.at_second = self.observe_second().await?;
        }
        Ok(())
    }

    async fn change(&mut self, change: SiteChange) -> Result<()> {
        let is_local = matches!(change, SiteChange::Git(_) | SiteChange::Push { repository: SLOW, .. });
        if let Some(second) = &self.second
            && self.at_second.is_some()
            && !is_local
        {
            self.company.attempt(second, &change).await?;
            self.at_second = self.observe_second().await?;
            return Ok(());
        }
        let known_tokens = self.company.tokens.len();
        if !self.company.attempt(&self.site, &change).await? || self.stage < Stage::Wiped {
            return Ok(());
        }
        // The quiet site will get another token.
        self.company.tokens.truncate(known_tokens);
        if self.stage == Stage::Wiped && self.has_saved_team && matches!(change, SiteChange::Grant(_)) {
            // A restore replaces the documents that Git does not declare, and names them.
            return Ok(());
        }
        if self.stage == Stage::Wiped && change.is_deletion() {
            // It cannot have deleted anything of the backup.
            self.acknowledged.retain(|earlier| !change.deletes(earlier));
        } else {
            self.acknowledged.push(change);
        }
        Ok(())
    }

    async fn add_second(&mut self) -> Result<()> {
        let second = self.company.empty_site(SiteName::B).await?;
        self.company.attempt(&second, &SiteChange::Git(follow(&self.site))).await?;
        self.company.fixed.push(follow(&second));
        self.second = Some(second);
        self.await_second().await?;
        self.change(self.company.git()).await?;
        until_ok(TIMEOUT, "the first site leads", async || {
            ensure!(self.site.role().await?.state == "leading");
            Ok(())
        })
        .await
    }

    async fn await_second(&self) -> Result<()> {
        let Some(second) = &self.second else { return Ok(()) };
        second.run("follow wait --wait 45s").await.map(drop)
    }

    async fn wipe(&mut self) -> Result<()> {
        self.await_second().await?;
        self.site.restart(|cluster| cluster.node(0).wipe()).await?;
        if let Some(second) = &self.second {
            second.run("follow take-over --yes").await?;
        }
        self.at_second = self.observe_second().await?;
        self.stage = Stage::Wiped;
        Ok(())
    }

    async fn begin(&mut self) -> Result<()> {
        if self.import.is_none() {
            let layer = self.slow_layer.clone();
            self.import = Some(SlowImport::start(&self.site.cluster, &self.archive(), &["--everything"], layer).await?);
        }
        self.stage = Stage::Restoring;
        Ok(())
    }

    async fn finish(&mut self) -> Result<()> {
        self.begin().await?;
        self.import.take().context("an import")?.finish().await.context(SiteRule::Restored)?;
        self.stage = Stage::Restored;
        self.site.client.manifest(SLOW, "v1").await?.expect(&[200]).context(SiteRule::Restored)?;
        if self.second.is_some() { self.rejoin().await } else { self.compare_with_quiet_restore().await }
    }

    async fn compare_with_quiet_restore(&mut self) -> Result<()> {
        let quiet = self.company.empty_site(SiteName::B).await?;
        quiet.run(&format!("import --everything {}", self.archive().display())).await?;
        let known_tokens = self.company.tokens.len();
        for change in &self.acknowledged {
            self.company.attempt(&quiet, change).await?;
        }
        self.company.tokens.truncate(known_tokens);
        let found = self.company.observe(&self.site, "**", &[]).await?;
        let wanted = self.company.observe(&quiet, "**", &[]).await?;
        SiteRule::Restored.demand(found == wanted, || format!("{found:?} instead of {wanted:?}"))
    }

    /// Lets the restored site follow the second one, as the runbook says.
    async fn rejoin(&mut self) -> Result<()> {
        // When this block has arrived, the second site has seen all others, too.
        self.company.attempt(&self.site, &SiteChange::Block("marker")).await?;
        let second = self.second.as_ref().context("a second site")?;
        let has_marker = async || Ok(second.client.get("/api/v1/documents/block/marker").await?.expect(&[200])?);
        until_ok(TIMEOUT, "a new block reaches the site that leads", has_marker).await?;
        self.check_second().await?;

        let equal = with_retries(TIMEOUT, "the sites are equal", async || {
            if self.site.role().await?.state == "stopped" {
                self.site.run("follow resume --yes").await?;
            }
            let found = self.company.observe(&self.site, "team/**", &[]).await?;
            let wanted = self.company.observe(second, "team/**", &[]).await?;
            ensure!(found == wanted, "{found:?} instead of {wanted:?}: {:?}", self.site.role().await?);
            Ok(())
        });
        equal.await.context(SiteRule::CaughtUp)
    }

    async fn check_half_restored(&self) -> Result<()> {
        let client = &self.site.client;
        client.manifest(SLOW, "v1").await?.expect(&[503])?;
        client.manifest(REPOSITORY, "build-1").await?.expect(&[200, 503])?;
        client.post(&format!("/v2/{SLOW}/blobs/uploads/")).await?.expect(&[503])?;
        let status = client.get("/api/v1/cluster").await?.expect(&[200])?;
        ensure!(
            status.json()["verdict"] != "healthy" && status.text().contains("abandon-restore"),
            "{}",
            status.text()
        );
        Ok(())
    }

    async fn observe_second(&self) -> Result<Option<Observation>> {
        let Some(second) = &self.second else { return Ok(None) };
        Ok(Some(self.company.observe(second, "**", &["block/marker"]).await?))
    }

    async fn check_second(&self) -> Result<()> {
        let (Some(second), Some(before)) = (&self.second, &self.at_second) else { return Ok(()) };
        let now = self.observe_second().await?;
        let role = second.role().await?;
        SiteRule::Untouched.demand(now.as_ref() == Some(before) && role.takes_pushes, || {
            format!("{before:?} became {now:?}: {role:?}")
        })
    }
}
