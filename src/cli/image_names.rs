//! The names of images and repositories in arguments. All commands accept the same spellings: with the prefix of another tool, the
//! host of the registry, a tag, and a whole or short digest. Only a node knows what a host, a tag or a short digest stands for.

use flotilla_raft::RepositoryName;
use flotilla_storage::Digest;
use reqwest::{Method, Response};
use serde_json::Value;

use super::api::{self, Node};
use super::input;
use crate::api::image_names::ResolvedImage;
use crate::documents::image_reference::without_scheme;
use crate::registry::image::{ImageName, Pointer};
use crate::values::name;
use crate::values::text::bare;

/// Parses the name of an image in an option.
pub(super) fn image(text: &str) -> Result<ImageName, String> {
    without_scheme(bare(text)).parse()
}

/// As [`image`], but refuses a path that cannot be that of a repository here.
pub(super) fn local(text: &str) -> Result<ImageName, String> {
    let image = image(text)?;
    if !has_host(&image) {
        name::repository(&image.path)?;
    }
    Ok(image)
}

/// As [`local`], for a command that would do more than the name of one image suggests.
pub(super) fn whole_repository(text: &str) -> Result<ImageName, String> {
    let image = local(text)?;
    if image.pointer().is_some() {
        return Err(format!("this is one image, which `flotilla tag` handles; the whole repository is {}", image.path));
    }
    Ok(image)
}

/// Whether a name seems to begin with a registry. A repository may be called like that, too.
pub(super) fn has_host(image: &ImageName) -> bool {
    !image.path.contains("://") && name::without_registry(&image.path).is_some()
}

/// The repository of a name. If the node does not say that it begins with this registry or an upstream, it is taken as it is.
pub(super) async fn repository(node: &Node, image: &ImageName) -> anyhow::Result<RepositoryName> {
    if has_host(image) {
        // The image need not exist: the error names its repository as well.
        let body: Value = ask(node, &image.path).await?.json().await.unwrap_or_default();
        let found = body.get("repository").or(body.pointer("/errors/0/detail/repository"));
        if let Some(found) = found.and_then(Value::as_str) {
            return Ok(found.parse()?);
        }
    }
    name::repository(&image.path).map_err(anyhow::Error::msg)
}

/// Adds advice to the error for a repository that does not exist, if its name seems to begin with a registry.
pub(super) fn if_unknown_host(error: anyhow::Error, repository: &RepositoryName) -> anyhow::Error {
    match name::without_registry(repository.as_str()) {
        Some(advice) if error.to_string().contains("NAME_UNKNOWN") => anyhow::anyhow!("{error}; {advice}"),
        _ => error,
    }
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
    Ok(accepted(ask(node, &name.to_string()).await?).await?.json().await?)
}

async fn ask(node: &Node, image: &str) -> anyhow::Result<Response> {
    let fill = |request: reqwest::RequestBuilder| request.query(&[("image", image)]).timeout(api::RETRY_TIMEOUT);
    node.open(Method::GET, "/api/v1/resolve", fill).await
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

/// Explains the error for such a route, and for a dry run that a release does not know.
pub(super) fn if_earlier_release(error: anyhow::Error) -> anyhow::Error {
    match error.to_string().as_str() {
        "no such endpoint" => {
            anyhow::anyhow!("this node runs an earlier release, which cannot do this: upgrade it first")
        }
        text if text.starts_with("unknown field `dry_run`") => {
            anyhow::anyhow!("this node runs an earlier release, which cannot do a dry run of this: upgrade it first")
        }
        _ => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_may_have_a_prefix_a_host_a_tag_and_a_digest() {
        for (text, path) in [
            ("oci://team/app", "team/app"),
            ("docker://reg.example:5000/app:v1@sha256:0123456789ab", "reg.example:5000/app"),
            ("team/sha256:v1", "team/sha256"),
        ] {
            assert_eq!(local(text).unwrap().path, path);
        }
        assert!(local("Team/app").is_err());
        assert!(local("https://reg.example/team/app").unwrap_err().ends_with("write team/app"));
    }

    #[test]
    fn one_image_never_stands_for_its_whole_repository() {
        assert!(whole_repository("reg.example:5000/app").is_ok());
        assert!(whole_repository("app:v1").is_err() && whole_repository("app@sha256:0123456789ab").is_err());
    }
}
