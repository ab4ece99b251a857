//! The demo: pushes an image to one node and pulls it from the others.

use anyhow::Context as _;
use registry_client::image::Image;
use registry_client::{Client, Way};

use super::home::DescribedNode;

/// The name of the image.
pub(super) const REPOSITORY: &str = "flotilla/demo";
pub(super) const TAG: &str = "latest";

/// Pushes the image to the first node and pulls it by tag from each of the others. Returns a summary.
pub(super) async fn run(nodes: Vec<DescribedNode>) -> anyhow::Result<String> {
    let (first, others) = nodes.split_first().context("there are no nodes")?;
    // The demo only runs if nobody has to log in.
    let client = |node: &DescribedNode| Client::new(vec![node.url.clone()]);
    let image = Image::of_layers(vec![layer()?.into()]);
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
