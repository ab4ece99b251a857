//! `chaos-tests`: each scenario against real nodes on this machine.

use std::path::PathBuf;
use std::process::ExitCode;

use chaos_tests::life::{LifeOptions, TwoSitesOptions, life, restores, two_sites};
use chaos_tests::scenarios::{
    self, AdmissionSize, CatchUp, KubernetesChoice, PagesOptions, PlantedPart, RolloutOptions,
};
use clap::{Parser, Subcommand};

#[derive(Debug, Parser)]
#[command(about = "Tests of real Flotilla processes under faults")]
struct Arguments {
    /// Seed for all random choices, to repeat a run.
    #[arg(long, global = true, env = "FLOTILLA_SEED")]
    seed: Option<u64>,
    /// This process is in namespaces of its own.
    #[arg(long, hide = true)]
    inside: bool,
    #[command(subcommand)]
    scenario: Scenario,
}

#[derive(Debug, Subcommand)]
enum Scenario {
    /// Injects all faults in random order while clients push and pull: nothing is lost, stale or different.
    Run {
        #[arg(long, default_value_t = 60)]
        minutes: u64,
    },
    /// Generates whole lives of images, with signatures, the cache, pods, blocks, retention and backups: no rule is broken.
    Life(LifeOptions),
    /// Generates bad weeks of two sites, with switches, restores, changes of accounts, full disks and cut links: no rule is broken.
    TwoSites(TwoSitesOptions),
    /// Generates restores of one site, or of one of two, while Git, CI and owners go on: the result is that of a quiet restore.
    Restores(TwoSitesOptions),
    /// Kills the leader during pushes: they continue within 5 s, and no acknowledged push is lost.
    KillLeader {
        #[arg(long, default_value_t = 20)]
        times: u32,
    },
    /// Freezes the leader during pushes, like a machine without power: they continue within 5 s, and none is lost.
    FreezeLeader {
        #[arg(long, default_value_t = 20)]
        times: u32,
    },
    /// Measures how long writes pause when the leader dies or falls silent, beside etcd.
    Failover {
        #[arg(long, default_value_t = 7)]
        times: u32,
    },
    /// Stops the leader during pushes: it hands over, and the median gap is under half a second.
    Handover {
        #[arg(long, default_value_t = 20)]
        times: u32,
    },
    /// Grows from three to five nodes and shrinks again, under load: no pull fails, no push is lost.
    Grow,
    /// A node loses its disk under load and is replaced with one command; all copies are restored.
    LostDisk,
    /// Six nodes in three zones lose a whole zone: every blob can be read.
    Zones,
    /// Backs up a registry while its leader is killed, and restores it.
    Backup {
        /// Images.
        #[arg(long, default_value_t = 1000)]
        images: usize,
    },
    /// Measures a registry with a million tags: start, snapshot, catch-up, memory, disk, retention.
    Million {
        #[arg(long, default_value_t = 200_000)]
        manifests: usize,
    },
    /// Kills all nodes at once during pushes: every acknowledged push can be read within 10 s.
    KillAll {
        #[arg(long, default_value_t = 20)]
        times: u32,
    },
    /// A stopped node misses many writes and catches up with a snapshot.
    CatchUp {
        #[arg(long, default_value_t = 10_000)]
        writes: usize,
        #[arg(long, default_value_t = 1_000)]
        snapshot_every: usize,
        #[arg(long, default_value_t = 500)]
        keep: usize,
    },
    /// A large blob is pushed to one node and pulled from another, with little memory.
    BigBlob {
        #[arg(long, default_value_t = 2_048)]
        mib: u64,
    },
    /// A layer of a model is cached, pulled in parallel ranges and exported while nodes are killed.
    BigModel {
        #[arg(long, default_value_t = 5_120)]
        mib: u64,
    },
    /// Two of three nodes are down: pulls continue, pushes are refused at once, and the cluster recovers by itself.
    NoQuorum,
    /// Nodes are killed while a client watches: it sees every change once and in order.
    Watch {
        #[arg(long, default_value_t = 10_000)]
        changes: usize,
        #[arg(long, default_value_t = 10)]
        kills: usize,
    },
    /// Two clients change a tag under the same condition: exactly one succeeds each time.
    Races {
        #[arg(long, default_value_t = 1_000)]
        times: usize,
    },
    /// Pushes at the end of the grace period during garbage collection: no push loses a blob without an error.
    Garbage {
        #[arg(long, default_value_t = 2_000)]
        pushes: usize,
        /// Kill all nodes at once from time to time.
        #[arg(long)]
        kills: bool,
    },
    /// Admission reviews at a steady rate while tags move, a policy changes and the leader is killed.
    Admission {
        #[arg(long, default_value_t = 100_000)]
        reviews: u64,
        #[arg(long, default_value_t = 10)]
        kills: u64,
    },
    /// Reviews signed images for the first time, and after a restart: at most twice as slow as without signatures.
    Signatures {
        #[arg(long, default_value_t = 10_000)]
        images: usize,
    },
    /// Measures the scanner with many scanned images: it starts no Trivy for them, and a new push overtakes its round.
    Scanner {
        #[arg(long, default_value_t = 10_000)]
        images: usize,
    },
    /// Installs the Helm chart in a real Kubernetes cluster on this machine, and runs a scenario there.
    Kubernetes(KubernetesChoice),
    /// One of three nodes runs the program of another architecture: leaders are killed under load, and the states agree.
    Mixed {
        /// That program, or a script that runs it with an emulator.
        program: PathBuf,
    },
    /// Upgrades five nodes of the previous release one by one under load, and back again: no pull fails, no push is lost.
    Upgrade,
    /// Compares the results of `flotilla drill` with those of an independent client.
    Drill {
        #[arg(long, default_value_t = 5)]
        times: u32,
    },
    /// Machines die behind HAProxy, configured as in the manual: requests fail for at most 5 s, and slow ones continue.
    Haproxy {
        #[arg(long, default_value_t = 3)]
        times: u32,
    },
    /// Damages blobs on disk: clients get the right bytes or an error, and the scrub repairs the files.
    Damage,
    /// Kills all nodes and cuts the power during pushes, and does the same to another registry. Then does both while a
    /// node rewrites its state.
    Crash {
        #[arg(long, default_value_t = 10)]
        times: u32,
        /// The program of distribution, for example /usr/bin/docker-registry.
        #[arg(long)]
        other: Option<PathBuf>,
    },
    /// Runs scenarios against a program with bugs that they must find.
    Planted {
        /// The program, built with `--features planted-bugs`.
        program: PathBuf,
        /// Only plant some of the bugs.
        #[arg(long)]
        only: Option<PlantedPart>,
    },
    /// Something else fills the disks to the last byte: pulls continue, and pushes do once there is space.
    FullDisk,
    /// Nodes with wrong addresses, copied, foreign and removed data directories; last copies; growth.
    Membership,
    /// Strangers are refused with the reason, and the cluster secret is rotated under load.
    Peers,
    /// Five nodes share the blobs and two are killed; settings for the number of copies; lost disks.
    Placement,
    /// CI pushes many images under new tags: retention rules keep a small disk from filling up.
    CiPushes {
        #[arg(long, default_value_t = 10_000)]
        pushes: usize,
    },
    /// Ages a node and its follower under a steady load: threads, open files, memory and disk level off.
    Age {
        /// At least 5m. Below 30m, the nodes have not levelled off yet, so their growth is only shown.
        #[arg(long, default_value = "30m")]
        duration: humantime::Duration,
    },
    /// A robot harms many tags while others push and the leader is killed: one undo takes it all back.
    Incident {
        #[arg(long, default_value_t = 3_000)]
        tags: usize,
    },
    /// A cluster follows another over a bad link while leaders are killed: its tags are exact, and hand-overs lose nothing.
    SecondSite {
        /// How long to inject faults. Each kind occurs at least once.
        #[arg(long, default_value = "60s")]
        duration: humantime::Duration,
    },
    /// Runs the commands of docs/site-loss.md, and checks what the page says about them.
    SiteLoss,
    /// Measures the reports of many Kubernetes clusters: unchanged ones write nothing to the log.
    Reporters {
        #[arg(long, default_value_t = 50)]
        clusters: usize,
        /// How many images each cluster uses.
        #[arg(long, default_value_t = 5_000)]
        images: usize,
    },
    /// Measures pages and searches with large and many scans and SBOMs.
    Reports {
        /// How many images run.
        #[arg(long, default_value_t = 1000)]
        images: usize,
    },
    /// Measures the index of images: searches, a restart, a new scan, memory, and pulls while it is built.
    Search {
        /// How many images there are, each with 500 packages and 300 findings.
        #[arg(long, default_value_t = 1000)]
        images: usize,
    },
    /// Checks every web page in a browser, and tries each action with each kind of account.
    Pages(PagesOptions),
    /// Imports multi-platform images from a registry that limits pulls, in several runs.
    LimitedImport {
        #[arg(long, default_value_t = 300)]
        tags: usize,
        #[arg(long, default_value_t = 100)]
        pulls: usize,
    },
    /// Imports images from docker-registry while clients use it. The import and the leader are killed halfway.
    Import {
        #[arg(long, default_value_t = 1000)]
        images: usize,
    },
    /// Many clients pull images of another registry: each is fetched once, and the cache stays within its quota.
    Upstreams {
        #[arg(long, default_value_t = 200)]
        clients: usize,
        /// The size of the image that all of them pull.
        #[arg(long, default_value_t = 500)]
        mib: usize,
        #[arg(long, default_value_t = 1024)]
        quota_mib: usize,
    },
    /// Many machines log in and pull the same image at once: no pull fails, few requests go elsewhere, and memory stays low.
    Rollout(RolloutOptions),
    /// One node is half dead in each of several ways: measures how soon the others work, and it withdraws. Needs root.
    SickNode,
    /// Far more clients than the nodes can serve: no node withdraws or hands over.
    Overload {
        #[arg(long, default_value_t = 10)]
        minutes: u64,
        /// Limit each node to this share of a core, with fewer clients. Needs root.
        #[arg(long)]
        cpu_percent: Option<u32>,
    },
    /// One robot floods each pool of a node in turn: another client's p99 stays below a second, and no probe fails.
    Fairness {
        /// The duration of each flood.
        #[arg(long, default_value_t = 10)]
        seconds: u64,
    },
    /// Many clients push and pull at the same time.
    Clients {
        #[arg(long, default_value_t = 200)]
        count: usize,
    },
}

impl Scenario {
    /// Whether it mounts disks, or changes the network.
    fn is_enclosed(&self) -> bool {
        matches!(
            self,
            Self::Run { .. }
                | Self::Kubernetes(_)
                | Self::Crash { .. }
                | Self::FullDisk
                | Self::SickNode
                | Self::Haproxy { .. }
                | Self::CiPushes { .. }
                | Self::SecondSite { .. }
        )
    }
}

#[tokio::main]
async fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let result = match arguments.scenario.is_enclosed() && !arguments.inside {
        true if matches!(arguments.scenario, Scenario::Kubernetes(_)) => {
            scenarios::enclosed_for_machines(std::env::args().skip(1)).await.map_err(|error| format!("{error:#}"))
        }
        true => scenarios::enclosed(std::env::args().skip(1)).await.map_err(|error| format!("{error:#}")),
        false => {
            let seed = arguments.seed.unwrap_or_else(rand::random);
            println!("seed {seed}");
            run(arguments.scenario, seed).await.map_err(|error| format!("(seed {seed}): {error:#}"))
        }
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(reason) => {
            eprintln!("FAILED {reason}");
            ExitCode::FAILURE
        }
    }
}

async fn run(scenario: Scenario, seed: u64) -> anyhow::Result<()> {
    match scenario {
        Scenario::Run { minutes } => scenarios::long_run(minutes, seed).await,
        Scenario::Life(options) => life(&options, seed).await,
        Scenario::TwoSites(options) => two_sites(&options, seed).await,
        Scenario::Restores(options) => restores(&options, seed).await,
        Scenario::KillLeader { times } => scenarios::kill_leader(times, seed).await,
        Scenario::FreezeLeader { times } => scenarios::freeze_leader(times, seed).await,
        Scenario::Failover { times } => scenarios::failover(times).await,
        Scenario::Handover { times } => scenarios::handover(times, seed).await,
        Scenario::Grow => scenarios::grow(seed).await,
        Scenario::LostDisk => scenarios::lost_disk(seed).await,
        Scenario::Zones => scenarios::zones(seed).await,
        Scenario::Backup { images } => scenarios::backup(images, seed).await,
        Scenario::Million { manifests } => scenarios::million(manifests, seed).await,
        Scenario::KillAll { times } => scenarios::kill_all(times, seed).await,
        Scenario::CatchUp { writes, snapshot_every, keep } => {
            scenarios::catch_up(CatchUp { writes, snapshot_every, keep }, seed).await
        }
        Scenario::BigBlob { mib } => scenarios::big_blob(mib, seed).await,
        Scenario::BigModel { mib } => scenarios::big_model(mib, seed).await,
        Scenario::NoQuorum => scenarios::no_quorum(seed).await,
        Scenario::Watch { changes, kills } => scenarios::watch(changes, kills).await,
        Scenario::Races { times } => scenarios::races(times).await,
        Scenario::Garbage { pushes, kills } => scenarios::garbage(pushes, kills, seed).await,
        Scenario::Admission { reviews, kills } => scenarios::admission(AdmissionSize { reviews, kills }).await,
        Scenario::Kubernetes(choice) => scenarios::kubernetes(choice, seed).await,
        Scenario::Scanner { images } => scenarios::scanner(images).await,
        Scenario::Signatures { images } => scenarios::signatures(images).await,
        Scenario::Mixed { program } => scenarios::mixed(&program, seed).await,
        Scenario::Upgrade => scenarios::upgrade(seed).await,
        Scenario::Drill { times } => scenarios::drill(times, seed).await,
        Scenario::Haproxy { times } => scenarios::haproxy(times, seed).await,
        Scenario::Damage => scenarios::damage::damage().await,
        Scenario::Crash { times, other } => scenarios::crash(times, other, seed).await,
        Scenario::Planted { program, only } => scenarios::planted(&program, only, seed).await,
        Scenario::FullDisk => scenarios::full_disk(seed).await,
        Scenario::Membership => scenarios::membership::membership().await,
        Scenario::Peers => scenarios::peers::peers().await,
        Scenario::Placement => scenarios::placement::placement().await,
        Scenario::CiPushes { pushes } => scenarios::ci_pushes(pushes, seed).await,
        Scenario::Age { duration } => scenarios::age(duration.into(), seed).await,
        Scenario::Incident { tags } => scenarios::incident(tags, seed).await,
        Scenario::SecondSite { duration } => scenarios::second_site(duration.into(), seed).await,
        Scenario::SiteLoss => scenarios::site_loss().await,
        Scenario::Reporters { clusters, images } => scenarios::reporters(clusters, images).await,
        Scenario::Reports { images } => scenarios::reports(images).await,
        Scenario::Search { images } => scenarios::search(images).await,
        Scenario::Pages(options) => scenarios::pages(options).await,
        Scenario::Upstreams { clients, mib, quota_mib } => scenarios::upstreams(clients, mib, quota_mib, seed).await,
        Scenario::LimitedImport { tags, pulls } => scenarios::limited_import(tags, pulls).await,
        Scenario::Import { images } => scenarios::import(images, seed).await,
        Scenario::Rollout(options) => scenarios::rollout(options, seed).await,
        Scenario::SickNode => scenarios::sick_node().await,
        Scenario::Overload { minutes, cpu_percent } => scenarios::overload(minutes, cpu_percent).await,
        Scenario::Fairness { seconds } => scenarios::fairness::fairness(seconds).await,
        Scenario::Clients { count } => scenarios::clients(count, seed).await,
    }?;
    println!("passed");
    Ok(())
}
