//! `flotilla follow`: where a second site is, and switching between two sites.

mod check;
mod text;

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{anyhow, bail};
use reqwest::Method;

use super::options::{Consent, NoQuestion, Query};
use crate::api::follows::FollowList;
use crate::client::api::{self, Failure};
use crate::process::progress::{Amount, Progress, ProgressBar};
use crate::registry::other_clusters::ReportingClusters;
use crate::second_site::{FollowState, FollowStatus, OnlyHere};
use crate::terminal::confirm;
use crate::terminal::input;
use crate::terminal::output::{complain, say, say_answer};
use check::CheckSites;
pub(super) use text::overview;
use text::{NO_DOCUMENT, completeness, losses, new_clusters, plan, resumed, sites, taken_over, what_is_here};

const PATH: &str = "/api/v1/follows";

/// How often `wait` asks.
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// Manage replication between two sites: status, switchover and failover
#[derive(Debug, clap::Subcommand)]
pub(super) enum SiteCommand {
    /// Print the replication state, revision and lag of each `follow` document, and of each site that follows this one
    ///
    /// Example: `flotilla follow status`
    Status(Query),
    Check(CheckSites),
    Wait(WaitForRevision),
    /// Planned switchover: swap roles with the replica site. Pushes pause briefly, and nothing is lost
    ///
    /// Example: `flotilla follow hand-over --url https://a.example.com`
    HandOver {
        #[command(flatten)]
        site: OtherSite,

        #[command(flatten)]
        _yes: NoQuestion,
    },
    TakeOver(TakeOver),
    Resume(Resume),
}

/// One `follow` document.
#[derive(Debug, clap::Args)]
pub(super) struct OtherSite {
    /// The name of the `follow` document; default: the only one
    name: Option<String>,

    #[command(flatten)]
    query: Query,
}

/// Wait until everything up to a revision of the other site is here. The exit status is 1 if the time runs out
///
/// Example: `flotilla follow wait --revision 48213 --url https://b.example.com`
#[derive(Debug, clap::Args)]
pub(super) struct WaitForRevision {
    /// The revision at the other site; default: its current one
    #[arg(long, value_name = "REVISION", value_parser = input::revision)]
    revision: Option<u64>,

    /// How long to wait
    #[arg(long, value_name = "DURATION", value_parser = input::duration, default_value = "10m")]
    wait: Duration,

    #[command(flatten)]
    site: OtherSite,
}

/// Failover for disaster recovery: stop following a primary site that is lost, and take pushes here. Prints up to when everything has arrived, and what is known to be
/// missing
///
/// Example: `flotilla follow take-over --url https://b.example.com`
#[derive(Debug, clap::Args)]
pub(super) struct TakeOver {
    #[command(flatten)]
    consent: Consent,

    #[command(flatten)]
    site: OtherSite,
}

/// Resume replication from the other site, although this one has stopped or takes pushes. First names what only this site has, which is then lost
/// once the history expires
///
/// Example: `flotilla follow resume --dry-run --url https://a.example.com`
#[derive(Debug, clap::Args)]
pub(super) struct Resume {
    #[command(flatten)]
    consent: Consent,

    /// Only name what this site would lose, and how to keep it
    #[arg(long)]
    dry_run: bool,

    /// Follow even if this site has led later than the other one
    #[arg(long)]
    force: bool,

    #[command(flatten)]
    site: OtherSite,
}

impl SiteCommand {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        api::run(async {
            let done = match self {
                Self::Status(query) => query.print(Method::GET, PATH, sites).await.map(drop),
                Self::Check(check) => return check.run().await,
                Self::Wait(wait) => wait.run().await,
                Self::HandOver { site, .. } => {
                    let path = format!("{PATH}/{}/hand-over", site.current().await?.name);
                    site.query.print(Method::POST, &path, text::handed_over).await.map(drop)
                }
                Self::TakeOver(take_over) => take_over.run().await,
                Self::Resume(resume) => resume.run().await,
            };
            done.map(|()| ExitCode::SUCCESS)
        })
    }
}

impl OtherSite {
    async fn current(&self) -> anyhow::Result<FollowStatus> {
        self.status().await.map_err(Failure::into_error)
    }

    async fn status(&self) -> Result<FollowStatus, Failure> {
        let (FollowList { mut follows, .. }, _) = self.query.node.page(PATH).await?;
        let names = Vec::from_iter(follows.iter().map(|status| status.name.clone())).join(", ");
        follows
            .retain(|status| self.name.as_ref().is_none_or(|name| name.trim_start_matches("follow/") == status.name));
        if follows.len() == 1 {
            return Ok(follows.remove(0));
        }
        let error = if names.is_empty() {
            anyhow!(NO_DOCUMENT)
        } else {
            anyhow!("Name one of the `follow` documents: {names}")
        };
        Err(Failure::Final(error))
    }
}

impl WaitForRevision {
    /// The status. Without a wanted revision, this also tries to get that of the other site.
    async fn look(&mut self) -> Result<FollowStatus, Failure> {
        let status = self.site.status().await?;
        if self.revision.is_none() && status.revision.is_some() {
            let (FollowList { source_revision, .. }, _) =
                self.site.query.node.page(&format!("{PATH}?ask={}", status.name)).await?;
            self.revision = source_revision;
        }
        Ok(status)
    }

    async fn run(mut self) -> anyhow::Result<()> {
        let began = Instant::now();
        let mut has_warned = false;
        let progress = ProgressBar::empty();
        let mut total_bytes = 0;
        loop {
            let reason = match self.look().await {
                Ok(status) if status.revision.is_some_and(|at| self.revision.is_some_and(|wanted| at >= wanted)) => {
                    return self.site.query.show(&status, completeness);
                }
                Ok(FollowStatus { state: FollowState::Leading, name, .. }) => {
                    bail!("This site takes pushes itself, and does not follow {name}")
                }
                Ok(status) => {
                    total_bytes = status.lag_bytes.max(total_bytes);
                    if total_bytes > 0 {
                        let done_bytes = total_bytes - status.lag_bytes;
                        progress.set(Some(Progress::new("copied", done_bytes, Amount::Bytes(total_bytes))));
                    }
                    let [name, state, revision, lag, error] = status.cells();
                    if status.state == FollowState::Stopped && !has_warned {
                        complain(format_args!("{name} has stopped: {error}. Still waiting; see `flotilla status`"));
                        has_warned = true;
                    }
                    anyhow!(
                        format!("{name} is {state} (revision: {revision}, lag: {lag}) {error}").trim_end().to_owned()
                    )
                }
                Err(Failure::Final(error)) => return Err(error),
                Err(Failure::Temporary(error)) => error,
            };
            if began.elapsed() >= self.wait {
                return Err(reason.context("the time has run out"));
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }
}

impl TakeOver {
    async fn run(self) -> anyhow::Result<()> {
        let before = self.site.current().await?;
        if before.state == FollowState::Following && !before.is_behind {
            say(
                "The other site answered a moment ago. If it still works, `flotilla follow hand-over` there loses nothing.",
            );
        }
        if before.state != FollowState::Leading {
            say("Once the sites reach each other, the other one stops taking pushes for these repositories.");
            say("If it keeps taking pushes, `flotilla status` at this site reports that.");
        }
        if !self.consent.yes && before.state != FollowState::Leading {
            say_answer(&before, false, what_is_here)?;
            confirm::require("Stop following, and take pushes here?", "Nothing was changed").await?;
        }
        let text = |status: &FollowStatus| match before.state {
            FollowState::Leading => {
                "This site already takes pushes. If the other one does too, it now gives way.".to_owned()
            }
            // It was the primary, so it lacks nothing that it could name.
            FollowState::Stopped if before.last_contact.is_none() && before.revision.is_none() => {
                "This site takes pushes now.".to_owned()
            }
            _ => taken_over(status),
        };
        let former = self.clusters().await;
        self.site.query.print(Method::POST, &format!("{PATH}/{}/take-over", before.name), text).await?;
        if let Some(former) = former
            && let Some(mut created) = self.clusters().await
        {
            created.retain(|name| !former.contains(name));
            if !created.is_empty() {
                say(new_clusters(&created));
            }
        }
        Ok(())
    }

    /// The names of the Kubernetes clusters that this site expects; `None` if they are unknown, or not for this output.
    async fn clusters(&self) -> Option<Vec<String>> {
        if self.site.query.json {
            return None;
        }
        let (ReportingClusters { clusters }, _) = self.site.query.node.get("/api/v1/clusters").await.ok()?;
        Some(clusters.into_iter().map(|cluster| cluster.name).collect())
    }
}

impl Resume {
    async fn run(self) -> anyhow::Result<()> {
        let name = self.site.current().await?.name;
        let query = &self.site.query;
        let path = |is_dry_run: bool| format!("{PATH}/{name}/resume?dry_run={is_dry_run}&force={}", self.force);
        if self.dry_run {
            return query.print(Method::POST, &path(true), plan).await.map(drop);
        }
        let mut shown = String::new();
        if !self.consent.yes {
            let found = query.node.send(Method::POST, &path(true), |request| request).await?.json().await?;
            say_answer(&found, false, plan)?;
            confirm::require("Follow the other site?", "Nothing was changed").await?;
            shown = losses(&found);
        }
        // Somebody may have pushed while the question was open.
        let text = |found: &OnlyHere| {
            let news = Some(losses(found)).filter(|text| *text != shown).map(|text| text + "\n");
            format!("{}{}", news.unwrap_or_default(), resumed(found, &name))
        };
        query.print(Method::POST, &path(false), text).await.map(drop)
    }
}
