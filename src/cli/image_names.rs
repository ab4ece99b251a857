//! Turns tags and short digests into whole digests, for commands whose requests need those.

use flotilla_storage::Digest;
use reqwest::{Method, Response};

use super::api::{self, Node};
use super::input;
use crate::api::image_names::ResolvedImage;
use crate::documents::image_reference::without_scheme;
use crate::registry::image::{ImageName, Pointer};
use crate::values::text::bare;

/// Parses the name of an image in an option.
pub(super) fn image(text: &str) -> Result<ImageName, String> {
    without_scheme(bare(text)).parse()
}

/// A digest, or an image that stands for that of its manifest.
#[derive(Debug, Clone)]
pub(super) enum Digestible {
    Digest(Digest),
    Image(ImageName),
}

/// Parses either in an option.
pub(super) fn digest(text: &str) -> Result<Digestible, String> {
    input::digest(text).map(Digestible::Digest).or_else(|invalid| match image(text) {
        Ok(name) if name.pointer().is_some() => Ok(Digestible::Image(name)),
        _ => {
            Err(format!("{invalid}; a tag or a short digest needs its repository, as in team/app@sha256:0123456789ab"))
        }
    })
}

impl Digestible {
    pub(super) async fn digest(&self, node: &Node) -> anyhow::Result<Digest> {
        match self {
            Self::Digest(digest) => Ok(*digest),
            Self::Image(name) => Ok(resolve(node, name).await?.digest),
        }
    }
}

/// Asks for the manifest of an image.
pub(super) async fn resolve(node: &Node, name: &ImageName) -> anyhow::Result<ResolvedImage> {
    let fill =
        |request: reqwest::RequestBuilder| request.query(&[("image", name.to_string())]).timeout(api::RETRY_TIMEOUT);
    Ok(accepted(node.open(Method::GET, "/api/v1/resolve", fill).await?).await?.json().await?)
}

/// Whether a text is the name of an image with a short digest.
pub(super) fn is_short(text: &str) -> bool {
    image(text).is_ok_and(|name| matches!(name.digest, Some(Pointer::Short(_))))
}

/// The name of an image with its whole digest, if it has a short one. Any other text stays as it is.
pub(super) async fn completed(node: &Node, text: &str) -> anyhow::Result<String> {
    let name = match image(text) {
        Ok(name) if is_short(text) => name,
        _ => return Ok(text.to_owned()),
    };
    let digest = resolve(node, &name).await?.digest;
    Ok(ImageName { digest: Some(Pointer::Digest(digest)), ..name }.to_string())
}

/// As [`api::accepted`], for routes that releases before 0.14 lack.
pub(super) async fn accepted(response: Response) -> anyhow::Result<Response> {
    api::accepted(response).await.map_err(if_earlier_release)
}

/// Explains the error for such a route.
pub(super) fn if_earlier_release(error: anyhow::Error) -> anyhow::Error {
    match error.to_string().as_str() {
        "no such endpoint" => {
            anyhow::anyhow!("this node runs an earlier release, which cannot do this: upgrade it first")
        }
        _ => error,
    }
}
