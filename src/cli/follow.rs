//! `flotilla follow`: where a second site is, and switching between two sites.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail, ensure};
use reqwest::Method;

use super::api::{self, Failure, Query};
use super::image_names::if_earlier_release;
use super::output::{counted, say, say_answer, table};
use super::{confirm, input};
use crate::api::follows::FollowList;
use crate::follow::{FollowState, FollowStatus, OnlyHere};
use crate::image::ShortDigest;

const PATH: &str = "/api/v1/follows";

const NO_DOCUMENT: &str =
    "This site does not follow another one: apply a document with `kind: follow`. To switch sites, each needs one";

/// How often `wait` asks.
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// See how far this site has followed another one, and switch between the two
#[derive(Debug, clap::Subcommand)]
pub(super) enum SiteCommand {
    /// Print the state, the revision and the lag of each `follow` document
    Status(Query),
    Wait(WaitForRevision),
    /// Swap roles with the site that follows this one. Pushes pause briefly, and nothing is lost
    HandOver(OtherSite),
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
#[derive(Debug, clap::Args)]
pub(super) struct WaitForRevision {
    /// The revision at the other site; default: its current one
    #[arg(long, value_name = "REVISION", value_parser = input::revision)]
    revision: Option<u64>,

    /// How long to wait
    #[arg(long, value_name = "DURATION", value_parser = input::duration, default_value = "10m")]
    timeout: Duration,

    #[command(flatten)]
    site: OtherSite,
}

/// Stop following a site that is lost, and take pushes here. Prints up to which revision everything has arrived
#[derive(Debug, clap::Args)]
pub(super) struct TakeOver {
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,

    #[command(flatten)]
    site: OtherSite,
}

/// Follow the other site, although this one has stopped or takes pushes. First names what only this site has, which then only stays
/// in its history
#[derive(Debug, clap::Args)]
pub(super) struct Resume {
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,

    /// Only name what this site would lose
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,

    #[command(flatten)]
    site: OtherSite,
}

impl SiteCommand {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        let done = api::run(async {
            match self {
                Self::Status(query) => {
                    query.print(Method::GET, PATH, |list: &FollowList| overview(&list.follows)).await.map(drop)
                }
                Self::Wait(wait) => wait.run().await,
                Self::HandOver(site) => {
                    let path = format!("{PATH}/{}/hand-over", site.current().await?.name);
                    let text = |status: &FollowStatus| {
                        format!("{} takes pushes now, and this site follows it. Nothing was lost.", status.name)
                    };
                    site.query.print(Method::POST, &path, text).await.map(drop)
                }
                Self::TakeOver(take_over) => take_over.run().await,
                Self::Resume(resume) => resume.run().await,
            }
        });
        done.map(|()| ExitCode::SUCCESS).map_err(if_earlier_release)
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
        let error = || {
            if names.is_empty() { anyhow!(NO_DOCUMENT) } else { anyhow!("Name one of the `follow` documents: {names}") }
        };
        follows.pop().filter(|_| follows.is_empty()).ok_or_else(|| Failure::Final(error()))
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
        loop {
            let reason = match self.look().await {
                Ok(status) if status.revision.is_some_and(|at| self.revision.is_some_and(|wanted| at >= wanted)) => {
                    return self.site.query.show(&status, completeness);
                }
                Ok(FollowStatus { state: FollowState::Leading, name, .. }) => {
                    bail!("This site takes pushes itself, and does not follow {name}")
                }
                Ok(status) => {
                    let [name, state, revision, lag, error] = status.cells();
                    anyhow!(
                        format!("{name} is {state} (revision: {revision}, lag: {lag}) {error}").trim_end().to_owned()
                    )
                }
                Err(Failure::Final(error)) => return Err(error),
                Err(Failure::Temporary(error)) => error,
            };
            if began.elapsed() >= self.timeout {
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
        if !self.yes && before.state != FollowState::Leading {
            say(completeness(&before));
            confirmed("Stop following, and take pushes here?").await?;
        }
        let text = |status: &FollowStatus| {
            let contact = status.last_contact.as_ref().map(|time| format!(" It last answered at about {time}."));
            format!("This site takes pushes now. {}{}", completeness(status), contact.unwrap_or_default())
        };
        self.site.query.print(Method::POST, &format!("{PATH}/{}/take-over", before.name), text).await.map(drop)
    }
}

impl Resume {
    async fn run(self) -> anyhow::Result<()> {
        let (name, query) = (self.site.current().await?.name, &self.site.query);
        let path = |is_dry_run: bool| format!("{PATH}/{name}/resume?dry_run={is_dry_run}");
        if self.dry_run {
            return query.print(Method::POST, &path(true), losses).await.map(drop);
        }
        let mut shown = String::new();
        if !self.yes {
            let plan = query
                .node
                .send(Method::POST, &path(true), |request| request.timeout(api::LONG_LIMIT))
                .await?
                .json()
                .await?;
            say_answer(&plan, false, losses)?;
            confirmed("Follow the other site?").await?;
            shown = losses(&plan);
        }
        // Somebody may have pushed while the question was open.
        let text = |found: &OnlyHere| {
            let news = Some(losses(found)).filter(|text| *text != shown).map(|text| text + "\n");
            format!("{}This site follows {name} now.", news.unwrap_or_default())
        };
        query.print(Method::POST, &path(false), text).await.map(drop)
    }
}

async fn confirmed(question: &'static str) -> anyhow::Result<()> {
    ensure!(
        confirm::ask(question, false).await?.context("Nothing was changed: add --yes to do this")?,
        "Nothing was changed"
    );
    Ok(())
}

/// A table of all `follow` documents.
pub(super) fn overview(follows: &[FollowStatus]) -> String {
    let mut table = table(["follow", "state", "revision", "lag", ""]);
    table.add_rows(follows.iter().map(FollowStatus::cells));
    let stopped = follows.iter().filter(|status| status.state == FollowState::Stopped);
    let notes = String::from_iter(
        stopped.map(|status| format!("\n{} docs/second-site.md says how to continue.", completeness(status))),
    );
    if table.is_empty() { format!("{NO_DOCUMENT}.") } else { format!("{}{notes}", table.trim_fmt()) }
}

fn completeness(status: &FollowStatus) -> String {
    match status.complete_revision {
        Some(revision) => format!("Everything from {} up to its revision {revision} is here.", status.name),
        None => format!("No revision of {} is known to be complete here.", status.name),
    }
}

fn losses(found: &OnlyHere) -> String {
    let (manifests, tags): (Vec<_>, Vec<_>) = found.images.iter().partition(|image| image.name.contains('@'));
    let mut table = table(["tag", "here", "at the other site"]);
    for tag in &tags {
        table.add_row([
            tag.name.clone(),
            ShortDigest::text_of(&tag.digest),
            tag.at_source.as_ref().map_or("missing".to_owned(), ShortDigest::text_of),
        ]);
    }
    let mut lines = Vec::from_iter((!tags.is_empty()).then(|| table.trim_fmt()));
    let least = if found.total > found.images.len() as u64 { "at least " } else { "" };
    lines.push(match found.total {
        0 => "The other site has every tag and manifest of this one.".to_owned(),
        _ => format!(
            "Only this site has {least}{} and {}; --json lists all. Following moves them into the history.",
            counted(tags.len(), "tag"),
            counted(manifests.len(), "manifest")
        ),
    });
    lines.extend(
        (!found.documents.is_empty())
            .then(|| format!("Only this site has these documents, which stay: {}.", found.documents.join(", "))),
    );
    lines.join("\n")
}
