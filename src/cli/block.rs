//! `flotilla block` and `unblock`: stop an image everywhere, and lift that.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;

use anyhow::{bail, ensure};
use flotilla_storage::Digest;
use reqwest::{Method, RequestBuilder};
use serde_json::json;

use super::documents::{tell_changes, texts};
use super::image_names;
use super::options::{Consent, Format, NoQuestion};
use crate::access::audit::AuditRecord;
use crate::api::audit::AuditRecords;
use crate::api::blocks::{BlockPlan, BlockedPlace, NAMES_MAX, PlannedVersion};
use crate::api::documents::DocumentChanges;
use crate::client::api::{self, Node};
use crate::client::blocks;
use crate::documents::block::{self, Block, BlockTarget, has_registry, one_image};
use crate::documents::image_reference::{lone_digest, without_scheme};
use crate::documents::scanner::SCANNER;
use crate::http::FLOTILLA_REVISION;
use crate::process::outgoing::header;
use crate::registry::image::Platform;
use crate::terminal::confirm;
use crate::terminal::output::{complain, counted, say};
use crate::values::duration;
use crate::values::text::bare;
use crate::values::timestamp::{now, rfc3339};

/// How many digests one search of the audit log names. Proxies accept URLs of 8 KiB.
const SEARCHED_TOGETHER: usize = 90;

/// How many blocks an error lists, and how many versions a plan.
const LISTED_MAX: usize = 20;

/// Stop an image everywhere: no pulls, no new pods, and it is not fetched again.
///
/// Blocks all manifests that the tag has had, with all platforms, under every name. They are kept as evidence. The command
/// shows what it would stop, and asks. With --yes, it blocks what is stored here at once, and then looks for more.
///
/// The exit status is 1 if a node has not confirmed the block, or if it is incomplete: the
/// current digest of the tag is unknown, or pods could still be created with the image. `flotilla get block` prints all blocks.
///
/// Example: `flotilla block docker.io/aquasec/trivy:0.69.4 --reason CVE-2026-33634`
#[derive(Debug, clap::Args)]
pub(super) struct BlockCommand {
    /// The image as in a pod, or a repository of this registry; with a tag or a digest. Or a digest alone
    #[arg(value_parser = image)]
    image: String,

    /// Why it is blocked. Shown in every refusal
    #[arg(long, value_name = "TEXT", value_parser = block::reason)]
    reason: String,

    /// Only the image that the tag names now, so that earlier ones stay available
    #[arg(long, conflicts_with = "since")]
    current: bool,

    /// Only the images that the tag got after this date or time (UTC), or within a duration such as 3d
    #[arg(long, value_name = "TIME", value_parser = time)]
    since: Option<String>,

    /// Only the images for this platform, such as linux/amd64. May be repeated
    #[arg(long, value_name = "OS/ARCH")]
    platform: Vec<Platform>,

    #[command(flatten)]
    consent: Consent,

    /// Only show what would be stopped
    #[arg(long)]
    dry_run: bool,

    #[command(flatten)]
    format: Format,

    #[command(flatten)]
    node: Node,
}

/// Lift the block of an image.
///
/// Example: `flotilla unblock team/app:v1`
#[derive(Debug, clap::Args)]
pub(super) struct Unblock {
    /// The image as it was blocked, or the name of the block, as in a refusal
    image: String,

    #[command(flatten)]
    _yes: NoQuestion,

    #[command(flatten)]
    format: Format,

    #[command(flatten)]
    node: Node,
}

fn image(text: &str) -> Result<String, String> {
    let text = without_scheme(bare(text));
    if image_names::is_short(text) { Ok(text.to_owned()) } else { BlockTarget::parse(text).map(|_| text.to_owned()) }
}

fn time(text: &str) -> Result<String, &'static str> {
    duration::point_in_time(text, now()).map(|time| rfc3339(time.as_millis() as u64))
}

impl BlockCommand {
    pub(super) fn run(mut self) -> anyhow::Result<ExitCode> {
        api::run(async {
            self.image = image_names::completed(&self.node, &self.image).await?;
            self.block().await
        })
    }

    async fn block(&self) -> anyhow::Result<ExitCode> {
        let is_agreed = self.consent.yes && !self.dry_run;
        // The upstream, Kubernetes and the audit log can take long. If this plan fails, the full one says why.
        let first = if is_agreed { self.plan(true).await.ok() } else { None };
        let mut written = match &first {
            Some(first) => Some(self.write(first).await?),
            None => None,
        };
        let plan = match self.plan(false).await {
            Err(error) if first.is_some() => return Err(error.context("the block is active, but incomplete")),
            plan => plan?,
        };
        let is_same = |first: &BlockPlan| {
            first.digests.is_superset(&plan.digests)
                && first.former_tags.is_superset(&plan.former_tags)
                && first.unresolved == plan.unresolved
        };
        if is_agreed && !first.as_ref().is_some_and(is_same) {
            written = Some(self.write(&plan).await?);
        }
        self.show(&plan).await;
        if self.dry_run {
            self.format.report(&json!({ "blocked": false, "plan": plan }))?;
            return Ok(ExitCode::SUCCESS);
        }
        if !is_agreed {
            confirm::require("Block it?", "Nothing was blocked").await?;
            written = Some(self.write(&plan).await?);
        }
        let is_confirmed = written.as_ref().is_some_and(Result::is_ok);
        self.format.report(&json!({ "blocked": true, "confirmed": is_confirmed, "plan": plan }))?;
        match (written.transpose(), plan.incomplete) {
            (Err(error), Some(reason)) => bail!("{error:#}. The block is also incomplete: {reason}"),
            (Ok(_), Some(reason)) => bail!("the block is active, but incomplete: {reason}"),
            (confirmed, None) => confirmed?,
        };
        match plan.pods_not_stopped {
            None => say("Blocked on all nodes: no pulls, no new pods, and it is not fetched again."),
            Some(reason) => say(format_args!(
                "Blocked on all nodes: no pulls, and it is not fetched again. Worker nodes that have the image may still start it, \
                 because {reason}."
            )),
        }
        Ok(ExitCode::SUCCESS)
    }

    async fn plan(&self, is_quick: bool) -> anyhow::Result<BlockPlan> {
        let mut query = Vec::from_iter(self.platform.iter().map(|platform| ("platform", platform.to_string())));
        if self.current {
            query.push(("current", "true".to_owned()));
        }
        if let Some(since) = &self.since {
            query.push(("since", since.clone()));
        }
        query.extend([("image", self.image.clone()), ("quick", is_quick.to_string())]);
        let fill = |request: RequestBuilder| request.query(&query);
        let response = self.node.send(Method::GET, "/api/v1/blocks/plan", fill).await?;
        let revision = header(&response, FLOTILLA_REVISION.as_str());
        Ok(BlockPlan { revision: revision.unwrap_or(0), ..response.json().await? })
    }

    /// Writes the block and prints the change. The inner error names the nodes that have not confirmed it.
    async fn write(&self, plan: &BlockPlan) -> anyhow::Result<anyhow::Result<()>> {
        let text = plan.block(&self.reason).text();
        Ok(tell_changes(&blocks::add(&self.node, &blocks::path(plan.revision), &text).await?))
    }

    async fn show(&self, plan: &BlockPlan) {
        say(format_args!("{}: {}", plan.image, counted(plan.digests.len(), "manifest")));
        let platform = |digest: &Digest| plan.platforms.get(digest).map_or(String::new(), |name| format!(" ({name})"));
        for BlockedPlace { repository, digest, tags } in &plan.places {
            let more = if tags.len() == NAMES_MAX { ", …" } else { "" };
            let names = if tags.is_empty() { String::new() } else { format!(":{}{more}", tags.join(", ")) };
            let how = if plan.digests.contains(digest) { "" } else { " (an index that lists a blocked manifest)" };
            say(format_args!("  {:.19}…  {repository}{names}{}{how}", digest.to_string(), platform(digest)));
        }
        for digest in plan.digests.iter().filter(|digest| plan.places.iter().all(|place| place.digest != **digest)) {
            say(format_args!("  {:.19}…  not stored here{}", digest.to_string(), platform(digest)));
        }
        if plan.versions.len() > 1 {
            plan.versions.iter().take(LISTED_MAX).for_each(|version| say(version_line(version)));
        }
        if plan.versions.len() > LISTED_MAX {
            say(format_args!("  version    and {} earlier ones", plan.versions.len() - LISTED_MAX));
        }
        plan.used_by.iter().for_each(|user| say(format_args!("  used by    {user}")));
        plan.pods.iter().for_each(|pod| say(format_args!("  used by    Pod {pod}")));
        match self.pulls(&plan.digests).await {
            Ok(pulls) if pulls.is_empty() && self.node.has_login() => say("  No pulls are recorded."),
            Ok(pulls) if pulls.is_empty() => {
                say("  No pulls are recorded. (Only nodes with logins keep an audit log.)")
            }
            Ok(pulls) => pulls.iter().for_each(|line| say(format_args!("  pulled by  {line}"))),
            Err(error) => complain(format_args!("warning: cannot read the audit log: {error:#}")),
        }
        // With --yes, the error says it a moment later.
        if self.dry_run || !self.consent.yes {
            plan.incomplete.iter().for_each(|reason| complain(format_args!("warning: {reason}")));
        }
        plan.warnings.iter().for_each(|reason| complain(format_args!("warning: {reason}")));
        say("A block cannot stop");
        plan.pods_not_stopped.iter().for_each(|reason| say(format_args!("  - new pods, because {reason}")));
        plan.gaps.iter().for_each(|gap| say(format_args!("  - {gap}")));
    }

    /// A line for each client that got one of these manifests, by the audit log.
    async fn pulls(&self, digests: &BTreeSet<Digest>) -> anyhow::Result<Vec<String>> {
        let mut times = BTreeMap::<_, Vec<String>>::new();
        let mut is_cut = false;
        let mut unreachable = BTreeSet::new();
        for some in Vec::from_iter(digests).chunks(SEARCHED_TOGETHER) {
            let query: Vec<_> = some.iter().map(|digest| format!("digest={digest}")).collect();
            let (found, _): (AuditRecords, _) =
                self.node.get(&format!("/api/v1/audit?action=read&{}", query.join("&"))).await?;
            is_cut |= found.is_cut;
            unreachable.extend(found.unreachable);
            let is_pull =
                |record: &AuditRecord<'_>| record.path.contains("/manifests/") || !record.manifests.is_empty();
            for record in found.records.into_iter().filter(|record| record.status < 400 && is_pull(record)) {
                times.entry(record.who.into_owned()).or_default().push(record.time.into_owned());
            }
        }
        times.remove(SCANNER);
        let line = |(who, times): (String, Vec<String>)| {
            format!(
                "{who}, {} since {:.16} UTC",
                counted(times.len(), "request"),
                times.iter().min().map_or_else(String::new, |time| time.replace('T', " "))
            )
        };
        let earlier = is_cut.then(|| "perhaps others before: see `flotilla audit --digest`".to_owned());
        let unknown = unreachable.into_iter().map(|name| format!("perhaps others: {name} did not answer"));
        Ok(times.into_iter().map(line).chain(earlier).chain(unknown).collect())
    }
}

fn version_line(PlannedVersion { digest, since, current, blocked }: &PlannedVersion) -> String {
    let date = since.as_ref().map_or("date unknown".to_owned(), |time| format!("{:.16} UTC", time.replace('T', " ")));
    let current = if *current { ", current" } else { "" };
    let fate = if *blocked { "" } else { ", stays available" };
    format!("  version    {:.19}…  {date}{current}{fate}", digest.to_string())
}

impl Unblock {
    pub(super) fn run(mut self) -> anyhow::Result<ExitCode> {
        api::run(async {
            self.image = image_names::completed(&self.node, &self.image).await?;
            self.unblock().await
        })
        .map(|()| ExitCode::SUCCESS)
    }

    async fn unblock(&self) -> anyhow::Result<()> {
        let asked = without_scheme(bare(&self.image));
        let texts = texts(&self.node, Some("block"), None).await?;
        let full = one_image(asked).map(|image| image.to_string()).unwrap_or_default();
        let digest = lone_digest(asked);
        let is_named = |block: &Block| {
            block.name == asked.trim_start_matches("block/")
                || block.image == asked
                || (digest.is_some() && lone_digest(block.image.trim_start_matches("docker.io/library/")) == digest)
                || (has_registry(&block.image) && block.image == full)
        };
        let (lifted, kept): (Vec<_>, Vec<_>) =
            texts.iter().filter_map(|text| Block::parse(text).ok()).partition(is_named);
        let images = Vec::from_iter(kept.iter().take(LISTED_MAX).map(|block| block.image.as_str())).join(", ");
        ensure!(
            !lifted.is_empty(),
            "no block has this name or image. Blocked are [{images}]; `flotilla get block` prints all"
        );
        let mut changes = Vec::new();
        for Block { name, .. } in &lifted {
            let path = format!("/api/v1/documents/block/{name}");
            let done: DocumentChanges = self.node.send(Method::DELETE, &path, |request| request).await?.json().await?;
            tell_changes(&done)?;
            changes.extend(done.changes);
        }
        self.format.report(&json!({ "changes": changes }))?;
        let overlaps = |other: &&Block| {
            lifted.iter().flat_map(|block| &block.digests).any(|digest| other.digests.contains(digest))
        };
        for Block { name, image, .. } in kept.iter().filter(overlaps) {
            complain(format_args!("warning: block/{name} ({image}) still stops some of its manifests"));
        }
        Ok(())
    }
}
