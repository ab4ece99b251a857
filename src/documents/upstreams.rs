//! The `upstreams` of the settings: other registries, whose images are fetched and kept when a client pulls them.

use std::path::PathBuf;
use std::time::Duration;

use flotilla_raft::rules::{MissingContent, MissingContentRule};
use flotilla_raft::{RepositoryName, level};
use flotilla_storage::{Algorithm, Digest};
use reqwest::Url;
use serde::Deserialize;

use super::alias::{Alias, check_alias};
#[cfg(test)]
use super::stand_ins;
use super::{authorities, check_time, yaml};
use crate::values::registry_host::DOCKER_HUB;
use crate::values::syntax::present;
use crate::values::url::HostAndPort;
use crate::values::{credentials, duration, url};

/// Where Docker Hub serves the images of `docker.io`.
pub(crate) const DOCKER_HUB_URL: &str = "https://registry-1.docker.io";

/// Another registry, or a part of it. [`WrittenUpstream`] describes the fields.
///
/// Stored settings must stay readable, so an invalid address is kept as its error until [`Self::check`] reports it.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(from = "WrittenUpstream")]
pub(crate) struct Upstream {
    pub(super) images: String,
    pub(crate) repositories: String,
    location: Result<UpstreamLocation, String>,
    login_url: Option<Result<Url, String>>,
    storage_hosts: Vec<Result<HostAndPort, String>>,
    pub(crate) credentials: Option<PathBuf>,
    share_private: Option<bool>,
    pub(crate) fresh_for: Duration,
    pub(crate) ca: Option<String>,
    pub(crate) min_age: Duration,
    age_from: Option<AgeFrom>,
    released: Option<Vec<Digest>>,
}

/// From when `min_age` counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub(crate) enum AgeFrom {
    Upstream,
    Image,
    FirstSeen,
}

/// Where the requests to an upstream go.
#[derive(Debug, Clone, PartialEq, Eq)]
struct UpstreamLocation {
    /// The URL up to `/v2/`, without a slash at the end.
    root: String,
    /// `root` as a URL; `None` if it was derived from `images` that name no valid host.
    server: Option<Url>,
    /// What precedes the name of each repository. It is empty, or ends with a slash.
    folder: String,
    /// Whether the URL was written with a path.
    has_path: bool,
}

impl UpstreamLocation {
    fn parse(text: &str) -> Result<Self, String> {
        let (root, folder) = url::registry(text)?;
        Ok(Self { server: url::parse(&root).ok(), root, folder, has_path: url::server(text).is_err() })
    }

    fn default_of(registry: &str) -> Self {
        let root = if registry == DOCKER_HUB { DOCKER_HUB_URL.to_owned() } else { format!("https://{registry}") };
        Self { server: url::parse(&root).ok(), root, folder: String::new(), has_path: false }
    }
}

/// Another registry, or a part of it.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(super) struct WrittenUpstream {
    /// The images to cache: a registry, an optional path, and `/**`, such as `docker.io/**`.
    #[cfg_attr(test, schema(value_type = stand_ins::Prefix))]
    images: String,
    /// The repositories that keep them here: `PATH/**`. Nobody can push to these.
    #[cfg_attr(test, schema(value_type = stand_ins::Prefix))]
    repositories: String,
    /// The URL of the registry, if it is not `https://REGISTRY`. That of Docker Hub is built in. With a path, the images
    /// are below it, as in `https://harbor.example.com/hub`.
    url: Option<String>,
    /// The URL of its login server, if that has a private address on another host.
    login_url: Option<String>,
    /// The hosts to which it redirects downloads, if they have private addresses. Each may have a port.
    #[serde(default)]
    storage_hosts: Vec<String>,
    /// A file on each node in the format of docker's `config.json`, or `env:NAME` for an environment variable with the
    /// same content. Without this, pulls are anonymous.
    #[cfg_attr(test, schema(value_type = Option<String>))]
    credentials: Option<PathBuf>,
    /// Whether the access rules for `anonymous` also cover the repositories that the upstream only serves with `credentials`.
    #[serde(default, deserialize_with = "present")]
    #[cfg_attr(test, schema(default = false))]
    share_private: Option<bool>,
    /// How long a tag is served before the upstream is asked whether it has moved.
    #[serde(default = "default_fresh_for", deserialize_with = "duration::deserialize")]
    #[cfg_attr(test, schema(value_type = stand_ins::DurationText))]
    #[cfg_attr(test, schema(default = json!(crate::values::timestamp::duration(default_fresh_for()))))]
    fresh_for: Duration,
    /// The CA certificate of the registry in PEM format, if that is not publicly trusted.
    ca: Option<String>,
    /// Images are only fetched once the registry has had them for this time.
    #[serde(default, deserialize_with = "duration::deserialize")]
    #[cfg_attr(test, schema(value_type = stand_ins::DurationText))]
    #[cfg_attr(test, schema(default = json!(crate::values::timestamp::duration(Duration::default()))))]
    min_age: Duration,
    /// From when `min_age` counts: the upload date that the `upstream` reports, or `first-seen` by this registry. With `image`, the
    /// date that its builder has written counts if the upstream reports none. Without a date, the first sighting always counts.
    #[serde(default, deserialize_with = "present")]
    #[cfg_attr(test, schema(default = "upstream"))]
    age_from: Option<AgeFrom>,
    /// The digests of images that need not wait for `min_age`.
    #[serde(default, deserialize_with = "present")]
    #[cfg_attr(test, schema(value_type = Option<Vec<String>>))]
    released: Option<Vec<Digest>>,
}

impl From<WrittenUpstream> for Upstream {
    fn from(written: WrittenUpstream) -> Self {
        let location = match &written.url {
            Some(url) => UpstreamLocation::parse(url),
            None => Ok(UpstreamLocation::default_of(registry_in(&written.images))),
        };
        Self {
            images: written.images,
            repositories: written.repositories,
            location,
            login_url: written.login_url.as_deref().map(parse_login_url),
            storage_hosts: written.storage_hosts.iter().map(|host| url::host(host)).collect(),
            credentials: written.credentials,
            share_private: written.share_private,
            fresh_for: written.fresh_for,
            ca: written.ca,
            min_age: written.min_age,
            age_from: written.age_from,
            released: written.released,
        }
    }
}

fn parse_login_url(text: &str) -> Result<Url, String> {
    match url::parse(text) {
        Ok(url) if !url.authority().contains('@') => Ok(url),
        _ => Err("expected a URL without a password, such as https://gitlab.example.com".to_owned()),
    }
}

fn default_fresh_for() -> Duration {
    Duration::from_secs(5 * 60)
}

impl Upstream {
    /// Whether a repository could belong to both.
    pub(super) fn overlaps(&self, other: &Self) -> bool {
        let [one, other] = [self, other].map(|upstream| upstream.repositories.trim_end_matches("**"));
        one.starts_with(other) || other.starts_with(one)
    }

    /// Checks an entry. Earlier releases accepted private keys in `ca`, so only those that it has if it `is_new` are refused.
    ///
    /// # Errors
    /// The first invalid field, with a correction.
    pub(super) fn check(&self, is_new: bool) -> Result<(), String> {
        check_alias(&self.alias())?;
        check_time("fresh_for", self.fresh_for).map_err(|invalid| invalid.to_string())?;
        if !self.min_age.is_zero() {
            check_time("min_age", self.min_age).map_err(|invalid| invalid.to_string())?;
        }
        if is_new && let Some(source) = &self.credentials {
            credentials::check_source(source).map_err(|reason| format!("credentials: {reason}"))?;
        }
        authorities::check(self.ca.as_deref(), is_new).map_err(|reason| format!("ca: {reason}"))?;
        if let Some(Err(reason)) = &self.login_url {
            return Err(format!("login_url: {reason}"));
        }
        for host in &self.storage_hosts {
            host.as_ref().map_err(|reason| format!("storage_hosts: {reason}"))?;
        }
        let location = self.location.as_ref().map_err(|reason| format!("url: {reason}"))?;
        if format!("{}a", location.folder).parse::<RepositoryName>().is_err() {
            return Err("url: its path must be the beginning of a repository's name".to_owned());
        }
        Ok(())
    }

    /// All images of the registry whose `/v2/` is below a URL.
    pub(crate) fn at(url: &Url, credentials: Option<PathBuf>) -> Self {
        let authority = url.authority();
        Self {
            images: format!("{authority}/**"),
            repositories: "**".to_owned(),
            location: UpstreamLocation::parse(&format!("{}/v2", url.as_str().trim_end_matches('/'))),
            login_url: None,
            storage_hosts: Vec::new(),
            credentials,
            share_private: None,
            fresh_for: default_fresh_for(),
            ca: None,
            min_age: Duration::ZERO,
            age_from: None,
            released: None,
        }
    }

    /// The lowest level of the state at which all nodes understand this entry.
    pub(super) fn level(&self) -> u32 {
        if self.share_private.is_some() || self.age_from == Some(AgeFrom::Image) {
            return level::PRIVATE_CACHES;
        }
        level::FLOOR
    }

    /// Whether an administrator lets anonymous clients have what only its credentials open.
    pub(crate) fn shares_private(&self) -> bool {
        self.share_private == Some(true)
    }

    /// The same registry, as a client without credentials sees it.
    pub(crate) fn without_credentials(&self) -> Self {
        Self { credentials: None, ..self.clone() }
    }

    /// Stands for the place from which a repository here is fetched.
    pub(crate) fn source(&self, repository: &RepositoryName) -> Digest {
        let remote = self.remote(repository).map(String::from).unwrap_or_default();
        Digest::of(Algorithm::Sha256, format!("{}/v2/{}{remote}", self.url(), self.folder()).as_bytes())
    }

    /// Which dates `min_age` may count from.
    pub(crate) fn age_from(&self) -> AgeFrom {
        self.age_from.unwrap_or(AgeFrom::Upstream)
    }

    /// Whether an administrator has exempted a manifest from `min_age`.
    pub(crate) fn has_released(&self, digest: &Digest) -> bool {
        self.released.as_ref().is_some_and(|released| released.contains(digest))
    }

    /// Its images under the names that they have here.
    pub(crate) fn alias(&self) -> Alias {
        Alias { images: self.images.clone(), repositories: self.repositories.clone() }
    }

    /// Only what clients pull is fetched, so a manifest may name content that is not here.
    pub(super) fn rule(&self) -> MissingContentRule {
        MissingContentRule { repositories: self.repositories.clone(), mode: MissingContent::All }
    }

    /// The name of the registry, as in image references.
    pub(crate) fn registry(&self) -> &str {
        registry_in(&self.images)
    }

    /// Its URL up to `/v2/`, without a slash at the end.
    pub(crate) fn url(&self) -> &str {
        self.location.as_ref().map_or("", |location| &location.root)
    }

    /// The scheme, host and port that requests go to; `None` if the entry is invalid.
    pub(crate) fn server(&self) -> Option<&Url> {
        self.location.as_ref().ok()?.server.as_ref()
    }

    /// What precedes the name of each repository there. It is empty, or ends with a slash.
    pub(crate) fn folder(&self) -> &str {
        self.location.as_ref().map_or("", |location| &location.folder)
    }

    /// The hosts of its storage, each with its port if the settings name one.
    pub(crate) fn storage(&self) -> impl Iterator<Item = &HostAndPort> {
        self.storage_hosts.iter().flatten()
    }

    /// The host and port that requests go to. Only credentials for this one are used: whoever may change `url` must not get
    /// those of another registry.
    pub(crate) fn host(&self) -> &str {
        self.server().map_or("", Url::authority)
    }

    /// The URL of its login server, if the settings name one. Its path does not matter.
    pub(crate) fn login_url(&self) -> Option<&Url> {
        self.login_url.as_ref()?.as_ref().ok()
    }

    /// The repository at the upstream that a repository here belongs to; `None` if it does not belong to this upstream.
    pub(crate) fn remote(&self, repository: &RepositoryName) -> Option<RepositoryName> {
        let rest = repository.as_str().strip_prefix(self.repositories.trim_end_matches("**"))?;
        let path = self.images.trim_end_matches("**").split_once('/').map_or("", |(_, path)| path);
        // As in `docker pull nginx`.
        let is_official = self.registry() == DOCKER_HUB && path.is_empty() && !rest.contains('/');
        format!("{path}{}{rest}", if is_official { "library/" } else { "" }).parse().ok()
    }

    /// The repository here for one of the upstream.
    pub(super) fn local(&self, registry: &str, remote: &RepositoryName) -> Option<RepositoryName> {
        let image = format!("{registry}/{remote}");
        let rest = image.strip_prefix(self.images.trim_end_matches("**"))?;
        format!("{}{rest}", self.repositories.trim_end_matches("**")).parse().ok()
    }
}

/// Where the image is that a container runtime asks for by the name of a registry.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Named {
    /// In this repository.
    Here(RepositoryName),
    /// In another registry, and no upstream covers it.
    Elsewhere,
    /// The settings do not mention the registry.
    Unknown {
        /// Its canonical name.
        registry: String,
        /// Whether any name of this registry is known.
        has_names: bool,
    },
}

/// The registry in a pattern such as `quay.io/team/**`.
pub(super) fn registry_in(images: &str) -> &str {
    images.split('/').next().unwrap_or_default()
}

/// Whether settings that cannot be read as a whole have an upstream for this repository.
pub(super) fn mentions(settings: &str, repository: &RepositoryName) -> bool {
    let settings: serde_json::Value = yaml(settings).unwrap_or_default();
    let mut patterns =
        settings["upstreams"].as_array().into_iter().flatten().filter_map(|one| one["repositories"].as_str());
    patterns.any(|pattern| repository.as_str().starts_with(pattern.trim_end_matches("**")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn upstream(document: &str) -> Upstream {
        yaml(document).expect("an upstream")
    }

    #[test]
    fn repositories_have_a_name_here_and_one_there() {
        let hub = upstream(r#"{"images": "docker.io/library/**", "repositories": "hub/**"}"#);
        let name = |text: &str| text.parse::<RepositoryName>().unwrap();
        assert_eq!(hub.remote(&name("hub/nginx")), Some(name("library/nginx")));
        assert_eq!(hub.remote(&name("hubs/nginx")), None);
        assert_eq!(hub.local("docker.io", &name("library/nginx")), Some(name("hub/nginx")));
        assert_eq!(hub.local("docker.io", &name("other/nginx")), None);
        let all = upstream(r#"{"images": "docker.io/**", "repositories": "f/docker.io/**"}"#);
        assert_eq!(all.remote(&name("f/docker.io/nginx")), Some(name("library/nginx")));
        assert_eq!(all.remote(&name("f/docker.io/bitnami/nginx")), Some(name("bitnami/nginx")));
        assert_eq!((hub.registry(), hub.url()), ("docker.io", "https://registry-1.docker.io"));
    }

    #[test]
    fn an_invalid_entry_is_refused_with_its_field() {
        for (document, said) in [
            (r#"{"images": "docker.io", "repositories": "hub/**"}"#, "images: "),
            (r#"{"images": "quay.io/**", "repositories": "quay"}"#, "repositories: "),
            (r#"{"images": "quay.io/**", "repositories": "quay/**", "url": "quay.io"}"#, "url: "),
            (r#"{"images": "quay.io/**", "repositories": "quay/**", "url": "https://h/A B"}"#, "url: "),
            (r#"{"images": "quay.io/**", "repositories": "quay/**", "storage_hosts": ["*.corp"]}"#, "storage_hosts: "),
            (r#"{"images": "quay.io/**", "repositories": "quay/**", "login_url": "gitlab"}"#, "login_url: "),
            (r#"{"images": "quay.io/**", "repositories": "quay/**", "fresh_for": "0s"}"#, "fresh_for: "),
            (r#"{"images": "quay.io/**", "repositories": "quay/**", "ca": "/etc/ca.crt"}"#, "ca: "),
            (
                r#"{"images": "quay.io/**", "repositories": "quay/**",
                    "ca": "-----BEGIN CERTIFICATE-----\nMIIB\n-----END CERTIFICATE-----"}"#,
                "ca: ",
            ),
        ] {
            let refused = upstream(document).check(true).expect_err("refused");
            assert!(refused.starts_with(said), "{document}: {refused}");
        }
    }
}
