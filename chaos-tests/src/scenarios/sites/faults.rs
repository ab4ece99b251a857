//! Interrupts the transfers of large blobs, and counts how much crosses the link.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::SitePair;
use super::position::{TIMEOUT, caught_up};
use super::promise::PromiseWatch;
use super::releases::ReleaseStream;
use crate::cluster::Cluster;
use crate::scenarios::MIB;
use crate::wait::with_retries;

/// The size of a large blob, and how much of it has crossed the link when the fault begins.
const BLOB_BYTES: u64 = 16 * MIB;
const FAULT_AT_BYTES: u64 = BLOB_BYTES / 2;

/// What headers, lost packets and requests may add to the content. A blob that begins again adds about 50.
const OVERHEAD_PERCENT: u64 = 25;

const RESET_FOR: Duration = Duration::from_secs(1);

/// Longer than a follower waits on a silent connection.
const SILENT_FOR: Duration = Duration::from_secs(17);

#[derive(Clone, Copy, PartialEq, Eq)]
enum TransferFault {
    SourceLeader,
    Reset,
    BothLeaders,
    Silence,
}

const FAULTS: [(TransferFault, &str); 4] = [
    (TransferFault::SourceLeader, "the source's leader is killed"),
    (TransferFault::Reset, "connections are reset"),
    (TransferFault::BothLeaders, "both leaders are killed"),
    (TransferFault::Silence, "the link is silent"),
];

/// Injects the faults in turn, each inside a blob of its own.
pub(super) async fn inject(
    sites: &SitePair,
    releases: &ReleaseStream<'_>,
    watch: &PromiseWatch,
    duration: Duration,
) -> Result<()> {
    let a = sites.a.client();
    let b = sites.b.client();
    caught_up(&a, &b).await?;
    let end = Instant::now() + duration;
    for number in (0..).take_while(|number| *number < FAULTS.len() || Instant::now() < end) {
        let (fault, name) = FAULTS[number % FAULTS.len()];
        let sent_before = sites.link.sent_bytes()?;
        let content_before = releases.content_bytes();
        let large = releases.push_large(number as u64, BLOB_BYTES).await?;
        let crossed = with_retries(TIMEOUT, "half of a blob crosses the link", async || {
            let crossed = sites.link.sent_bytes()? - sent_before;
            ensure!(crossed >= FAULT_AT_BYTES, "only {crossed} bytes have");
            Ok(crossed)
        })
        .await?;
        ensure!(crossed < BLOB_BYTES, "the blob has crossed the link before the fault, which proves nothing");
        // It is on its way.
        b.manifest(&large.repository, &large.tag).await?.expect(&[503])?;
        fault.strike(sites, watch).await?;

        let healed = Instant::now();
        caught_up(&a, &b).await?;
        let sent = sites.link.sent_bytes()? - sent_before;
        let content = releases.content_bytes() - content_before;
        println!("{name}: {}, caught up after {:.1?}", traffic(sent, content), healed.elapsed());
        // Only the follower's leader has the beginning of the blob.
        let repeated = if fault == TransferFault::BothLeaders { BLOB_BYTES } else { 0 };
        let allowed = content + content * OVERHEAD_PERCENT / 100 + repeated;
        ensure!(sent <= allowed, "more than {allowed} bytes have crossed the link, so content was fetched again");
        watch.sees_progress().await?;
    }
    Ok(())
}

pub(super) fn traffic(sent_bytes: u64, content_bytes: u64) -> String {
    let [sent, content] = [sent_bytes, content_bytes].map(|bytes| bytes as f64 / MIB as f64);
    format!("{sent:.1} MiB over the link for {content:.1} MiB of content ({:.2})", sent / content)
}

impl TransferFault {
    async fn strike(self, sites: &SitePair, watch: &PromiseWatch) -> Result<()> {
        match self {
            Self::SourceLeader => replace_leader(&sites.a).await,
            Self::Reset => sites.link.reset_for(RESET_FOR).await,
            Self::BothLeaders => {
                tokio::try_join!(replace_leader(&sites.a), watch.excusing(replace_leader(&sites.b))).map(drop)
            }
            Self::Silence => sites.link.silence_for(SILENT_FOR).await,
        }
    }
}

/// Kills the leader, and starts it again when another node leads.
async fn replace_leader(cluster: &Cluster) -> Result<()> {
    let leader = cluster.leader().await?;
    leader.kill();
    cluster.leader().await?;
    leader.restart()?;
    cluster.wait_ready(TIMEOUT).await
}
