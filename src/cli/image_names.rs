//! The names of images and repositories in arguments. All commands accept the same spellings: with the prefix of another tool, the
//! host of the registry, a tag, and a whole or short digest. Only a node knows what a host, a tag or a short digest stands for.

use anyhow::ensure;
use flotilla_raft::RepositoryName;
use flotilla_storage::Digest;
use reqwest::{Method, Response, StatusCode};
use serde::Deserialize;
use serde_json::Value;

use crate::api::image_names::{ResolvedImage, unknown_host, unknown_host_before};
use crate::client::api::{self, Node};
use crate::documents::image_reference::without_scheme;
use crate::process::progress::{Amount, ProgressBar};
use crate::registry::image::{ImageName, Pointer};
use crate::terminal::input;
use crate::values::text::bare;
use crate::values::{escape, name};

/// A query with many names ends at this size, because proxies limit the length of a URL.
const QUERY_BYTES: usize = 3000;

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

/// Splits off a host with a port, with which no name of a repository can begin.
fn split_at_port(text: &str) -> Option<(&str, &str)> {
    let (host, rest) = text.split_once('/')?;
    let (_, port) = host.rsplit_once(':')?;
    if port.parse::<u16>().is_ok() { Some((host, rest)) } else { None }
}

/// Whether a text is an image with the digits of a digest, and not a login before a host.
pub(super) fn ends_with_digits(text: &str) -> bool {
    let Some((name, digits)) = without_scheme(text).split_once('@') else { return false };
    let name = split_at_port(name).map_or(name, |(_, rest)| rest);
    let is_repository = match name.split_once('/') {
        Some((first, _)) => !first.contains(':'),
        None => !name.contains(':') && image(text).is_ok(),
    };
    is_repository && digits.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// What a node says about a name with a host.
#[derive(Deserialize)]
struct NamedRepository {
    repository: RepositoryName,
    #[serde(default)]
    own_host: bool,
}

/// Asks which repository a name stands for; `None` if the node does not say.
async fn look_up(node: &Node, path: &str) -> anyhow::Result<Option<NamedRepository>> {
    let mut response = ask(node, path).await?;
    let is_about_name = [StatusCode::BAD_REQUEST, StatusCode::NOT_FOUND].contains(&response.status());
    // Without a port, the name may still be that of a repository.
    if !is_about_name && split_at_port(path).is_some() {
        response = api::accepted(response).await?;
    }
    let body: Value = response.json().await.unwrap_or_default();
    // The image need not exist: the error names its repository as well.
    Ok(NamedRepository::deserialize(body.pointer("/errors/0/detail").unwrap_or(&body)).ok())
}

/// The repository of a name. If the node does not say that it begins with this registry or an upstream, it is taken as it is.
pub(super) async fn repository(node: &Node, image: &ImageName) -> anyhow::Result<RepositoryName> {
    if has_host(image)
        && let Some(found) = look_up(node, &image.path).await?
    {
        return Ok(found.repository);
    }
    literal(image)
}

/// As [`repository`], for a command that changes or deletes something. Only a host of this registry with a port is dropped. Any
/// other may be the beginning of a repository that has been deleted, or the name of another registry.
pub(super) async fn repository_to_change(node: &Node, image: &ImageName) -> anyhow::Result<RepositoryName> {
    if has_host(image)
        && let Some(NamedRepository { repository, own_host }) = look_up(node, &image.path).await?
    {
        let is_certain = repository.as_str() == image.path || (own_host && split_at_port(&image.path).is_some());
        let local = ImageName { path: repository.to_string(), ..image.clone() };
        ensure!(
            is_certain,
            "there is no repository {} (NAME_UNKNOWN). If you mean {local}, write that, because commands that change something need the exact name",
            image.path
        );
        return Ok(repository);
    }
    literal(image)
}

/// As [`repository_to_change`], for a repository that need not exist yet.
pub(super) async fn repository_to_fill(node: &Node, image: &ImageName) -> anyhow::Result<RepositoryName> {
    if split_at_port(&image.path).is_some() { repository_to_change(node, image).await } else { literal(image) }
}

fn literal(image: &ImageName) -> anyhow::Result<RepositoryName> {
    name::repository(&image.path).map_err(|reason| anyhow::Error::msg(unknown_host(image).unwrap_or(reason)))
}

/// Adds advice to the error for a repository that does not exist, if the name seems to begin with a registry.
pub(super) fn if_unknown_host(error: anyhow::Error, name: &impl ToString) -> anyhow::Error {
    match image(&name.to_string()).ok().as_ref().and_then(unknown_host) {
        Some(advice) if error.to_string().contains("NAME_UNKNOWN") => anyhow::anyhow!("{error}; {advice}"),
        _ => error,
    }
}

/// Parses a glob for repositories in an option. It may begin with a host and a port.
pub(super) fn pattern(text: &str) -> Result<String, String> {
    match split_at_port(without_scheme(bare(text))) {
        Some((host, rest)) => Ok(format!("{host}/{}", input::repositories(rest)?)),
        None => input::repositories(text),
    }
}

/// A glob without the host and the port of this registry.
pub(super) async fn local_pattern(node: &Node, text: &str) -> anyhow::Result<String> {
    let Some((host, rest)) = split_at_port(without_scheme(bare(text))) else { return Ok(text.to_owned()) };
    // A node only answers for a repository that the client may pull, which an auditor need not.
    if !node.urls().iter().any(|url| url.authority() == host) {
        let found = look_up(node, &format!("{host}/{}", rest.replace('*', "a"))).await?;
        ensure!(found.is_some_and(|found| found.own_host), "{}", unknown_host_before(host, &escape::argument(rest)));
    }
    Ok(rest.to_owned())
}

/// The hint for a glob that has matched nothing, and seems to begin with a host. Without a port, that is part of the name.
pub(super) fn hint_at_host(pattern: &str) -> Option<String> {
    let (host, rest) = pattern.split_once('/')?;
    if !name::looks_like_host(host) || host.contains(':') {
        return None;
    }
    Some(format!("if {host} is this registry, leave it out: write {}", escape::argument(rest)))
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
            Err(format!("{invalid}; a tag or a short digest needs its repository, as in team/app@sha256:0123456789ab. With --wide, tables show whole digests"))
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
    Ok(api::accepted(ask(node, &name.to_string()).await?).await?.json().await?)
}

/// Asks for the manifests of many images, and returns them in the same order.
pub(super) async fn resolve_all(node: &Node, names: &[&ImageName]) -> anyhow::Result<Vec<ResolvedImage>> {
    let progress = ProgressBar::start("found", Amount::Count(names.len() as u64, "image"));
    let mut resolved = Vec::new();
    // The node stops before a name that it cannot resolve. That one begins the next request, which gets the reason.
    while let Some([first, rest @ ..]) = names.get(resolved.len()..) {
        let mut query =
            form_urlencoded::Serializer::new(String::new()).append_pair("image", &first.to_string()).finish();
        for name in rest {
            if query.len() >= QUERY_BYTES {
                break;
            }
            query.push_str("&more=");
            query.extend(form_urlencoded::byte_serialize(name.to_string().as_bytes()));
        }
        let (mut found, _): (ResolvedImage, _) = node.get(&format!("/api/v1/resolve?{query}")).await?;
        let more = std::mem::take(&mut found.more);
        progress.add(1 + more.len() as u64);
        resolved.push(found);
        resolved.extend(more);
    }
    Ok(resolved)
}

async fn ask(node: &Node, image: &str) -> anyhow::Result<Response> {
    let fill = |request: reqwest::RequestBuilder| request.query(&[("image", image)]);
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
    fn the_digits_of_a_digest_are_told_from_the_host_after_a_login() {
        for text in ["team/app@dc60ba921a3f", "app@dc60ba921a3f", "team/app@dc60", "reg:5000/team/app:v1@dc60ba921a3f"]
        {
            assert!(ends_with_digits(text), "{text}");
        }
        for text in ["me:secret@dc60ba921a3f", "https://me:a/b@db", "me:a/b@db", "token@db", "a/b@reg.example"] {
            assert!(!ends_with_digits(text), "{text}");
        }
    }

    #[test]
    fn a_glob_may_begin_with_a_host_and_a_port() {
        assert_eq!(pattern("docker://reg:5000/team/**").unwrap(), "reg:5000/team/**");
        assert!(pattern("reg:5000/Team/**").is_err() && pattern("app:v1").is_err());
    }

    #[test]
    fn one_image_never_stands_for_its_whole_repository() {
        assert!(whole_repository("reg.example:5000/app").is_ok());
        assert!(whole_repository("app:v1").is_err() && whole_repository("app@sha256:0123456789ab").is_err());
    }
}
