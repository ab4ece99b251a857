//! What a manifest stands for: an image, a chart, a model or something else.

use flotilla_raft::Tag;
use flotilla_storage::Digest;
use serde::{Deserialize, Serialize};

use super::Descriptor;
use super::manifest::Manifest;
use crate::values::escape;

/// The annotation with the name of a file (OCI image specification, annotations).
pub(crate) const TITLE: &str = "org.opencontainers.image.title";

/// The media type of the configuration of a Helm chart.
const HELM_CHART: &str = "application/vnd.cncf.helm.config.v1+json";

/// The media types of the configuration of a container image.
const IMAGE_CONFIGS: [&str; 2] =
    ["application/vnd.oci.image.config.v1+json", "application/vnd.docker.container.image.v1+json"];

/// How the media types of ModelPack's and KitOps's models begin.
const MODELS: [&str; 2] = ["application/vnd.cncf.model.", "application/vnd.kitops."];

/// How the media types of Docker's models begin.
const DOCKER_MODEL: &str = "application/vnd.docker.ai.";

/// How the media types of ollama's models begin.
const OLLAMA_MODEL: &str = "application/vnd.ollama.";

/// The kind of an artifact, which decides how it is pulled.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Artifact {
    #[default]
    Image,
    Chart,
    Model,
    DockerModel,
    OllamaModel,
    /// Files with names.
    Files,
    /// Anything else, such as a signature.
    Other,
}

impl Artifact {
    pub(crate) fn of(manifest: &Manifest) -> Self {
        let layers = &manifest.layers;
        let types = manifest.blobs().map(|blob| &blob.media_type).chain(&manifest.artifact_type).collect::<Vec<_>>();
        let has = |prefix: &str| types.iter().any(|kind| kind.starts_with(prefix));
        // Attestations and cosign's signatures have layers, but no archives of files.
        let has_no_files = || !layers.is_empty() && layers.iter().all(|layer| !layer.media_type.contains("tar"));
        match manifest.config.as_ref().map_or("", |config| &config.media_type) {
            HELM_CHART => Self::Chart,
            _ if has(OLLAMA_MODEL) => Self::OllamaModel,
            _ if has(DOCKER_MODEL) => Self::DockerModel,
            _ if MODELS.into_iter().any(has) => Self::Model,
            kind if IMAGE_CONFIGS.contains(&kind) && !has_no_files() => Self::Image,
            "" if manifest.artifact_type.is_none() && manifest.manifests.iter().any(Descriptor::is_manifest) => {
                Self::Image
            }
            _ if layers.iter().any(|layer| !layer.annotation(TITLE).is_empty()) => Self::Files,
            _ => Self::Other,
        }
    }

    /// The name that people use for this kind of artifact.
    pub(crate) fn kind(self) -> &'static str {
        match self {
            Self::Image => "image",
            Self::Chart => "Helm chart",
            Self::Model | Self::DockerModel | Self::OllamaModel => "model",
            Self::Files | Self::Other => "other",
        }
    }

    /// The command that pulls it from a repository, whose name includes the host. `is_plain` says that the registry is reached
    /// without TLS.
    pub(crate) fn pull(self, repository: &str, tag: Option<&Tag>, digest: &Digest, is_plain: bool) -> String {
        let plain = |flag| if is_plain { flag } else { "" };
        // Helm stores the `+` of a version as `_`, and only finds such a chart by its version. It refuses tags that are no versions.
        let version = tag.map_or_else(String::new, |tag| tag.as_str().replace('_', "+"));
        let is_version = semver::Version::parse(version.strip_prefix('v').unwrap_or(&version)).is_ok();
        let name = match tag {
            Some(tag) if self != Self::Chart || is_version => format!("{repository}:{tag}"),
            _ => format!("{repository}@{digest}"),
        };
        let (url, version) = if is_version && version.contains('+') {
            (format!("oci://{repository}"), format!(" --version {}", escape::argument(&version)))
        } else {
            (format!("oci://{name}"), String::new())
        };
        let name = escape::argument(&name);
        let url = escape::argument(&url);
        match self {
            Self::Image => format!("docker pull {name}"),
            Self::Chart => format!("helm pull {}{url}{version}", plain("--plain-http ")),
            Self::DockerModel => format!("docker model pull {name}"),
            Self::OllamaModel => format!("ollama pull {}{name}", plain("--insecure ")),
            Self::Files | Self::Model => format!("oras pull {}{name}", plain("--plain-http ")),
            Self::Other => format!("oras copy {}{name} --to-oci-layout copy", plain("--from-plain-http ")),
        }
    }
}
