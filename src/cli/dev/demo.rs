//! The demo: pushes an image to one node and pulls it from the others.

use anyhow::Context as _;

use super::home::DescribedNode;
use crate::cli::api::Node;
use crate::cli::registry_client::{NamedUrl, Pull, RegistryClient, TagName, Trouble};
use crate::cli::test_image::TestImage;

/// The name of the image.
pub(super) const REPOSITORY: &str = "flotilla/demo";
pub(super) const TAG: &str = "latest";

/// Pushes the image to the first node and pulls it by tag from each of the others. Returns a summary.
pub(super) async fn run(nodes: Vec<DescribedNode>) -> anyhow::Result<String> {
    let nodes = nodes.into_iter().map(|node| NamedUrl { name: node.name, url: node.url }).collect();
    // The demo only runs if nobody has to log in.
    let registry = RegistryClient::new(nodes, &Node::default())?;
    let (first, others) = registry.nodes().split_first().context("there are no nodes")?;
    let image = TestImage::with_layer(layer()?.into());
    let place = TagName { repository: REPOSITORY.to_owned(), tag: TAG.to_owned() };
    let failed = |Trouble { reason, .. }| anyhow::anyhow!(reason);
    registry.only(0).push(0, &place, &image).await.map_err(failed)?;
    let pull = Pull { repository: REPOSITORY, reference: TAG, digest: &image.digest, blobs: &image.blobs() };
    for node in 1..=others.len() {
        registry.only(node).pull(0, &pull).await.map_err(failed)?;
    }
    let pushed = format!("Pushed {REPOSITORY}:{TAG} ({}) to {}", image.digest, first.url);
    Ok(match others.len() {
        0 => pushed,
        1 => format!("{pushed} and pulled it from the other node"),
        count => format!("{pushed} and pulled it from the {count} other nodes"),
    })
}

/// The content is always the same, so that a second start adds nothing to the registry.
fn layer() -> anyhow::Result<Vec<u8>> {
    let text = b"Pushed to one node, pulled from the others.\n";
    let mut header = tar::Header::new_ustar();
    header.set_size(text.len() as u64);
    header.set_mode(0o644);
    let mut archive = tar::Builder::new(Vec::new());
    archive.append_data(&mut header, "flotilla.txt", text.as_slice()).context("cannot build the layer")?;
    archive.into_inner().context("cannot build the layer")
}
