//! Reads which content a manifest names. The manifest itself is stored exactly as it was pushed.
//!
//! Lenient where documents differ in practice (unknown fields, `null` for an empty list). Strict where a wrong reading
//! would accept a broken image, and where other parsers may read something else ([`unambiguous`]). What other registries
//! serve may have further flaws that clients overlook ([`ManifestSource`]).

mod unambiguous;

use std::collections::{BTreeMap, BTreeSet};

use flotilla_raft::json::Object;
use flotilla_storage::Digest;
use serde::{Deserialize, Deserializer};
use serde_json::Value;
use serde_json::value::RawValue;

use crate::values::lenient;
use unambiguous::Flaw;

pub(super) const OCI_MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
pub(super) const OCI_INDEX: &str = "application/vnd.oci.image.index.v1+json";
const DOCKER_MANIFEST: &str = "application/vnd.docker.distribution.manifest.v2+json";
const DOCKER_LIST: &str = "application/vnd.docker.distribution.manifest.list.v2+json";

/// Manifest types besides the four that are parsed. An index may have them as children.
const OTHER_MANIFESTS: [&str; 3] = [
    "application/vnd.oci.artifact.manifest.v1+json",
    "application/vnd.docker.distribution.manifest.v1+json",
    "application/vnd.docker.distribution.manifest.v1+prettyjws",
];

/// Layers of these types are stored elsewhere if they have `urls`, and are not pushed.
const FOREIGN_LAYERS: [&str; 2] =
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
const GENERIC: [&str; 3] = ["application/octet-stream", "application/json", "*/*"];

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
    /// Its annotations, if it has a subject.
    pub(crate) annotations: Vec<(String, String)>,
    /// Digests that a document of an unknown type mentions, if it is JSON.
    pub(crate) mentions: Vec<Digest>,
}

/// Where a document comes from.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum ManifestSource {
    /// A client, which can correct it.
    #[default]
    Pushed,
    /// A registry or a backup. Its own `mediaType` counts, and it may lack `schemaVersion`, `config` and sizes.
    Served,
}

/// Why a document is refused. Shown after «the manifest is not valid:».
type Reason = String;

impl ManifestDocument {
    /// Parses a document that was pushed with this `Content-Type`, if any.
    ///
    /// # Errors
    /// Why it is not valid.
    pub(crate) fn parse(content_type: Option<&str>, bytes: &[u8]) -> Result<Self, Reason> {
        Self::parse_from(ManifestSource::Pushed, content_type, bytes)
    }

    /// As [`ManifestDocument::parse`], for a document from any source.
    pub(crate) fn parse_from(source: ManifestSource, content_type: Option<&str>, bytes: &[u8]) -> Result<Self, Reason> {
        let text = bytes.strip_prefix(BYTE_ORDER_MARK).unwrap_or(bytes);
        let fields = Fields::parse(text).map(|fields| Fields { source, ..fields });
        let inner = fields.as_ref().map_or(Ok(None), |fields| read_text("mediaType", fields.media_type))?;
        let outer = content_type.map(without_parameters).filter(|outer| !outer.is_empty() && !GENERIC.contains(outer));
        // Static file servers and object stores send what they guess.
        let is_useful = |outer: &&str| inner.is_none() && *outer != S3_DEFAULT && check_media_type(outer).is_ok();
        let outer = outer.filter(|outer| source == ManifestSource::Pushed || is_useful(outer));
        let media_type = match (outer, inner) {
            (Some(outer), Some(inner)) if outer != inner => {
                return Err(format!("Content-Type is {outer}, but mediaType in the document is {inner}"));
            }
            (Some(outer), _) => outer.to_owned(),
            (None, Some(inner)) => inner,
            (None, None) if fields.as_ref().is_ok_and(|fields| is_given(fields.manifests)) => OCI_INDEX.to_owned(),
            (None, None) => OCI_MANIFEST.to_owned(),
        };
        check_media_type(&media_type)?;
        let is_image = [OCI_MANIFEST, DOCKER_MANIFEST].contains(&media_type.as_str());
        let is_known = is_image || [OCI_INDEX, DOCKER_LIST].contains(&media_type.as_str());
        let mentions = match unambiguous::check(text, if is_known { &FIELDS } else { &[] }) {
            Ok(_) if text.len() < bytes.len() => return Err("it begins with a byte order mark".into()),
            Ok(mentions) => mentions,
            Err(Flaw::NotJson(reason)) if is_known => return Err(format!("not JSON: {reason}")),
            Err(Flaw::NotJson(_)) => BTreeSet::new(),
            Err(Flaw::Ambiguous(reason)) => return Err(reason),
        };
        match is_known {
            true if is_image => Self::image(media_type, &fields?),
            true => Self::index(media_type, &fields?),
            // Nothing is known about other documents, and nothing is required of them. The content that they mention is
            // kept.
            false if mentions.len() > DESCRIPTORS_MAX => {
                Err(format!("it mentions more than {DESCRIPTORS_MAX} digests"))
            }
            false => {
                let document = Self { media_type, mentions: mentions.into_iter().collect(), ..Self::default() };
                match fields {
                    // ORAS and Notation pushed these before images could have a subject.
                    Ok(fields) if document.media_type == OTHER_MANIFESTS[0] => document.with_subject(&fields, None),
                    _ => Ok(document),
                }
            }
        }
    }

    fn image(media_type: String, fields: &Fields<'_>) -> Result<Self, Reason> {
        check_absent("manifests", fields.manifests, "an image manifest")?;
        let config = fields.descriptor("config", fields.config)?;
        if config.is_none() && (fields.source == ManifestSource::Pushed || fields.layers.is_none()) {
            return Err("config is missing".into());
        }
        let layers = fields.descriptors("layers", fields.layers)?;
        let local = layers.iter().filter(|layer| !layer.lies_elsewhere());
        let blobs = unique(config.iter().chain(local).map(|blob| blob.digest));
        let document = Self { media_type, blobs, ..Self::default() };
        document.referring(fields, config.and_then(|config| config.media_type).filter(|kind| !kind.is_empty()))
    }

    fn index(media_type: String, fields: &Fields<'_>) -> Result<Self, Reason> {
        check_absent("config", fields.config, "an index")?;
        check_absent("layers", fields.layers, "an index")?;
        let entries = fields.descriptors("manifests", Some(fields.manifests.ok_or("manifests is missing")?))?;
        let of = |manifests: bool| {
            unique(entries.iter().filter(|entry| entry.is_manifest() == manifests).map(|entry| entry.digest))
        };
        Self { media_type, manifests: of(true), either: of(false), ..Self::default() }.referring(fields, None)
    }

    /// Adds the fields that images and indexes share.
    fn referring(self, fields: &Fields<'_>, config_type: Option<String>) -> Result<Self, Reason> {
        let version = fields.schema_version.map_or("0", RawValue::get);
        if version != "2" && (fields.source == ManifestSource::Pushed || !matches!(version, "0" | "2.0" | "\"2\"")) {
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
            self.annotations = read_annotations(fields.annotations);
        }
        Ok(self)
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
        // Clients such as curl send these by default, or a browser would show them as a page.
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

/// A document that is an image to one reader and an index to another would be two things under one digest.
fn check_absent(name: &str, value: Option<&RawValue>, kind: &str) -> Result<(), Reason> {
    if is_given(value) { Err(format!("{kind} cannot have the field {name}")) } else { Ok(()) }
}

fn is_given(value: Option<&RawValue>) -> bool {
    value.is_some_and(|value| value.get() != "null")
}

fn present<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<&'de RawValue>, D::Error> {
    Deserialize::deserialize(deserializer).map(Some)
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

    /// Parses the descriptor in the field `at`, if there is one.
    fn descriptor(&self, at: &str, value: Option<&RawValue>) -> Result<Option<Descriptor>, Reason> {
        let Some(value) = value else { return Ok(None) };
        if self.source == ManifestSource::Pushed {
            let Object(descriptor) = read::<Object<Descriptor>>(at, value)?;
            return if descriptor.size < 0 { Err(format!("{at}: size is negative")) } else { Ok(Some(descriptor)) };
        }
        let value: Value = read(at, value)?;
        // Go writes a descriptor that was never set with empty fields.
        let Some(digest) = value["digest"].as_str().filter(|digest| !digest.is_empty()) else { return Ok(None) };
        let urls = value["urls"].as_array().map(|urls| urls.iter().map(Value::to_string).collect());
        let digest = digest.parse().map_err(|error| format!("{at}: {error}"))?;
        Ok(Some(Descriptor {
            media_type: lenient::text(&value, "mediaType").map(str::to_owned),
            digest,
            size: 0,
            urls,
        }))
    }

    fn descriptors(&self, at: &str, list: Option<&RawValue>) -> Result<Vec<Descriptor>, Reason> {
        let entries: Option<Vec<&RawValue>> = list.map(|list| read(at, list)).transpose()?.flatten();
        let entries = entries.unwrap_or_default();
        if entries.len() > DESCRIPTORS_MAX {
            return Err(format!("{at} has more than {DESCRIPTORS_MAX} entries"));
        }
        let entry = |(index, entry)| {
            let at = format!("{at}[{index}]");
            self.descriptor(&at, Some(entry))?.ok_or_else(|| format!("{at} has no digest"))
        };
        entries.into_iter().enumerate().map(entry).collect()
    }
}

/// Parses the value of the field `at`.
fn read<'a, T: Deserialize<'a>>(at: &str, value: &'a RawValue) -> Result<T, Reason> {
    serde_json::from_str(value.get()).map_err(|error| {
        // The position is relative to this value, so it would mislead.
        let reason = error.to_string();
        format!("{at}: {}", reason.split(" at line ").next().unwrap_or_default())
    })
}

/// A text field. Empty text counts as absent.
fn read_text(at: &str, value: Option<&RawValue>) -> Result<Option<String>, Reason> {
    let text: Option<String> = value.map(|value| read(at, value)).transpose()?;
    Ok(text.filter(|text| !text.is_empty()))
}

/// Values that are not text are ignored: annotations are for people, and odd ones exist in practice.
fn read_annotations(value: Option<&RawValue>) -> Vec<(String, String)> {
    let annotations: BTreeMap<String, &RawValue> =
        value.and_then(|value| serde_json::from_str(value.get()).ok()).unwrap_or_default();
    let texts = annotations.into_iter().filter_map(|(key, value)| Some((key, serde_json::from_str(value.get()).ok()?)));
    texts.collect()
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Descriptor {
    media_type: Option<String>,
    digest: Digest,
    /// Signed, as in clients.
    size: i64,
    urls: Option<Vec<String>>,
}

impl Descriptor {
    fn lies_elsewhere(&self) -> bool {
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
