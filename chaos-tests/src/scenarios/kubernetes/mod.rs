//! The Helm chart in a real Kubernetes cluster ([`crate::machines`]). Each scenario gets a new cluster.

mod argo;
mod backups;
mod clusters;
mod dead_machine;
mod documents;
mod faults;
mod flux;
mod installation;
mod load;
mod manual;
mod mirror;
mod models;
mod operations;
mod permissions;
mod platforms;
mod pod_logins;
mod published;
mod recipes;
mod restricted;
mod robots;
mod scanner;
mod second_site;
mod shrinking;
mod sick_node;
mod spreading;
mod stop_all;
mod traefik;
mod webhooks;
mod zones;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clap::{Args, ValueEnum};

use crate::machines::{Machines, Options};
use crate::tools;
use installation::Installation;

/// How long something may take that takes seconds on an idle computer.
const SOON: Duration = Duration::from_secs(120);

/// Which scenario runs, and with what.
#[derive(Debug, Args)]
pub struct Choice {
    scenario: Scenario,
    /// How many machines the cluster has. `dead-machine` installs as many nodes.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(3..=7))]
    machines: u8,
    /// The archive of `make image`. Default: an image with the program that the other scenarios run.
    #[arg(long, env = "FLOTILLA_IMAGE")]
    image: Option<PathBuf>,
    /// The older release that `stop-all` begins with: a folder with the program `flotilla` and its `chart`, as
    /// `tests/tools/build-release` makes it.
    #[arg(long, value_name = "FOLDER", required_if_eq("scenario", "stop-all"))]
    from: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Scenario {
    /// A pod runs a pushed image, the webhooks deny another, and the Service survives a dead machine.
    Short,
    /// Measures the installation, restarts, and for how long clients and the webhooks suffer from a dead machine.
    DeadMachine,
    /// Pushes through the Service recover from one-way cuts between the pods, and from a disk that hangs.
    SickNode,
    /// Machines in three zones pull from the node in their own zone, and from another one when that node fails.
    Zones,
    /// Upgrades from the previous release under load, rolls back, and upgrades again.
    Upgrade,
    /// A rolling upgrade from an older release halts without harm, and stopping all pods completes it.
    StopAll,
    /// From three nodes to five, three, one and three.
    Scaling,
    /// `replicas` is lowered under load: from seven to three, with the first node down, by mistake, and with an only copy.
    Shrinking,
    /// One volume is lost under load, and then all of them.
    LostVolume,
    /// A machine is drained under load. The disruption budget protects the others.
    Drain,
    /// All machines lose power during pushes.
    PowerCut,
    /// Logins and retention rules ask the API server. Clients do not notice when it hangs.
    ApiServer,
    /// Retention spares what a second cluster reports, and pauses while that cluster is switched off.
    Clusters,
    /// Kubelets pull private images without a Secret.
    PodLogins,
    /// The CronJob writes a backup, from which a new installation is restored.
    Backups,
    /// The declared documents arrive during an upgrade and while a machine is off. Mistakes and changes by hand are reported.
    Documents,
    /// With the scanner, a clean image starts and a vulnerable one does not. A new CVE raises the alert, but stops nothing.
    Scanner,
    /// The steps of Argo CD, for the `Application` in the manual.
    Argo,
    /// The controllers of Flux, with the objects in the manual. Needs `tests/tools/build-flux`.
    Flux,
    /// A second release follows the first, and they switch over and back.
    SecondSite,
    /// The nodes run without roles, and then with narrow ones and `node-setup` in another namespace.
    Restricted,
    /// Uninstalling leaves nothing on the machines, and installing again brings the images back.
    Uninstall,
    /// A pod mounts a model that the nodes fetch with the password from a credential helper.
    Models,
    /// With containerd 1 and 2, a blocked image of an upstream and one in its cooldown do not start, although the origin has them.
    Mirror,
    /// The commands in `docs/install` work.
    Manual,
    /// Machines, pods and Services only have IPv6 addresses.
    Ipv6,
    /// The pods get a user id as from OpenShift.
    RandomUser,
    /// The scheduler spreads the pods in busy clusters. Crowded nodes and waiting pods are reported, and a node can be moved.
    Spreading,
    /// With the values for k3s, a large and slow push passes through Traefik.
    Traefik,
    /// Upgrades work after the edit that AKS makes to webhooks.
    Aks,
    /// The scripts of the release workflow publish to a node, from which the chart is installed. Needs a static program.
    Published,
}

/// Runs a scenario. Needs the programs of `make tools`, and must be [enclosed](super::enclosed_for_machines).
pub async fn kubernetes(Choice { scenario, machines, image, from }: Choice, seed: u64) -> anyhow::Result<()> {
    let [helm] = tools::find(["helm"])?;
    // The short scenario checks an order of events, which must not depend on the speed of this computer.
    // After a long hang of the API server, Kubernetes may declare all machines dead, which empties every Service.
    let keeps_machines = matches!(scenario, Scenario::Short | Scenario::ApiServer);
    let node_grace = Duration::from_secs(if keeps_machines { 3600 } else { 50 });
    let began = Instant::now();
    // Before 2.1, containerd waits 30 seconds for a node that drops packets, whatever hosts.toml says.
    let containerd_2 = scenario == Scenario::Zones;
    let options = Options { machines, ipv6_only: scenario == Scenario::Ipv6, node_grace, containerd_2 };
    let cluster = Machines::start(options).await?;
    println!("start a cluster of {machines} machines ({:.1} s)", began.elapsed().as_secs_f64());
    let mut on = Installation::new(cluster, helm, seed);
    let result = run(scenario, &mut on, image, from).await;
    on.cluster.judged(result).await
}

async fn run(
    scenario: Scenario,
    on: &mut Installation,
    image: Option<PathBuf>,
    from: Option<PathBuf>,
) -> anyhow::Result<()> {
    if scenario != Scenario::Published {
        super::say("load the image", on.load_image(image)).await?;
    }
    match scenario {
        Scenario::Short => dead_machine::short(on).await,
        Scenario::DeadMachine => dead_machine::measure(on).await,
        Scenario::SickNode => sick_node::sick_node(on).await,
        Scenario::Zones => zones::zones(on).await,
        Scenario::Upgrade => operations::upgrade(on).await,
        Scenario::StopAll => stop_all::stop_all(on, &from.context("--from is missing")?).await,
        Scenario::Scaling => operations::scaling(on).await,
        Scenario::LostVolume => faults::lost_volume(on).await,
        Scenario::Drain => operations::drain(on).await,
        Scenario::PowerCut => faults::power_cut(on).await,
        Scenario::ApiServer => faults::api_server(on).await,
        Scenario::Clusters => clusters::clusters(on).await,
        Scenario::PodLogins => pod_logins::pod_logins(on).await,
        Scenario::Backups => backups::backups(on).await,
        Scenario::Documents => documents::documents(on).await,
        Scenario::Shrinking => shrinking::shrinking(on).await,
        Scenario::Scanner => scanner::scanner(on).await,
        Scenario::Argo => argo::argo(on).await,
        Scenario::Flux => flux::flux(on).await,
        Scenario::SecondSite => second_site::second_site(on).await,
        Scenario::Restricted => restricted::restricted(on).await,
        Scenario::Uninstall => operations::uninstall(on).await,
        Scenario::Models => models::models(on).await,
        Scenario::Mirror => mirror::mirror(on).await,
        Scenario::Manual => manual::manual(on).await,
        Scenario::Ipv6 => platforms::ipv6(on).await,
        Scenario::RandomUser => platforms::random_user(on).await,
        Scenario::Spreading => spreading::spreading(on).await,
        Scenario::Traefik => traefik::traefik(on).await,
        Scenario::Aks => platforms::aks(on).await,
        Scenario::Published => published::published(on).await,
    }
}
