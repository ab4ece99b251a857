//! Reads which content a manifest names. The manifest itself is stored exactly as it was pushed.
//!
//! The parser is lenient where documents differ in practice (unknown fields, `null` for an empty list). It is strict
//! where a wrong reading would accept a broken image, and where other parsers may read something else
//! ([`unambiguous`]). Manifests that other registries serve may have further flaws that clients overlook
//! ([`ManifestSource`]).

mod unambiguous;

use std::collections::BTreeSet;

use flotilla_raft::Annotations;
use flotilla_raft::json::Object;
use flotilla_storage::Digest;
use serde::Deserialize;
use serde_json::value::RawValue;

use crate::values::json::RawJson;
use crate::values::syntax::present;
use unambiguous::Flaw;

pub(super) const OCI_MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
pub(super) const OCI_INDEX: &str = "application/vnd.oci.image.index.v1+json";
const DOCKER_MANIFEST: &str = "application/vnd.docker.distribution.manifest.v2+json";
const DOCKER_LIST: &str = "application/vnd.docker.distribution.manifest.list.v2+json";
const OCI_ARTIFACT: &str = "application/vnd.oci.artifact.manifest.v1+json";

/// The manifest types that are neither images nor indexes. An index may have manifests of these types as children.
const OTHER_MANIFESTS: [&str; 3] = [
    OCI_ARTIFACT,
    "application/vnd.docker.distribution.manifest.v1+json",
    "application/vnd.docker.distribution.manifest.v1+prettyjws",
];

/// Layers of these types are stored elsewhere if they have `urls`, and are not pushed.
pub(crate) const FOREIGN_LAYERS: [&str; 2] =
    ["application/vnd.docker.image.rootfs.foreign.", "application/vnd.oci.image.layer.nondistributable."];

/// The most descriptors in one manifest. Each becomes part of a command in the log.
pub(super) const DESCRIPTORS_MAX: usize = 10_000;

/// The fields that are read here, in documents and in descriptors.
const FIELDS: [&str; 11] = [
    "schemaVersion",
    "mediaType",
    "artifactType",
    "config",
    "layers",
    "manifests",
    "subject",
    "annotations",
    "digest",
    "size",
    "urls",
];

/// Types that clients send if they do not know the type of their file. They count as no type.
const GENERIC_TYPES: [&str; 3] = ["application/octet-stream", "application/json", "*/*"];

/// The type of objects in S3 that were stored without one.
const S3_DEFAULT: &str = "binary/octet-stream";

const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// The longest media type, in bytes.
const MEDIA_TYPE_MAX: usize = 255;

/// The contents of a manifest that a registry uses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ManifestDocument {
    pub(crate) media_type: String,
    /// The config and the layers, except layers that are stored elsewhere.
    pub(crate) blobs: Vec<Digest>,
    /// Children of an index.
    pub(crate) manifests: Vec<Digest>,
    /// Entries of an index whose type is not a manifest type (BuildKit's caches).
    pub(crate) either: Vec<Digest>,
    pub(crate) subject: Option<Digest>,
    pub(crate) artifact_type: Option<String>,
    /// The annotations of the manifest. They are only read if it has a subject.
    pub(crate) annotations: Annotations,
    /// Digests that a document of an unknown type mentions, if it is JSON.
    pub(crate) mentions: Vec<Digest>,
}

/// Where a document comes from.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum ManifestSource {
    /// A client pushes the document, and can correct it if it is refused.
    #[default]
    Pushed,
    /// A registry or a backup serves the document. The document's own `mediaType` takes precedence over the
    /// `Content-Type`, and it may lack `schemaVersion`, `config` and sizes.
    Served,
}

/// Why a document is refused. Shown after «the manifest is not valid:».
type Reason = String;

/// Whether all parsers find the same blobs, entries and operating systems in a manifest or an index.
pub(crate) fn is_unambiguous(bytes: &[u8]) -> bool {
    unambiguous::check(bytes, &[FIELDS.as_slice(), &["platform", "os"]].concat()).is_ok()
}

impl ManifestDocument {
    /// Parses a document that was pushed with this `Content-Type`, if any.
    pub(crate) fn parse(content_type: Option<&str>, bytes: &[u8]) -> Result<Self, Reason> {
        Self::parse_from(ManifestSource::Pushed, content_type, bytes)
    }

    /// Parses a document that came from `source` with this `Content-Type`, if any.
    pub(crate) fn parse_from(source: ManifestSource, content_type: Option<&str>, bytes: &[u8]) -> Result<Self, Reason> {
        let text = bytes.strip_prefix(BYTE_ORDER_MARK).unwrap_or(bytes);
        let fields = Fields::parse(text).map(|fields| Fields { source, ..fields });
        let media_type = choose_media_type(source, content_type, fields.as_ref().ok())?;
        check_media_type(&media_type)?;

        let is_image = [OCI_MANIFEST, DOCKER_MANIFEST].contains(&media_type.as_str());
        let is_index = [OCI_INDEX, DOCKER_LIST].contains(&media_type.as_str());
        let is_known = is_image || is_index;
        let known_fields: &[&str] = if is_known { &FIELDS } else { &[] };
        let has_byte_order_mark = text.len() < bytes.len();
        let mentions = match unambiguous::check(text, known_fields) {
            Ok(_) if has_byte_order_mark => return Err("it begins with a byte order mark".into()),
            Ok(mentions) => mentions,
            Err(Flaw::NotJson(reason)) if is_known => return Err(format!("not JSON: {reason}")),
            Err(Flaw::NotJson(_)) => BTreeSet::new(),
            Err(Flaw::Ambiguous(reason)) => return Err(reason),
        };
        if is_image {
            return Self::image(media_type, &fields?);
        }
        if is_index {
            return Self::index(media_type, &fields?);
        }

        // Nothing is known about other documents, and nothing is required of them. The content that they mention is
        // kept.
        if mentions.len() > DESCRIPTORS_MAX {
            return Err(format!("it mentions more than {DESCRIPTORS_MAX} digests"));
        }
        let document = Self { media_type, mentions: mentions.into_iter().collect(), ..Self::default() };
        match fields {
            // ORAS and Notation pushed artifact manifests before images could have a subject.
            Ok(fields) if document.media_type == OCI_ARTIFACT => document.with_subject(&fields, None),
            _ => Ok(document),
        }
    }

    fn image(media_type: String, fields: &Fields<'_>) -> Result<Self, Reason> {
        check_absent("manifests", fields.manifests, "an image manifest")?;
        let config = fields.descriptor("config", fields.config)?;
        if config.is_none() && (fields.source == ManifestSource::Pushed || fields.layers.is_none()) {
            return Err("config is missing".into());
        }
        let layers = fields.descriptors("layers", fields.layers)?;
        let local = layers.iter().filter(|layer| !layer.is_foreign_layer());
        let blobs = unique(config.iter().chain(local).map(|blob| blob.digest));
        let document = Self { media_type, blobs, ..Self::default() };
        let config_type = config.and_then(|config| config.media_type).filter(|kind| !kind.is_empty());
        document.with_common_fields(fields, config_type)
    }

    fn index(media_type: String, fields: &Fields<'_>) -> Result<Self, Reason> {
        check_absent("config", fields.config, "an index")?;
        check_absent("layers", fields.layers, "an index")?;
        let list = fields.manifests.ok_or("manifests is missing")?;
        let entries = fields.descriptors("manifests", Some(list))?;
        let manifests = unique(entries.iter().filter(|entry| entry.is_manifest()).map(|entry| entry.digest));
        let either = unique(entries.iter().filter(|entry| !entry.is_manifest()).map(|entry| entry.digest));
        Self { media_type, manifests, either, ..Self::default() }.with_common_fields(fields, None)
    }

    /// Checks `schemaVersion`, and adds the other fields that images and indexes share.
    fn with_common_fields(self, fields: &Fields<'_>, config_type: Option<String>) -> Result<Self, Reason> {
        let version = fields.schema_version.map_or("0", RawValue::get);
        let is_accepted = match fields.source {
            ManifestSource::Pushed => version == "2",
            ManifestSource::Served => matches!(version, "2" | "0" | "2.0" | "\"2\""),
        };
        if !is_accepted {
            return Err("schemaVersion is not 2".into());
        }
        self.with_subject(fields, config_type)
    }

    /// Adds the fields that lists of referrers show.
    fn with_subject(mut self, fields: &Fields<'_>, config_type: Option<String>) -> Result<Self, Reason> {
        self.artifact_type = read_text("artifactType", fields.artifact_type)?.or(config_type);
        // Artifact types come in odd forms, which are kept. Their length is limited because lists of referrers contain
        // them.
        if self.artifact_type.as_ref().is_some_and(|kind| kind.len() > MEDIA_TYPE_MAX) {
            return Err(format!(
                "the artifact type (or the config's media type) is longer than {MEDIA_TYPE_MAX} bytes"
            ));
        }
        if let Some(subject) = fields.descriptor("subject", fields.subject)? {
            self.subject = Some(subject.digest);
            self.annotations = fields.annotations.map(RawJson::from).unwrap_or_default().annotations();
        }
        Ok(self)
    }
}

/// Chooses the media type of a document from its `Content-Type` and its own `mediaType`. `fields` is `None` if the
/// document is not a JSON object.
fn choose_media_type(
    source: ManifestSource,
    content_type: Option<&str>,
    fields: Option<&Fields<'_>>,
) -> Result<String, Reason> {
    let in_document = read_text("mediaType", fields.and_then(|fields| fields.media_type))?;
    let mut in_header =
        content_type.map(without_parameters).filter(|kind| !kind.is_empty() && !GENERIC_TYPES.contains(kind));
    if source == ManifestSource::Served {
        // Static file servers and object stores guess the type that they send.
        in_header =
            in_header.filter(|kind| in_document.is_none() && *kind != S3_DEFAULT && check_media_type(kind).is_ok());
    }

    match (in_header, in_document) {
        (Some(in_header), Some(in_document)) if in_header != in_document => {
            Err(format!("Content-Type is {in_header}, but mediaType in the document is {in_document}"))
        }
        (Some(in_header), _) => Ok(in_header.to_owned()),
        (None, Some(in_document)) => Ok(in_document),
        (None, None) if fields.is_some_and(|fields| is_given(fields.manifests)) => Ok(OCI_INDEX.to_owned()),
        (None, None) => Ok(OCI_MANIFEST.to_owned()),
    }
}

/// A media type without its parameters.
fn without_parameters(value: &str) -> &str {
    value.split(';').next().unwrap_or_default().trim()
}

/// Accepts `type/subtype` in the characters of a token, because the type is sent in a header later.
fn check_media_type(text: &str) -> Result<(), Reason> {
    let is_token = |part: &str| {
        !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte))
    };
    let lower = text.to_ascii_lowercase();
    match lower.split_once('/') {
        // These types are either the default of clients such as curl, or types that a browser would show as a page.
        Some(("text" | "image" | "multipart", _) | ("application", "x-www-form-urlencoded")) => {
            Err(format!("{text} is not a manifest type; send a Content-Type such as {OCI_MANIFEST}"))
        }
        Some((kind, subtype)) if text.len() <= MEDIA_TYPE_MAX && is_token(kind) && is_token(subtype) => Ok(()),
        _ => Err(format!("the media type must be of the form type/subtype and at most {MEDIA_TYPE_MAX} bytes long")),
    }
}

fn unique(digests: impl Iterator<Item = Digest>) -> Vec<Digest> {
    let mut seen = BTreeSet::new();
    digests.filter(|digest| seen.insert(*digest)).collect()
}

/// Refuses a field that this kind of document must not have. A document that is an image to one reader and an index to
/// another would be two things under one digest.
fn check_absent(name: &str, value: Option<&RawValue>, kind: &str) -> Result<(), Reason> {
    if is_given(value) { Err(format!("{kind} cannot have the field {name}")) } else { Ok(()) }
}

fn is_given(value: Option<&RawValue>) -> bool {
    value.is_some_and(|value| value.get() != "null")
}

/// The fields of images and indexes. Each is parsed when it is needed. `null` counts as absent.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Fields<'a> {
    #[serde(skip)]
    source: ManifestSource,
    #[serde(borrow)]
    schema_version: Option<&'a RawValue>,
    #[serde(borrow)]
    media_type: Option<&'a RawValue>,
    #[serde(borrow)]
    artifact_type: Option<&'a RawValue>,
    #[serde(borrow)]
    config: Option<&'a RawValue>,
    #[serde(borrow)]
    layers: Option<&'a RawValue>,
    /// Required in an index, but may be `null`.
    #[serde(borrow, deserialize_with = "present")]
    manifests: Option<&'a RawValue>,
    #[serde(borrow)]
    subject: Option<&'a RawValue>,
    #[serde(borrow)]
    annotations: Option<&'a RawValue>,
}

impl<'a> Fields<'a> {
    fn parse(text: &'a [u8]) -> Result<Self, Reason> {
        let parsed = serde_json::from_slice::<Object<Self>>(text);
        parsed.map(|Object(fields)| fields).map_err(|error| format!("not a JSON object: {error}"))
    }

    /// Parses a descriptor, if there is one. `path` names its field in errors.
    fn descriptor(&self, path: &str, value: Option<&RawValue>) -> Result<Option<Descriptor>, Reason> {
        let Some(value) = value else { return Ok(None) };
        if self.source == ManifestSource::Pushed {
            let Object(descriptor) = read::<Object<Descriptor>>(path, value)?;
            if descriptor.size < 0 {
                return Err(format!("{path}: size is negative"));
            }
            return Ok(Some(descriptor));
        }

        let [media_type, digest, urls] = RawJson::from(value).fields(["mediaType", "digest", "urls"]);
        // Go writes a descriptor that was never set with empty fields.
        let Some(digest) = digest.text().filter(|digest| !digest.is_empty()) else { return Ok(None) };
        let digest = digest.parse().map_err(|error| format!("{path}: {error}"))?;
        let media_type = media_type.text().map(|kind| kind.trim().to_owned()).filter(|kind| !kind.is_empty());
        // It only matters whether there is a URL.
        let mut last_url = None;
        urls.each_element(|url| last_url = Some(url));
        let urls = last_url.map(|url| vec![url.text().unwrap_or_default()]);
        Ok(Some(Descriptor { media_type, digest, size: 0, urls }))
    }

    fn descriptors(&self, path: &str, list: Option<&RawValue>) -> Result<Vec<Descriptor>, Reason> {
        let Some(list) = list else { return Ok(Vec::new()) };
        let entries: Option<Vec<&RawValue>> = read(path, list)?;
        let entries = entries.unwrap_or_default();
        if entries.len() > DESCRIPTORS_MAX {
            return Err(format!("{path} has more than {DESCRIPTORS_MAX} entries"));
        }

        let mut descriptors = Vec::with_capacity(entries.len());
        for (index, entry) in entries.into_iter().enumerate() {
            let path = format!("{path}[{index}]");
            let descriptor = self.descriptor(&path, Some(entry))?.ok_or_else(|| format!("{path} has no digest"))?;
            descriptors.push(descriptor);
        }
        Ok(descriptors)
    }
}

/// Parses the value of a field. `path` names the field in errors.
fn read<'a, T: Deserialize<'a>>(path: &str, value: &'a RawValue) -> Result<T, Reason> {
    serde_json::from_str(value.get()).map_err(|error| {
        // The position is relative to this value, so it would mislead.
        let reason = error.to_string();
        format!("{path}: {}", reason.split(" at line ").next().unwrap_or_default())
    })
}

/// Parses a text field. Empty text counts as absent.
fn read_text(path: &str, value: Option<&RawValue>) -> Result<Option<String>, Reason> {
    let text: Option<String> = value.map(|value| read(path, value)).transpose()?;
    Ok(text.filter(|text| !text.is_empty()))
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Descriptor {
    media_type: Option<String>,
    digest: Digest,
    /// The size in bytes. It is a signed number, as it is in clients.
    size: i64,
    urls: Option<Vec<String>>,
}

impl Descriptor {
    fn is_foreign_layer(&self) -> bool {
        let kind = self.media_type.as_deref().unwrap_or_default();
        self.urls.as_ref().is_some_and(|urls| !urls.is_empty())
            && FOREIGN_LAYERS.iter().any(|prefix| kind.starts_with(prefix))
    }

    fn is_manifest(&self) -> bool {
        let kind = self.media_type.as_deref().unwrap_or_default();
        [OCI_MANIFEST, OCI_INDEX, DOCKER_MANIFEST, DOCKER_LIST].contains(&kind) || OTHER_MANIFESTS.contains(&kind)
    }
}

#[cfg(test)]
mod tests;
