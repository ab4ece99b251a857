//! The copies that other nodes get of an upload while it arrives.

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use chaos_tests::client::{Client, path_of};
use chaos_tests::cluster::{Cluster, Node, Options};
use chaos_tests::image::{random_bytes, sha256};
use chaos_tests::wait::until_ok;
use futures::future::try_join_all;
use futures::{StreamExt as _, TryStreamExt as _, stream};

use crate::fixture::{SOON, block_on, on_cluster_with};

/// Each upload chooses which node comes first in its chain. With this many, both orders occur.
const UPLOADS: usize = 12;

/// The most chains that a node feeds.
const CHAINS_MAX: usize = 256;

/// What a node logs if a chain fails.
const GIVEN_UP: &str = "gave up the copy";

/// An open session that has all its bytes.
struct Upload {
    location: String,
    bytes: Bytes,
}

impl Upload {
    /// Sends two chunks. They are too large to stay in memory.
    async fn begin(client: &Client) -> Result<Self> {
        let bytes = random_bytes(&mut rand::rng(), 60_000);
        let mut location = client.open_upload("copies/app").await?;
        for chunk in [bytes.slice(..40_000), bytes.slice(40_000..)] {
            location = client.patch(&location, None, chunk).await?.expect(&[202])?.location()?;
        }
        Ok(Self { location, bytes })
    }

    async fn finish(&self, client: &Client) -> Result<()> {
        client.close_upload(&self.location, &sha256(&self.bytes), Bytes::new()).await?.expect(&[201])?;
        Ok(())
    }

    fn is_on(&self, node: &Node) -> bool {
        std::fs::read(node.blob_file(&sha256(&self.bytes))).is_ok_and(|file| file == self.bytes)
    }
}

/// The steps share a cluster, because starting one takes longer than all of them.
#[test]
#[ignore = "slow"]
fn every_upload_gets_its_copies_whatever_happens_to_its_chain() -> Result<()> {
    // No copy is given up for its silence while this test runs.
    on_cluster_with(Options::with_args(["--body-timeout", "10m"]), async |cluster| {
        let owner = cluster.leader().await?;
        let others: Vec<_> = cluster.nodes().iter().filter(|node| node.name != owner.name).collect();
        // Copies only go to nodes that the owner has heard from.
        cluster.settled(&[owner, others[0], others[1]], SOON).await?;
        let nodes = Nodes { cluster, owner, client: cluster.client_of(owner), others };
        nodes.copies_are_sealed_or_discarded_with_their_upload().await?;
        nodes.a_discarded_chunk_ends_the_chain().await?;
        nodes.idle_sessions_hold_a_limited_number_of_chains().await?;
        nodes.a_node_that_hangs_or_dies_holds_up_no_push().await
    })
}

#[test]
fn three_required_copies_exist_at_the_acknowledgement_even_if_a_node_refuses_chains() -> Result<()> {
    block_on(async {
        let mut cluster = Cluster::start(Options::with_args(["--min-copies", "3"])).await?;
        let result = push_to_a_node_with_little_room(&mut cluster).await;
        cluster.judged(result)
    })
}

async fn push_to_a_node_with_little_room(cluster: &mut Cluster) -> Result<()> {
    // A node accepts max-uploads × replicas copies, so this one accepts three.
    let small = cluster.node_mut(2);
    small.stop().await?;
    small.set_argument("--max-uploads", "1");
    small.restart()?;
    let owner = cluster.node(0);
    let all: Vec<_> = cluster.nodes().iter().collect();
    cluster.settled(&all, SOON).await?;
    let client = cluster.client_of(owner);
    let mut uploads = Vec::new();
    until_ok(SOON, "a copy is refused", async || {
        uploads.push(Upload::begin(&client).await?);
        let is_refusal = |line: &str| line.contains(GIVEN_UP) && line.contains("429 Too Many Requests");
        ensure!(owner.log().lines().any(is_refusal), "not among {} uploads", uploads.len());
        Ok(())
    })
    .await?;
    ensure!(cluster.metric(all[2], "flotilla_upload_copies").await? <= 3.0, "more copies than there is room for");
    for upload in uploads.iter().rev() {
        upload.finish(&client).await?;
        ensure!(all.iter().all(|node| upload.is_on(node)), "acknowledged without all copies");
    }
    Ok(())
}

struct Nodes<'a> {
    cluster: &'a Cluster,
    /// Has the sessions.
    owner: &'a Node,
    client: Client,
    others: Vec<&'a Node>,
}

impl Nodes<'_> {
    async fn copies_are_sealed_or_discarded_with_their_upload(&self) -> Result<()> {
        let uploads = self.begin(2).await?;
        self.have_copies(2).await?;
        self.client.delete(path_of(&uploads[0].location)).await?.expect(&[204])?;
        self.have_copies(1).await?;
        uploads[1].finish(&self.client).await?;
        self.have_copies(0).await?;
        self.all_have(&uploads[1]).await?;
        ensure!(self.cluster.nodes().iter().all(|node| !node.log().contains(GIVEN_UP)), "a seal was refused");
        Ok(())
    }

    async fn a_discarded_chunk_ends_the_chain(&self) -> Result<()> {
        let upload = Upload::begin(&self.client).await?;
        self.have_copies(1).await?;
        let surplus = Bytes::from_static(b"does not match the digest");
        self.client.close_upload(&upload.location, &sha256(&upload.bytes), surplus).await?.expect(&[400])?;
        self.have_copies(0).await?;
        upload.finish(&self.client).await?;
        self.all_have(&upload).await
    }

    async fn idle_sessions_hold_a_limited_number_of_chains(&self) -> Result<()> {
        let idle = self.begin(CHAINS_MAX + 10).await?;
        self.have_copies(CHAINS_MAX).await?;
        let further = Upload::begin(&self.client).await?;
        further.finish(&self.client).await?;
        self.all_have(&further).await?;
        self.have_copies(CHAINS_MAX).await?;
        for upload in idle {
            self.client.delete(path_of(&upload.location)).await?.expect(&[204])?;
        }
        self.have_copies(0).await
    }

    async fn a_node_that_hangs_or_dies_holds_up_no_push(&self) -> Result<()> {
        let uploads = self.begin(2 * UPLOADS).await?;
        self.have_copies(2 * UPLOADS).await?;
        let (while_it_hangs, after_its_death) = uploads.split_at(UPLOADS);
        let given_up = || self.owner.log().matches(GIVEN_UP).count();
        let before = given_up();
        self.others[0].pause()?;
        try_join_all(while_it_hangs.iter().map(|upload| upload.finish(&self.client))).await?;
        ensure!(given_up() == before, "the pushes waited until the node was given up");
        self.others[0].kill();
        try_join_all(after_its_death.iter().map(|upload| upload.finish(&self.client))).await?;
        ensure!(uploads.iter().all(|upload| upload.is_on(self.others[1])), "acknowledged without a second copy");
        Ok(())
    }

    /// One after the other, so that the load is too small to make a node look unreachable.
    async fn begin(&self, count: usize) -> Result<Vec<Upload>> {
        stream::iter(0..count).then(|_| Upload::begin(&self.client)).try_collect().await
    }

    async fn all_have(&self, upload: &Upload) -> Result<()> {
        until_ok(SOON, "all nodes have the blob", async || {
            self.others.iter().all(|node| upload.is_on(node)).then_some(()).context("a file is missing")
        })
        .await
    }

    async fn have_copies(&self, wanted: usize) -> Result<()> {
        until_ok(SOON, &format!("each other node has {wanted} copies"), async || {
            for node in &self.others {
                let copies = self.cluster.metric(node, "flotilla_upload_copies").await?;
                ensure!(copies == wanted as f64, "{} has {copies}", node.name);
            }
            Ok(())
        })
        .await
    }
}
