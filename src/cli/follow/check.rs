//! `flotilla follow check`: could this site take over now?

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, ensure};
use flotilla_raft::names::SCANS;
use flotilla_raft::{DocumentKind, DocumentName, Sharing};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{OtherSite, PATH};
use crate::api::documents::DocumentVersions;
use crate::api::follows::FollowList;
use crate::api::secret_files::SecretFiles;
use crate::api::status::ClusterStatus;
use crate::cli::scanner;
use crate::cli::teams::TeamOwner;
use crate::client::api::Node;
use crate::client::documents::texts_at;
use crate::documents::follow::Follow;
use crate::documents::settings::Settings;
use crate::documents::signer::Signer;
use crate::second_site::{FollowState, FollowStatus};
use crate::values::{path, tree};

/// Say whether this site is ready for a failover, and what differs from the other one. The exit status is 1 if anything does
///
/// It compares the policies, signers, settings, retention rules, hooks, reporting clusters, the scanner's key, and the names of the secret files.
/// You need the permission audit at both sites, and admin if the accounts are not copied.
///
/// Example: `flotilla follow check --url https://b.example.com`
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct CheckSites {
    /// The URL of the other site; default: those in the `follow` document
    #[arg(long, value_name = "URL", value_parser = crate::values::url::parse)]
    other_url: Option<reqwest::Url>,

    /// File with the cluster secret of the other site; default: log in there with --user, or with the stored login
    #[arg(long, value_name = "FILE", value_parser = path::option())]
    other_secret_file: Option<PathBuf>,

    #[command(flatten)]
    site: OtherSite,
}

/// The result of a check.
#[derive(Debug, Serialize, Deserialize)]
struct SiteCheck {
    /// Whether nothing stands in the way.
    is_ready: bool,
    /// What keeps the images from being complete, or the sites from switching.
    obstacles: Vec<String>,
    differences: Vec<SiteDifference>,
}

/// A document or a secret file that is not the same at both sites.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct SiteDifference {
    /// `KIND/NAME`, or `secrets_dir/DIRECTORY/NAME`.
    name: String,
    difference: Disparity,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Disparity {
    OnlyHere,
    OnlyThere,
    Differs,
}

/// The things that are compared, by their names.
type Setup = BTreeMap<String, Value>;

impl CheckSites {
    pub(super) async fn run(self) -> anyhow::Result<ExitCode> {
        let here = &self.site.query.node;
        check_sees_all_documents(here).await?;
        let status = self.site.current().await?;
        let follow = follows_of(here).await?.into_iter().find(|follow| follow.name == status.name);
        let follow = follow
            .with_context(|| format!("this site has no readable `follow` document for {}: apply one", status.name))?;
        let urls = self.other_url.clone().map_or_else(|| follow.urls.clone(), |url| vec![url]);
        let there = here.other_site(urls, follow.ca.clone(), self.other_secret_file.clone());
        let (answer, _) = here.get::<FollowList>(&format!("{PATH}?ask={}", status.name)).await?;
        let mut obstacles = own_obstacles(&status, &answer);
        obstacles.extend(uncopied_signatures(here).await?);
        let other = async {
            check_sees_all_documents(&there).await?;
            let (ClusterStatus { cluster_id, .. }, _) = there.get("/api/v1/cluster").await?;
            let mut more = obstacles_there(&there, &follow).await?;
            more.extend(scanner_obstacles(here, &there, status.takes_pushes).await?);
            anyhow::Ok((cluster_id, setup(&there, &follow).await?, more))
        };
        let advice =
            "cannot read the other site. If it runs, log in there as well, or see --other-url and --other-secret-file";
        let (cluster_id, theirs, more) = other.await.context(advice)?;
        let is_other_site = answer.source_cluster.is_none_or(|expected| expected == cluster_id);
        ensure!(is_other_site, "--other-url does not lead to the site of follow/{}", status.name);
        obstacles.extend(more);
        let differences = differences_between(&setup(here, &follow).await?, &theirs);
        let check = SiteCheck { is_ready: obstacles.is_empty() && differences.is_empty(), obstacles, differences };
        self.site.query.show(&check, |check| check.text(status.takes_pushes))?;
        Ok(if check.is_ready { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }
}

impl SiteCheck {
    fn text(&self, leads: bool) -> String {
        if self.is_ready {
            let verdict = if leads { "This site leads." } else { "This site could take over now." };
            return format!(
                "{verdict} Both sites have the same secret files, and the documents that are not copied are the same as well."
            );
        }
        let mut lines = vec!["A switch would not go smoothly:".to_owned()];
        lines.extend(self.obstacles.iter().map(|obstacle| format!("- {obstacle}")));
        for SiteDifference { name, difference } in &self.differences {
            lines.push(match difference {
                Disparity::OnlyHere => format!("- {name} only exists here"),
                Disparity::OnlyThere => format!("- {name} only exists at the other site"),
                Disparity::Differs => format!("- {name} differs"),
            });
        }
        lines.join("\n")
    }
}

/// `answer` has the result of asking the other site.
fn own_obstacles(status: &FollowStatus, answer: &FollowList) -> Vec<String> {
    let mut found = Vec::from_iter(obstacle_in(status, "this site"));
    if status.error.is_none()
        && let Some(reason) = why_unanswered(answer)
    {
        found.push(format!("this site cannot ask the other one: {reason}"));
    }
    found
}

/// What is wrong with the state of a site, if anything.
fn obstacle_in(status: &FollowStatus, site: &str) -> Option<String> {
    let [_, state, _, lag, error] = status.cells();
    match status.state {
        _ if !error.is_empty() => Some(format!("{site} is {state}: {error}")),
        FollowState::Following if status.is_behind => Some(format!("{site} is behind ({lag})")),
        FollowState::Following | FollowState::Leading => None,
        _ => Some(format!("{site} is {state}")),
    }
}

/// The signers whose repositories are neither followed nor cached. After a switch, the images that they signed would be denied.
async fn uncopied_signatures(here: &Node) -> anyhow::Result<Vec<String>> {
    let follows = follows_of(here).await?;
    let settings = documents(here, |name| name.kind() == DocumentKind::Settings).await?;
    let settings = Vec::from_iter(settings.iter().filter_map(|(_, text)| Settings::parse(text).ok()));
    let mut found = Vec::new();
    for (name, text) in documents(here, |name| name.kind() == DocumentKind::Signer).await? {
        let Ok(Signer { repository: Some(repository), .. }) = Signer::parse(&text) else { continue };
        let is_followed = follows.iter().any(|follow| follow.scope.covers(repository.as_str()));
        let mut upstreams = settings.iter().flat_map(|settings| settings.upstreams.iter());
        let is_cached = upstreams.any(|upstream| upstream.remote(&repository).is_some());
        if !is_followed && !is_cached {
            found.push(format!("the signatures of {name} are not copied: follow the repository {repository} as well"));
        }
    }
    Ok(found)
}

/// Why scans would not count after a switch. Without their dates of first sight, running images could be denied.
async fn scanner_obstacles(here: &Node, there: &Node, leads: bool) -> anyhow::Result<Vec<String>> {
    let (own, _) = scanner::registered(here).await?;
    let (other, _) = scanner::registered(there).await?;
    let (primary, replica) = if leads { (&own, &other) } else { (&other, &own) };
    let mut found = Vec::new();
    if primary.current().is_some_and(|key| replica.has_retired(key)) {
        found.push(
            "the primary accepts a scanner key that the replica has retired: run `flotilla scanner retire-key` at the \
             primary, and give it a new key"
                .to_owned(),
        );
    } else if primary.signers.keys().any(|key| !replica.signers.contains_key(key)) {
        found.push(
            "the replica does not trust all of the primary's scanner keys: set `accounts: true`, or give it the same \
             Secret or key file, and copy `former_keys` with `flotilla edit scanner`"
                .to_owned(),
        );
    } else if primary.login.is_some() != replica.login.is_some() {
        found.push(
            "only one site has a scanner: give the other a key, in its Secret or with `flotilla scanner init`"
                .to_owned(),
        );
    }
    if !primary.signers.is_empty() && !follows_of(here).await?.iter().any(|follow| follow.scope.covers(SCANS)) {
        found.push(format!("the scanner's results are not copied: follow the repository {SCANS} as well"));
    }
    Ok(found)
}

/// The other site needs a document of its own to hand over, and to notice a take-over.
async fn obstacles_there(there: &Node, own: &Follow) -> anyhow::Result<Vec<String>> {
    let mut counterparts = follows_of(there).await?;
    counterparts.retain(|other| other.scope.includes(&own.scope) && own.scope.includes(&other.scope));
    let mut found = Vec::new();
    if counterparts.is_empty() {
        found.push(
            "the other site has no `follow` document for the same repositories, so it could neither hand over nor notice a \
             take-over"
                .to_owned(),
        );
    }
    for Follow { name, copies_accounts, .. } in counterparts {
        let (answer, _) = there.get::<FollowList>(&format!("{PATH}?ask={name}")).await?;
        match why_unanswered(&answer) {
            Some(reason) => found.push(format!("follow/{name} at the other site gets no answer: {reason}")),
            None => {
                let status = answer.follows.iter().find(|status| status.name == name);
                found.extend(status.and_then(|status| obstacle_in(status, "the other site")));
            }
        }
        if copies_accounts != own.copies_accounts {
            found.push(format!("follow/{name} at the other site has another value for `accounts`"));
        }
    }
    Ok(found)
}

fn why_unanswered(answer: &FollowList) -> Option<&str> {
    let reason = answer.source_error.as_deref().unwrap_or("see the log of its leader");
    if answer.source_revision.is_some() { None } else { Some(reason) }
}

/// Fails for an owner without the permission `audit`. The documents that are not listed to them would seem to be missing.
async fn check_sees_all_documents(node: &Node) -> anyhow::Result<()> {
    ensure!(
        TeamOwner::with_short_list(node).await?.is_none(),
        "comparing the sites needs the permission audit at both: as an owner, you only see the documents of your teams"
    );
    Ok(())
}

async fn documents(
    node: &Node,
    is_wanted: impl Fn(&DocumentName) -> bool,
) -> anyhow::Result<Vec<(DocumentName, String)>> {
    let (DocumentVersions { revision, versions }, _) = node.get("/api/v1/documents").await?;
    let names = versions.into_iter().map(|version| version.document).filter(is_wanted).collect();
    texts_at(node, names, revision).await
}

async fn follows_of(node: &Node) -> anyhow::Result<Vec<Follow>> {
    let texts = documents(node, |name| name.kind() == DocumentKind::Follow).await?;
    Ok(texts.iter().filter_map(|(_, text)| Follow::parse(text).ok()).collect())
}

/// Everything that a replica does not copy. Comments and the spelling of a document do not count.
async fn setup(node: &Node, follow: &Follow) -> anyhow::Result<Setup> {
    let is_compared = |name: &DocumentName| match name.sharing() {
        Sharing::Local => name.kind() != DocumentKind::Follow,
        // A replica can have retention rules that the primary lacks.
        Sharing::Mirrored => !follow.copies_accounts || name.kind() == DocumentKind::Retention,
        Sharing::GrowOnly => false,
    };
    let mut setup = Setup::new();
    for (name, text) in documents(node, is_compared).await? {
        setup.insert(name.to_string(), tree::fields(&text).map_or(Value::String(text), Value::Object));
    }
    let (SecretFiles { files }, _) = node.get("/api/v1/secret-files").await?;
    // Each site has its own login for the other one.
    for file in files.iter().filter(|file| !file.starts_with("follow/")) {
        setup.insert(format!("secrets_dir/{file}"), Value::Null);
    }
    Ok(setup)
}

fn differences_between(here: &Setup, there: &Setup) -> Vec<SiteDifference> {
    let mut found = Vec::new();
    for name in BTreeSet::from_iter(here.keys().chain(there.keys())) {
        let difference = match (here.get(name), there.get(name)) {
            (Some(own), Some(other)) if own == other => continue,
            (Some(_), Some(_)) => Disparity::Differs,
            (Some(_), None) => Disparity::OnlyHere,
            (None, _) => Disparity::OnlyThere,
        };
        found.push(SiteDifference { name: name.clone(), difference });
    }
    found
}
