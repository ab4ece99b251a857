//! Image references in Kubernetes objects: `registry/repository:tag@digest`, with the defaults of Docker Hub.

use std::fmt;

use flotilla_raft::{RepositoryName, Tag};
use flotilla_storage::Digest;

use crate::values::name::{check_no_scheme, looks_like_host};
use crate::values::registry_host::{self, DOCKER_HUB};

/// The maximum length of a reference, in bytes. This is enough for a host and the longest name, tag and digest.
const LENGTH_MAX: usize = 1024;

/// Docker Hub's prefix for repositories without one.
const DOCKER_HUB_OFFICIAL: &str = "library";

/// The length of image ids, which container runtimes do not accept as names (github.com/distribution/reference).
const IDENTIFIER_CHARS: usize = 64;

/// The fewest digits that people shorten a digest to.
const SHORT_DIGEST_CHARS: usize = 7;

/// The default tag if a reference has no tag and no digest.
const TAG_DEFAULT: &str = "latest";

/// The placeholder that Istio's webhook replaces with the image of its proxy.
const AUTO: &str = "auto";

/// What kubectl, skopeo and helm print before the name of an image.
const SCHEMES: [&str; 3] = ["docker-pullable://", "docker://", "oci://"];

/// The name of an image without the prefix of another tool. Pods and documents must not have one.
pub(crate) fn without_scheme(text: &str) -> &str {
    SCHEMES.iter().find_map(|scheme| text.strip_prefix(scheme)).unwrap_or(text)
}

/// A parsed reference. References to the same image in the same registry are equal, even if they are spelled
/// differently.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ImageReference {
    /// `host` or `host:port` in lower case, without the port of HTTPS.
    pub(crate) registry: String,
    pub(crate) repository: RepositoryName,
    /// `latest` if the reference has no tag and no digest.
    pub(crate) tag: Option<Tag>,
    pub(crate) digest: Option<Digest>,
}

/// Why a text is not a valid reference.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct InvalidReference(String);

impl ImageReference {
    /// Reads a reference as container runtimes do (github.com/distribution/reference, «normalize»).
    ///
    /// # Errors
    /// The text is invalid. The message says which part.
    pub(crate) fn parse(text: &str) -> Result<Self, InvalidReference> {
        if text.is_empty() {
            return Err(invalid("it is empty"));
        }
        if text == AUTO {
            return Err(invalid("another webhook, such as Istio's, should have replaced it with an image"));
        }
        if text.len() > LENGTH_MAX {
            return Err(invalid(format_args!("it is longer than {LENGTH_MAX} bytes")));
        }
        check_no_scheme(text).map_err(invalid)?;
        if text.len() == IDENTIFIER_CHARS && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f')) {
            return Err(invalid("64 hexadecimal digits are an id, not a name"));
        }
        // containerd takes this for the id of any image on its machine, and not for a repository named `sha256`.
        if let Some(digest) = lone_digest(text) {
            return Err(invalid(format_args!("a digest alone names no image: write NAME@{digest}")));
        }
        let (name, digest) = match text.split_once('@') {
            Some((name, digest)) => (name, Some(digest.parse().map_err(invalid)?)),
            None => (text, None),
        };
        let (registry, path) = match name.split_once('/').filter(|(first, _)| looks_like_host(first)) {
            Some((registry, path)) => (registry_host::registry_of(registry).map_err(invalid)?, path),
            None => (DOCKER_HUB.to_owned(), name),
        };
        let (repository, tag) = match path.split_once(':') {
            Some((repository, tag)) => (repository, Some(tag)),
            None => (path, digest.is_none().then_some(TAG_DEFAULT)),
        };
        let repository = match registry == DOCKER_HUB && !repository.contains('/') {
            true => format!("{DOCKER_HUB_OFFICIAL}/{repository}").parse(),
            false => repository.parse(),
        };
        Ok(Self {
            registry,
            repository: repository.map_err(invalid)?,
            tag: tag.map(str::parse).transpose().map_err(invalid)?,
            digest,
        })
    }

    /// Registry and repository, as used in policies.
    pub(crate) fn name(&self) -> String {
        format!("{}/{}", self.registry, self.repository)
    }
}

/// Writes the full reference, including defaults.
impl fmt::Display for ImageReference {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Without its port, a host such as `registry:443` would look like a repository on Docker Hub.
        let port = if looks_like_host(&self.registry) { "" } else { ":443" };
        write!(out, "{}{port}/{}", self.registry, self.repository)?;
        if let Some(tag) = &self.tag {
            write!(out, ":{tag}")?;
        }
        if let Some(digest) = &self.digest {
            write!(out, "@{digest}")?;
        }
        Ok(())
    }
}

/// The digest, if a text has nothing else: `sha256:…`, `@sha256:…`, or only the digits.
pub(crate) fn lone_digest(text: &str) -> Option<Digest> {
    let text = text.strip_prefix('@').unwrap_or(text).to_ascii_lowercase();
    text.parse().or_else(|_| format!("sha256:{text}").parse()).ok()
}

/// The end of a name, if it was probably meant as a digest but would be read as a repository and a tag: `…/sha256:9f1c0a77`.
pub(crate) fn misread_digest(text: &str) -> Option<&str> {
    let last = text.rsplit('/').next()?;
    let (algorithm, digits) = last.split_once(':')?;
    let is_hash = digits.len() >= SHORT_DIGEST_CHARS && digits.bytes().all(|byte| byte.is_ascii_hexdigit());
    // With a wrong letter, or a full stop that was copied with it.
    let is_mistyped = digits.len() >= IDENTIFIER_CHARS - 1 && !digits.contains('@');
    ((is_hash || is_mistyped) && matches!(algorithm, "sha256" | "sha384" | "sha512")).then_some(last)
}

fn invalid(reason: impl fmt::Display) -> InvalidReference {
    InvalidReference(reason.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn full(text: &str) -> String {
        ImageReference::parse(text).map_or_else(|error| format!("refused: {error}"), |parsed| parsed.to_string())
    }

    #[test]
    fn the_many_names_of_docker_hub_are_one() {
        for text in [
            "nginx",
            "nginx:latest",
            "library/nginx",
            "docker.io/nginx",
            "index.docker.io/library/nginx",
            "Docker.io/nginx",
            "docker.io:443/library/nginx",
            "registry-1.docker.io/nginx",
            "registry.hub.docker.com/library/nginx",
            "docker.io:0443/nginx",
        ] {
            assert_eq!(full(text), "docker.io/library/nginx:latest", "{text}");
        }
        assert_eq!(full("docker.io/other/nginx"), "docker.io/other/nginx:latest");
        assert_eq!(full("localhost/nginx"), "localhost/nginx:latest");
        assert_eq!(full("nginx.example/app"), "nginx.example/app:latest");
        assert_eq!(full("reg:5000/nginx"), "reg:5000/nginx:latest");
        assert_eq!(full("reg:443/nginx"), "reg:443/nginx:latest");
        assert_eq!(full("nginx:5000"), "docker.io/library/nginx:5000");
    }

    #[test]
    fn a_digest_makes_the_tag_a_label() {
        let digest = format!("sha256:{}", "a".repeat(64));
        assert_eq!(full(&format!("nginx@{digest}")), format!("docker.io/library/nginx@{digest}"));
        let both = format!("reg.example:5000/team/app:1.2@{digest}");
        assert_eq!(full(&both), both);
        let sha512 = format!("reg.example/app@sha512:{}", "0".repeat(128));
        assert_eq!(full(&sha512), sha512);
    }

    #[test]
    fn hosts_may_be_addresses() {
        assert_eq!(full("[::1]:5000/a/b:v1"), "[::1]:5000/a/b:v1");
        assert_eq!(full("[2001:DB8:0::1]/a"), "[2001:db8::1]/a:latest", "one address has one spelling");
        assert_eq!(full("[::1]:443/a"), "[::1]/a:latest");
        assert_eq!(full("[::ffff:10.0.0.5]:05000/a"), "10.0.0.5:5000/a:latest");
        assert_eq!(full("127.0.0.1:5000/a"), "127.0.0.1:5000/a:latest");
        for odd in ["[::1]", "[::1]a", "[::1", "[x]/a", "[::1]:5000", "[::1]:/a", "[::1]:x/a", "[]/a"] {
            assert!(full(odd).starts_with("refused"), "{odd}: {}", full(odd));
        }
    }

    #[test]
    fn what_no_runtime_would_pull_is_refused() {
        let digest = "a".repeat(64);
        for odd in [
            "",
            "auto",
            " nginx",
            "nginx ",
            "nginx:",
            "nginx@",
            "nginx:v1:v2",
            "nginx@sha256:abc",
            &format!("nginx@sha256:{}", "A".repeat(64)),
            &format!("nginx@md5:{digest}"),
            &format!("nginx@sha256:{digest}@sha256:{digest}"),
            "Nginx",
            "Nginx/app",
            "reg.example/App",
            "reg.example//app",
            "reg.example/../app",
            "reg.example/app:ä",
            "https://reg.example/app",
            "reg.example/app?x",
            "a\nb",
            "quay.io:99999/a",
            "quay.io:0/a",
            &digest,
            &format!("sha256:{digest}"),
            &format!("@sha256:{digest}"),
            &format!("sha512:{digest}{digest}"),
            "a\0b",
            &"a/".repeat(600),
            &format!("nginx:{}", "a".repeat(129)),
        ] {
            assert!(full(odd).starts_with("refused"), "{odd:?}: {}", full(odd));
        }
    }
}
