//! `flotilla running`: what runs in Kubernetes, and whether it could start again.

use std::collections::BTreeSet;
use std::process::ExitCode;

use reqwest::{Method, StatusCode};

use super::options::Query;
use super::{reporter, search};
use crate::admission::workloads::{RunningImage, RunningImages};
use crate::api::running::WantedImage;
use crate::client::api;
use crate::documents::image_reference::ImageReference;
use crate::terminal::input::success_if_complete;
use crate::terminal::output::{complain, table};
use crate::trust::inspection::index::Question;
use crate::values::registry_host::registry_of;

/// List the images of all pods and workloads, and whether they would start if every other registry were down.
///
/// An image would start if all its layers for the platforms of the worker nodes are stored here, worker nodes pull it from here, and
/// policies admit it. The owners of teams see the images of their paths.
///
/// With --cve, --package, --severity or --base, searches these images instead, and says which could not be judged. That needs
/// the permission `audit`; owners use `flotilla search`.
///
/// The exit status is 3 if a cluster is missing from the result, or if a search has met images that are not indexed.
///
/// Example: `flotilla running`
#[derive(Debug, clap::Args)]
pub(super) struct RunningCommand {
    /// First store what is missing of cached images, one after the other. If an upstream limits pulls, its other images are left
    /// for the next run. The exit status is 1 if an image could not be fetched or stored
    #[arg(long)]
    fetch: bool,

    /// A registry, such as docker.io, whose images your worker nodes pull from here although the chart has not set that up. May be
    /// repeated
    #[arg(long, value_name = "REGISTRY", value_parser = |text: &str| registry_of(text).map_err(|invalid| invalid.to_string()))]
    mirrored: Vec<String>,

    /// Only the cluster that reports under this name
    #[arg(long, value_name = "NAME", value_parser = reporter::cluster)]
    cluster: Option<String>,

    /// List the images whose scans have this vulnerability, such as CVE-2026-1234
    #[arg(long, value_name = "ID", value_parser = Question::vulnerability, conflicts_with_all = ["package", "fetch", "mirrored"])]
    cve: Option<Question>,

    /// List the images with a package whose name contains this text. NAME@VERSION also compares the beginning of the version
    #[arg(long, value_name = "NAME", value_parser = Question::package, conflicts_with_all = ["fetch", "mirrored"])]
    package: Option<Question>,

    /// List the images with findings of this severity or worse: critical, high, medium or low
    #[arg(long, value_name = "SEVERITY", value_parser = Question::severity, conflicts_with_all = ["cve", "package", "fetch", "mirrored"])]
    severity: Option<Question>,

    /// List the images that are built on one that has or had this name, such as debian:12
    #[arg(long, value_name = "IMAGE", value_parser = Question::base, conflicts_with_all = ["cve", "package", "severity", "fetch", "mirrored"])]
    base: Option<Question>,

    #[command(flatten)]
    query: Query,
}

impl RunningCommand {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        if let Some(question) = [&self.cve, &self.package, &self.severity, &self.base].into_iter().flatten().next() {
            return api::run(search::running(&self.query, question, self.cluster.as_deref()));
        }
        api::run(async {
            let (mut is_complete, fetched) =
                if self.fetch { self.fetch(&self.list().await?.images).await? } else { (true, BTreeSet::new()) };
            let found = self.list().await?;
            // A node passes on what it has no room for, without an error.
            for RunningImage { image, missing, .. } in found.images.iter().filter(|one| fetched.contains(&one.image)) {
                if let Some(missing) = missing {
                    complain(format_args!(
                        "{image} was not stored: {missing}. A quota or the storage limit may be too small"
                    ));
                    is_complete = false;
                }
            }
            found.warnings.iter().for_each(|warning| complain(format_args!("warning: {warning}")));
            if found.images.is_empty() {
                complain(
                    "no pod or workload was found, neither in the nodes' own Kubernetes cluster nor in a report; `flotilla \
                     reporter list` shows which clusters report",
                );
            }
            self.query.show(&found, text)?;
            // During an upgrade, the node that answers may not know the field yet.
            let has_all_clusters = found.complete || found.warnings.is_empty();
            Ok(if is_complete { success_if_complete(has_all_clusters) } else { ExitCode::FAILURE })
        })
    }

    async fn list(&self) -> anyhow::Result<RunningImages> {
        let mirrored: Vec<_> = self.mirrored.iter().map(|registry| ("mirrored", registry)).collect();
        let answer = self.query.node.open(Method::GET, "/api/v1/running", |request| {
            request.query(&mirrored).query(&[("cluster", &self.cluster)])
        });
        Ok(api::accepted(answer.await?).await?.json().await?)
    }

    /// Returns whether all images could be fetched, and the names of those that were.
    async fn fetch(&self, images: &[RunningImage]) -> anyhow::Result<(bool, BTreeSet<String>)> {
        let mut is_complete = true;
        let mut limiting = BTreeSet::new();
        let mut fetched = BTreeSet::new();
        for RunningImage { image, digests, .. } in images.iter().filter(|one| one.can_be_fetched()) {
            let registry = ImageReference::parse(image)?.registry;
            if limiting.contains(&registry) {
                continue;
            }
            complain(format_args!("fetching {image}"));
            let wanted = WantedImage { image: image.clone(), digests: digests.clone() };
            let answer =
                self.query.node.open(Method::POST, "/api/v1/running/fetch", |request| request.json(&wanted)).await?;
            let status = answer.status();
            if let Err(error) = api::accepted(answer).await {
                complain(format_args!("cannot fetch {image}: {error:#}"));
                is_complete = false;
            } else {
                fetched.insert(image.clone());
            }
            if status == StatusCode::TOO_MANY_REQUESTS {
                complain(format_args!("{registry} limits pulls; skipping its other images. Run this again later"));
                limiting.insert(registry);
            }
        }
        Ok((is_complete, fetched))
    }
}

fn text(found: &RunningImages) -> String {
    let word = |is_so| if is_so { "yes" } else { "no" };
    let mut table = table(["image", "pods", "source", "stored", "pulled here", "admitted", ""])
        .verdict(&["stored", "pulled here", "admitted"])
        .optional(&["source"]);
    for one in &found.images {
        let answers = [one.missing.is_none(), one.pulled_here, one.refusal.is_none()].map(word);
        let notes = Vec::from_iter(
            one.alarm().into_iter().chain(Some(one.obstacles()).filter(|text| !text.is_empty())).chain(one.remarks()),
        );
        table.add_row(
            [
                &*one.image,
                &one.cluster.as_ref().map_or(one.pods.to_string(), |name| format!("in {name}")),
                one.origin(),
            ]
            .into_iter()
            .chain(answers)
            .chain([&*notes.join("; ")]),
        );
    }
    let can_fetch = found.images.iter().any(|one| one.can_be_fetched() && one.missing.is_some());
    let advice = if can_fetch { "`flotilla running --fetch` stores what is missing of cached images.\n" } else { "" };
    let unused = String::from_iter(found.unused_exceptions.iter().map(|name| format!("No image needs {name}.\n")));
    format!("{}\n{advice}{unused}{}", table.trim_fmt(), found.summary())
}
