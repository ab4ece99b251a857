//! `flotilla reporter`: starts a reporter, and lists the clusters that report.

use std::path::PathBuf;

use super::options::Query;
use crate::client::api::{self, Node};
use crate::documents::account::is_name;
use crate::registry::other_clusters::ReportingClusters;
use crate::terminal::output::{say_empty, table};
use crate::tools::reporter::Reporter;
use crate::values::path;
use crate::values::text::bare;

/// Report what another Kubernetes cluster runs, so that the registry keeps it
#[derive(Debug, clap::Subcommand)]
pub(super) enum ReporterCommand {
    Run(ReporterArguments),
    /// Print the clusters that are expected to report, and when each last did. `flotilla delete cluster/NAME` retires one
    ///
    /// Example: `flotilla reporter list`
    List(Query),
}

/// Send the images of all pods and workloads to the registry, whenever it asks for them.
///
/// The registry needs a document of the kind `cluster` with this name, and the account needs the permission `report`.
///
/// Example: `flotilla reporter run --cluster prod-eu --url https://registry.example.com --user prod-eu`
#[derive(Debug, clap::Args)]
pub(super) struct ReporterArguments {
    /// The name of this cluster at the registry
    #[arg(long, env = "FLOTILLA_CLUSTER", value_name = "NAME", value_parser = cluster)]
    cluster: String,

    /// How to reach the API server; default: as the ServiceAccount of this pod
    #[arg(long, value_name = "FILE", value_parser = path::option())]
    kubeconfig: Option<PathBuf>,

    /// Report once and exit
    #[arg(long)]
    once: bool,

    #[command(flatten)]
    node: Node,
}

/// Parses the name of a cluster, or of its document.
pub(super) fn cluster(text: &str) -> Result<String, &'static str> {
    let name = bare(text).trim_start_matches("cluster/");
    is_name(name)
        .then(|| name.to_owned())
        .ok_or("expected lower-case letters, digits, dots and hyphens, such as prod-eu")
}

impl ReporterCommand {
    pub(super) fn run(self) -> anyhow::Result<()> {
        api::run(async {
            match self {
                Self::Run(ReporterArguments { cluster, kubeconfig, once, node }) => {
                    Reporter { cluster, kubeconfig, once, node }.run().await
                }
                Self::List(query) => list(&query).await,
            }
        })
    }
}

async fn list(query: &Query) -> anyhow::Result<()> {
    let (all, _): (ReportingClusters, _) = query.node.get("/api/v1/clusters").await?;
    if all.clusters.is_empty() {
        return say_empty(&all, query.json, "no cluster is expected to report: apply a document with `kind: cluster`");
    }
    query.show(&all, clusters)
}

fn clusters(all: &ReportingClusters) -> String {
    let mut table = table(["cluster", "images", "last report", "state"]).verdict(&["state"]);
    for one in &all.clusters {
        let last = one.reported_at.as_deref().unwrap_or("never");
        table.add_row([
            one.name.as_str(),
            &one.images.to_string(),
            last,
            if one.silent { "silent: retention is paused" } else { "reporting" },
        ]);
    }
    table.trim_fmt()
}
