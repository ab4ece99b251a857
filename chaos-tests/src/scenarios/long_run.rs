//! All faults in random order, while clients push, pull, watch, and move and delete a tag. The seed determines the order.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::load::Load;
use super::sick_node::all_fit;
use super::{all, names};
use crate::checkers::Outage;
use crate::cluster::{Cluster, Node, Options, binary};
use crate::disk::Disk;
use crate::fixture::{self, flotilla, has_voters};
use crate::history::{History, Operation};
use crate::image::sha256;
use crate::nemesis::{Cut, FullDisk, Paused, Sickness, Slow, Syncs, kill_all};
use crate::tools;
use crate::wait::until_ok;
use crate::workload::{Tags, random, until_served};

const WORKERS: usize = 2;

/// How long a worker rests after each push. The registry must not grow so much that a lost disk takes minutes to refill.
const PACE: Duration = Duration::from_millis(700);

/// Moving a tag makes garbage, which is deleted soon.
const SETTINGS: &str = "
kind: settings
garbage_grace: 30s
collect_untagged: [{repositories: '**', after: 30s}]
";

/// The size of each node's disk. It only takes up what the node writes.
const DISK_MIB: u64 = 16 << 10;

/// What faults change.
struct Machines {
    cluster: Cluster,
    /// The disk of each node, by name.
    disks: BTreeMap<String, Disk>,
    /// The releases that nodes may run.
    programs: [PathBuf; 2],
}

/// How long a new disk may take to get all blobs.
const REFILLED_WITHIN: Duration = Duration::from_secs(300);

/// How long the cluster may take to recover after a fault.
const HEALED_WITHIN: Duration = Duration::from_secs(60);

/// Pulls may still fail this long after a fault, because clients and nodes have connections that are broken.
const AFTERMATH: Duration = Duration::from_secs(5);

/// Sicknesses take long, so they take turns, and only one in this many faults is one.
const SICK_EVERY: u32 = 12;

/// A fault of the given node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    Kill,
    KillLeader,
    KillAll,
    /// One node after the other, faster than they can catch up.
    KillInTurn,
    Stop,
    /// It is stopped, and starts with another release, if there is one.
    ChangeRelease,
    Pause,
    /// The node reaches no other, and none reaches it.
    Isolate,
    /// It reaches no other, but they reach it.
    CannotCall,
    /// No other reaches it, but it reaches them.
    CannotBeCalled,
    /// Every fifth packet between nodes is lost.
    LosePackets,
    /// Packets between nodes queue, because the network is slow.
    DelayPackets,
    LoseDisk,
    FlipBits,
    /// Each sync takes a quarter of a second longer.
    SlowSyncs,
    /// The power of a node fails: whatever was not synced is lost.
    CutPower,
    /// Something else fills the disk.
    FillDisk,
    /// Syncs fail, so the node must stop.
    FailingSyncs,
    /// The clock of a node is up to an hour off.
    ClockJump,
    /// A member is drained, and is used again.
    Drain,
    /// A node is half dead for half a minute, and the others must keep working.
    Sick(Sickness),
}

impl Fault {
    const ALL: [Self; 20] = [
        Self::Kill,
        Self::KillLeader,
        Self::KillAll,
        Self::KillInTurn,
        Self::Stop,
        Self::ChangeRelease,
        Self::Pause,
        Self::Isolate,
        Self::CannotCall,
        Self::CannotBeCalled,
        Self::LosePackets,
        Self::DelayPackets,
        Self::LoseDisk,
        Self::FlipBits,
        Self::SlowSyncs,
        Self::CutPower,
        Self::FillDisk,
        Self::FailingSyncs,
        Self::ClockJump,
        Self::Drain,
    ];

    /// Whether it affects pulls from all nodes, and not just from one.
    fn is_everywhere(self) -> bool {
        matches!(self, Self::KillAll | Self::KillInTurn | Self::LosePackets | Self::DelayPackets)
    }
}

/// Injects faults for this many minutes. Only for [`enclosed`](super::enclosed) processes.
pub async fn long_run(minutes: u64, seed: u64) -> anyhow::Result<()> {
    let former = tools::previous_release()?;
    // A cluster that the current release has created may already store data that the former one cannot read.
    let options = Options { groups: true, clocks: true, binary: Some(former.clone()), ..Options::default() };
    let cluster = Cluster::start(options).await?;
    cluster.nodes().iter().for_each(Node::kill);
    let disks = cluster.nodes().iter().map(|node| Ok((node.name.clone(), Disk::under(&node.data_dir, DISK_MIB)?)));
    let disks = disks.collect::<anyhow::Result<_>>()?;
    let current = binary()?;
    cluster.nodes().iter().for_each(|node| node.set_program(&current));
    cluster.nodes().iter().try_for_each(Node::restart)?;
    cluster.wait_ready(HEALED_WITHIN).await?;
    let programs = [current, former];
    let machines = Machines { cluster, disks, programs };
    let result = rounds(&machines, Duration::from_secs(60 * minutes), seed).await;
    let Machines { cluster, disks, .. } = machines;
    // Processes keep their disks mounted.
    cluster.nodes().iter().for_each(Node::kill);
    drop(disks);
    cluster.judged(result)
}

async fn rounds(machines: &Machines, duration: Duration, seed: u64) -> anyhow::Result<()> {
    let cluster = &machines.cluster;
    let load = Load::start(cluster, seed, WORKERS, PACE);
    let history = &load.history;
    cluster.client().apply(SETTINGS).await?;
    let upkeep = Upkeep::start(cluster);
    let mut random = random(seed, 4, 0);
    let mut log = File::create(cluster.folder().join("faults.log"))?;
    let began = Instant::now();
    let mut outages = Vec::new();
    let mut counts = BTreeMap::new();
    let mut sicknesses = Sickness::ALL.into_iter().cycle();
    for round in (0_u32..).take_while(|_| began.elapsed() < duration) {
        let fault = if round.is_multiple_of(SICK_EVERY) {
            Fault::Sick(sicknesses.next().context("a sickness")?)
        } else {
            Fault::ALL[random.random_range(0..Fault::ALL.len())]
        };
        if matches!(fault, Fault::Sick(_)) {
            // The previous release may not know how to cope.
            outages.extend(return_to_current_release(machines, history).await?);
            all_fit(cluster).await?;
        }
        let node = cluster.node(random.random_range(0..cluster.nodes().len()));
        let lasts = Duration::from_millis(random.random_range(200..6_000));
        let from = history.now();
        // A fault may need any number of random values, but the next ones must not depend on this.
        let mut own = StdRng::seed_from_u64(random.random());
        let context = || format!("{fault:?} of {} for {lasts:.1?}, {from:.1?} after the start", node.name);
        writeln!(log, "{}", context())?;
        let pushed = load.pushed(Duration::ZERO, from);
        let affected = inject(machines, fault, node, lasts, &pushed, &mut own).await.with_context(context)?;
        cluster.wait_ready(HEALED_WITHIN).await.with_context(context)?;
        let until = history.now() + AFTERMATH;
        let affected = if fault.is_everywhere() { all(cluster) } else { vec![affected] };
        outages.extend(affected.iter().map(|node| Outage { node: node.name.clone(), from, until }));
        let pushed = load.pushed(from, history.now());
        until_served(cluster, history, &all(cluster), &pushed, HEALED_WITHIN).await.with_context(context)?;
        *counts.entry(fault).or_insert(0_u32) += 1;
    }
    println!("{} faults: {counts:?}", counts.values().sum::<u32>());
    outages.extend(return_to_current_release(machines, history).await?);
    super::upgrade::complete(cluster).await?;
    let pushed = load.pushed(Duration::ZERO, history.now());
    upkeep.end().await?;
    is_archived(&archive(cluster), &pushed)?;
    load.end(cluster, &outages).await
}

/// Restarts one node after the other with the current release.
async fn return_to_current_release(machines: &Machines, history: &History) -> anyhow::Result<Vec<Outage>> {
    let Machines { cluster, programs: [current, _], .. } = machines;
    let from = history.now();
    for node in cluster.nodes() {
        node.stop().await?;
        node.set_program(current);
        node.restart()?;
        cluster.wait_ready(HEALED_WITHIN).await?;
    }
    let until = history.now() + AFTERMATH;
    Ok(cluster.nodes().iter().map(|node| Outage { node: node.name.clone(), from, until }).collect())
}

/// Causes the fault and ends it. Returns the node that was affected. `pushed` are the images that must survive.
async fn inject<'a>(
    machines: &'a Machines,
    fault: Fault,
    node: &'a Node,
    lasts: Duration,
    pushed: &[Operation],
    random: &mut StdRng,
) -> anyhow::Result<&'a Node> {
    let Machines { cluster, disks, programs } = machines;
    let one = [node];
    let every = all(cluster);
    match fault {
        Fault::Kill => {
            node.kill();
            sleep(lasts).await;
            node.restart()?;
        }
        Fault::KillLeader => {
            let leader = cluster.leader().await?;
            leader.kill();
            sleep(lasts).await;
            leader.restart()?;
            return Ok(leader);
        }
        Fault::KillAll => {
            kill_all(cluster);
            every.iter().try_for_each(|node| node.restart())?;
        }
        Fault::KillInTurn => {
            for _ in 0..6 {
                let next = cluster.node(random.random_range(0..every.len()));
                next.kill();
                next.restart()?;
                sleep(lasts / 20).await;
            }
        }
        Fault::Stop => {
            node.stop().await?;
            sleep(lasts).await;
            node.restart()?;
        }
        Fault::ChangeRelease => {
            node.stop().await?;
            node.set_program(&programs[random.random_range(0..programs.len())]);
            node.restart()?;
        }
        Fault::Pause => {
            let paused = Paused::begin(&one)?;
            sleep(lasts).await;
            drop(paused);
        }
        Fault::Isolate => {
            let cuts = [Cut::calls(&one, &every)?, Cut::calls(&every, &one)?];
            sleep(lasts).await;
            drop(cuts);
        }
        Fault::CannotCall => {
            let cut = Cut::calls(&one, &every)?;
            sleep(lasts).await;
            drop(cut);
        }
        Fault::CannotBeCalled => {
            let cut = Cut::calls(&every, &one)?;
            sleep(lasts).await;
            drop(cut);
        }
        Fault::LosePackets => {
            let cut = Cut::lossy(&every, 0.2)?;
            sleep(lasts).await;
            drop(cut);
        }
        Fault::DelayPackets => {
            let slow = Slow::network(&every, 4_000_000)?;
            sleep(lasts).await;
            drop(slow);
        }
        Fault::Sick(sickness) => return Ok(sickness.hold(cluster).await?.0),
        Fault::LoseDisk => lose_disk(cluster, node).await?,
        Fault::FlipBits => flip_bits(cluster, node, pushed, random).await?,
        Fault::SlowSyncs => {
            let syncs = Syncs::slow(node, Duration::from_millis(250))?;
            sleep(lasts).await;
            drop(syncs);
        }
        Fault::CutPower => {
            node.kill();
            disks[&node.name].cut_power()?;
            sleep(lasts).await;
            node.restart()?;
        }
        Fault::FillDisk => {
            let full = FullDisk::of(node).await?;
            sleep(lasts).await;
            drop(full);
            // It stops if it could not write before it released its reserve. Until then, it may still say that it is ready,
            // but it can no longer read tags.
            until_ok(HEALED_WITHIN, "the node continues", async || {
                if !node.alive() {
                    node.restart()?;
                }
                Ok(cluster.client_of(node).get(&format!("/v2/{}/tags/list", Tags::REPOSITORY)).await?.expect(&[200])?)
            })
            .await?;
        }
        Fault::FailingSyncs => {
            let syncs = Syncs::failing(node)?;
            until_ok(HEALED_WITHIN, "the node stops because a sync failed", async || {
                ensure!(!node.alive(), "{} runs", node.name);
                Ok(())
            })
            .await?;
            drop(syncs);
            if !node.alive() {
                node.restart()?;
            }
        }
        Fault::ClockJump => {
            node.set_clock(random.random_range(-3_600..3_600))?;
            sleep(lasts).await;
            node.set_clock(0)?;
        }
        Fault::Drain => {
            let asked = usize::from(node.name == names(cluster)[0]);
            for arguments in [&["drain", &node.name][..], &["drain", "--undo", &node.name]] {
                until_ok(HEALED_WITHIN, "a member is drained", async || {
                    let (done, said) = fixture::node(cluster, asked, arguments).await?;
                    ensure!(done, "{said}");
                    Ok(())
                })
                .await?;
                sleep(lasts).await;
            }
        }
    }
    Ok(node)
}

/// Replaces the disk of a node with an empty one.
async fn lose_disk(cluster: &Cluster, lost: &Node) -> anyhow::Result<()> {
    // A second lost disk would be more than what is promised.
    cluster.wait_ready(HEALED_WITHIN).await?;
    cluster.settled(&all(cluster), HEALED_WITHIN).await?;
    lost.kill();
    lost.wipe()?;
    lost.restart()?;
    let asked = usize::from(lost.name == names(cluster)[0]);
    until_ok(HEALED_WITHIN, "the node replaces its predecessor", async || {
        let (done, said) = fixture::node(cluster, asked, &["replace", &lost.name]).await?;
        ensure!(done, "{said}");
        Ok(())
    })
    .await?;
    cluster.settled(&all(cluster), REFILLED_WITHIN).await?;
    has_voters(cluster, asked, cluster.nodes().len(), cluster.nodes().len()).await
}

/// Damages some of the pushed blobs on a disk, and waits until the scrub has repaired them. Other files may be garbage,
/// which is deleted instead.
async fn flip_bits(cluster: &Cluster, node: &Node, pushed: &[Operation], random: &mut StdRng) -> anyhow::Result<()> {
    let mut damaged = Vec::new();
    for push in pushed.sample(random, 5) {
        let digest = push.digest.as_deref().context("a digest")?;
        let manifest = cluster.client().manifest(&push.repository, digest).await?.expect(&[200])?.json();
        // The first layer is in the log, and has no file.
        let layer = manifest["layers"][1]["digest"].as_str().context("a layer")?.trim_start_matches("sha256:");
        let path = node.data_dir.join("blobs/sha256").join(&layer[..2]).join(layer);
        // The node may still be fetching it.
        let Ok(file) = OpenOptions::new().read(true).write(true).open(&path) else { continue };
        let at = random.random_range(0..file.metadata()?.len());
        let mut byte = [0];
        file.read_exact_at(&mut byte, at)?;
        file.write_all_at(&[byte[0] ^ 1], at)?;
        damaged.push(path);
    }
    println!("damaged {} files of {}", damaged.len(), node.name);
    let (done, said) = flotilla(&["scrub", "run", "--url", &node.url]).await?;
    ensure!(done, "{said}");
    until_ok(HEALED_WITHIN, "the damaged files are replaced", async || {
        for path in &damaged {
            let found = sha256(&fs::read(path)?);
            ensure!(path.ends_with(found.trim_start_matches("sha256:")), "{} is damaged", path.display());
        }
        Ok(())
    })
    .await
}

fn archive(cluster: &Cluster) -> PathBuf {
    cluster.folder().join("archive")
}

/// Checks that a backup has these images, and that all its blobs are intact.
fn is_archived(archive: &Path, pushed: &[Operation]) -> anyhow::Result<()> {
    let index = fs::read_to_string(archive.join("index.json"))?;
    for push in pushed {
        let name = format!("\"{}:{}\"", push.repository, push.tag);
        ensure!(index.contains(&name), "the last backup does not have {name}");
    }
    for file in fs::read_dir(archive.join("blobs/sha256"))? {
        let path = file?.path();
        let found = sha256(&fs::read(&path)?);
        ensure!(path.ends_with(found.trim_start_matches("sha256:")), "{} is damaged in the backup", path.display());
    }
    Ok(())
}

/// Backs up all images and deletes garbage, again and again.
struct Upkeep {
    is_over: Arc<AtomicBool>,
    task: JoinHandle<anyhow::Result<()>>,
}

impl Upkeep {
    fn start(cluster: &Cluster) -> Self {
        let is_over = Arc::new(AtomicBool::new(false));
        let urls = cluster.urls().join(",");
        let task = tokio::spawn(work(is_over.clone(), urls, archive(cluster).display().to_string()));
        Self { is_over, task }
    }

    async fn end(self) -> anyhow::Result<()> {
        self.is_over.store(true, Ordering::Relaxed);
        self.task.await?
    }
}

/// During a fault, both may fail. Without one, they must not.
async fn work(is_over: Arc<AtomicBool>, urls: String, archive: String) -> anyhow::Result<()> {
    let mut tried = 0;
    let mut exported = 0;
    let mut collected = 0;
    loop {
        let is_last = is_over.load(Ordering::Relaxed);
        let (is_exported, said) = flotilla(&["export", "--url", &urls, &archive]).await?;
        ensure!(is_exported || !is_last, "{said}");
        let (is_collected, said) = flotilla(&["gc", "run", "--url", &urls]).await?;
        ensure!(is_collected || !is_last, "{said}");
        (tried, exported, collected) =
            (tried + 1, exported + u32::from(is_exported), collected + u32::from(is_collected));
        if is_last {
            println!("{exported} exports and {collected} garbage collections in {tried} attempts");
            return Ok(());
        }
        sleep(Duration::from_secs(5)).await;
    }
}
