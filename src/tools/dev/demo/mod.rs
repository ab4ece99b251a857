//! The demo: pushes an image to one node and pulls it from the others, and fills a new cluster with examples.
//!
//! It only runs if nobody has to log in.

mod archive;
mod catalog;
mod chart;
mod examples;
mod history;
mod images;
mod manifest;
mod reports;
mod running;
mod signing;
mod teams;

use anyhow::Context as _;
use registry_client::image::Image;
use registry_client::{Client, Way};

pub(super) use self::examples::{add_examples, example_pages};
pub(super) use self::running::keep_reporting;
use super::home::DescribedNode;

/// The name of the image.
pub(super) const REPOSITORY: &str = "flotilla/demo";
pub(super) const TAG: &str = "latest";

/// Pushes the image to the first node and pulls it by tag from each of the others. Returns a summary.
pub(super) async fn run(nodes: Vec<DescribedNode>) -> anyhow::Result<String> {
    let (first, others) = nodes.split_first().context("there are no nodes")?;
    let client = |node: &DescribedNode| Client::new(vec![node.url.clone()]);
    // The content is always the same, so that a second start adds nothing to the registry.
    let layer = archive::tar(&[("flotilla.txt", "Pushed to one node, pulled from the others.\n")])?;
    let image = Image::of_layers(vec![layer]);
    let pushed = client(first).push(REPOSITORY, TAG, &image, Way::Put).await?;
    for node in others {
        client(node).verify(&pushed).await?;
    }
    let pushed = format!("Pushed {REPOSITORY}:{TAG} ({}) to {}", image.digest, first.url);
    Ok(match others.len() {
        0 => pushed,
        1 => format!("{pushed} and pulled it from the other node"),
        count => format!("{pushed} and pulled it from the {count} other nodes"),
    })
}
