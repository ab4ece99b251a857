//! The copies that other nodes get of an upload while it arrives.

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use chaos_tests::client::{Client, path_of};
use chaos_tests::cluster::{Cluster, Node, Options};
use chaos_tests::image::{random_bytes, sha256};
use chaos_tests::nemesis::Paused;
use chaos_tests::wait::until_ok;

use crate::fixture::{SOON, on_cluster_with};

/// Each upload chooses which node comes first in its chain. With this many, both orders occur.
const UPLOADS: usize = 16;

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

#[test]
fn copies_follow_their_upload_and_a_node_that_hangs_holds_up_no_push() -> Result<()> {
    // No copy is given up for its silence while this test runs.
    on_cluster_with(Options::with_args(["--body-timeout", "10m"]), async |cluster| {
        let owner = cluster.leader().await?;
        let others: Vec<_> = cluster.nodes().iter().filter(|node| node.name != owner.name).collect();
        let client = cluster.client_of(owner);
        // Copies only go to nodes that the owner has heard from.
        cluster.settled(&[owner, others[0], others[1]], SOON).await?;

        let cancelled = Upload::begin(&client).await?;
        have_copies(cluster, &others, 1).await?;
        client.delete(path_of(&cancelled.location)).await?.expect(&[204])?;
        have_copies(cluster, &others, 0).await?;

        let finished = Upload::begin(&client).await?;
        have_copies(cluster, &others, 1).await?;
        finished.finish(&client).await?;
        // Only a seal ends a copy this soon, and one that is refused is logged.
        have_copies(cluster, &others, 0).await?;
        until_ok(SOON, "all nodes have the blob", async || {
            others.iter().all(|node| finished.is_on(node)).then_some(()).context("a file is missing")
        })
        .await?;
        ensure!(cluster.nodes().iter().all(|node| !node.log().contains("gave up the copy")), "a copy was not sealed");

        let uploads = futures::future::try_join_all((0..UPLOADS).map(|_| Upload::begin(&client))).await?;
        have_copies(cluster, &others, UPLOADS).await?;
        let _paused = Paused::begin(&others[..1])?;
        futures::future::try_join_all(uploads.iter().map(|upload| upload.finish(&client))).await?;
        ensure!(uploads.iter().all(|upload| upload.is_on(others[1])), "acknowledged without a second copy");
        ensure!(!owner.log().contains("gave up the copy"), "the pushes waited until the node was given up");
        Ok(())
    })
}

async fn have_copies(cluster: &Cluster, nodes: &[&Node], wanted: usize) -> Result<()> {
    until_ok(SOON, &format!("each other node has {wanted} copies"), async || {
        for node in nodes {
            let copies = cluster.metric(node, "flotilla_upload_copies").await?;
            ensure!(copies == wanted as f64, "{} has {copies}", node.name);
        }
        Ok(())
    })
    .await
}
