//! Measures what signatures add to a review that sees its image for the first time.

use std::time::Duration;

use anyhow::{Result, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};

use crate::client::Way;
use crate::cluster::{Cluster, Options};
use crate::fixture::{GROWN, on_own_cluster};
use crate::image::Image;
use crate::signing::Key;
use crate::webhooks::{Hook, pod};

/// How many images are pushed at a time.
const PUSHES: usize = 16;

/// By how much signatures may multiply the 99th percentile.
const SLOWER_MAX: f64 = 2.0;

/// Each has a repository and a policy of its name.
const NAMESPACES: [&str; 2] = ["plain", "signed"];

/// The namespace `plain` only requires that an image exists.
const POLICIES: &str = "
kind: settings
registry_names: [reg.example]
---
{kind: policy, name: plain, mode: enforce, namespaces: [plain], default: approve, rules: [{images: ['**'], verb: {require: {exists: true}}}]}
---
{kind: policy, name: signed, mode: enforce, namespaces: [signed], default: approve, rules: [{images: ['**'], verb: {require: {signed: [release]}}}]}
";

/// Reviews each of so many signed images once, and as many others without signatures in turns; and again after a restart.
///
/// # Errors
/// An image was denied, or signatures cost too much.
pub async fn signatures(images: usize) -> Result<()> {
    on_own_cluster(Options { webhooks: true, ..Options::default() }, async |cluster| {
        let key = &Key::new()?;
        let client = &cluster.client();
        client.apply(&format!("{}---{POLICIES}", key.signer("release"))).await?;
        let pushes = stream::iter(0..images).map(|number| async move {
            let mut pinned = Vec::new();
            for repository in NAMESPACES {
                let image = Image::random(&mut rand::rng(), &[100]);
                client.push(repository, &format!("v{number}"), &image, Way::Post).await?;
                if repository == "signed" {
                    key.sign(client, repository, &image.digest).await?;
                }
                pinned.push(format!("reg.example/{repository}:v{number}@{}", image.digest));
            }
            anyhow::Ok(pinned)
        });
        let images = &pushes.buffer_unordered(PUSHES).try_collect::<Vec<_>>().await?;
        compare(cluster, images, "for the first time").await?;
        for node in cluster.nodes() {
            node.stop().await?;
            node.restart()?;
            cluster.wait_ready(GROWN).await?;
        }
        compare(cluster, images, "after a restart").await
    })
    .await
}

/// `images` has pairs of pinned references, one for each of the namespaces.
async fn compare(cluster: &Cluster, images: &[Vec<String>], when: &str) -> Result<()> {
    let api_server = cluster.api_server()?;
    let mut times = [Vec::new(), Vec::new()];
    for (number, pair) in images.iter().enumerate() {
        for side in [number % 2, 1 - number % 2] {
            let review = pod(NAMESPACES[side], &[&pair[side]]);
            let verdict = api_server.call_at(number % cluster.nodes().len(), Hook::Validate, &review).await?;
            ensure!(verdict.allowed, "{}", verdict.message);
            times[side].push(verdict.took);
        }
    }
    let [[plain, plain_p99], [signed, signed_p99]] = times.map(|mut times| {
        times.sort();
        [50, 99].map(|percent| times.get(times.len() * percent / 100).copied().unwrap_or(Duration::ZERO))
    });
    let ratio = signed_p99.as_secs_f64() / plain_p99.as_secs_f64();
    println!(
        "{when}: median {signed:.2?} instead of {plain:.2?}, p99 {signed_p99:.2?} instead of {plain_p99:.2?} ({ratio:.2})"
    );
    ensure!(ratio <= SLOWER_MAX, "more than {SLOWER_MAX} times as long");
    Ok(())
}
