//! The three forms of a signature in a layer: simple signing (cosign 2), a DSSE envelope (its attestations), and a Sigstore
//! bundle with such an envelope (cosign 3).

use std::collections::BTreeMap;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use flotilla_storage::{Algorithm, Digest};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::Statement;
use crate::documents::demand::APPROVAL;
use crate::documents::signer::Signer;

/// The largest signature or attestation that is read, in bytes.
pub(crate) const SIZE_MAX: u64 = 4 << 20;

/// The most signatures that are read for one image.
pub(crate) const COUNT_MAX: usize = 64;

/// The most signatures in an envelope, subjects of a statement, and characters of its type that count.
const SIGNATURES_MAX: usize = 8;
const SUBJECTS_MAX: usize = 64;
const TYPE_MAX: usize = 256;

/// The annotations in which cosign repeats the type of a statement. They are not signed, so they only decide what is read first.
const TYPE_HINTS: [&str; 2] = ["dev.sigstore.bundle.predicateType", "predicateType"];

/// The annotation of a layer with the signature of its content.
const SIGNATURE: &str = "dev.cosignproject.cosign/signature";

/// Where the usual predicates say when they were made: cosign's scan and custom types, SLSA 1 and 0.2, a verification summary,
/// SPDX, CycloneDX, OpenVEX.
const TIMES: [&str; 8] = [
    "/metadata/scanFinishedOn",
    "/Timestamp",
    "/runDetails/metadata/finishedOn",
    "/metadata/buildFinishedOn",
    "/timeVerified",
    "/creationInfo/created",
    "/metadata/timestamp",
    "/timestamp",
];

/// A layer of a manifest that is attached to an image.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Layer {
    media_type: String,
    pub(crate) digest: Digest,
    pub(crate) size: u64,
    #[serde(default)]
    annotations: Option<BTreeMap<String, String>>,
}

#[derive(Clone, Copy)]
enum Format {
    SimpleSigning,
    Envelope,
    Bundle,
    Notation,
}

/// The layers of a manifest that are signatures, the last one first. Only the manifest itself says what they are: the entry for it
/// in an index often has another type.
pub(crate) fn signatures_in(manifest: &[u8]) -> Vec<Layer> {
    #[derive(Deserialize)]
    struct Layered {
        layers: Vec<Layer>,
    }
    let layers = serde_json::from_slice(manifest).map_or(Vec::new(), |Layered { layers }| layers);
    layers.into_iter().rev().filter(|layer| layer.format().is_some()).collect()
}

/// The config of a manifest that has signatures, unless it is larger than a signature may be.
pub(crate) fn config_of_signature(manifest: &[u8]) -> Option<Digest> {
    #[derive(Deserialize)]
    struct Configured {
        config: Layer,
    }
    let Configured { config } = serde_json::from_slice(manifest).ok()?;
    (config.size <= SIZE_MAX && !signatures_in(manifest).is_empty()).then_some(config.digest)
}

/// Whether annotations say that a statement has another type.
pub(super) fn hints_otherwise<'a>(annotations: impl IntoIterator<Item = (&'a String, &'a String)>, kind: &str) -> bool {
    hint(annotations).is_some_and(|hint| hint != kind)
}

/// The type of a statement according to annotations. Nobody has signed them.
pub(super) fn hint<'a>(annotations: impl IntoIterator<Item = (&'a String, &'a String)>) -> Option<&'a String> {
    annotations.into_iter().find(|(name, _)| TYPE_HINTS.contains(&name.as_str())).map(|(_, hint)| hint)
}

impl Layer {
    fn format(&self) -> Option<Format> {
        match self.media_type.as_str() {
            "application/vnd.dev.cosign.simplesigning.v1+json" => Some(Format::SimpleSigning),
            "application/vnd.dsse.envelope.v1+json" => Some(Format::Envelope),
            "application/jose+json" | "application/cose" => Some(Format::Notation),
            other => other.starts_with("application/vnd.dev.sigstore.bundle").then_some(Format::Bundle),
        }
    }

    fn signature(&self) -> &str {
        self.annotations.as_ref().and_then(|all| all.get(SIGNATURE)).map_or("", String::as_str)
    }

    pub(super) fn hints_otherwise(&self, kind: &str) -> bool {
        hints_otherwise(self.annotations.iter().flatten(), kind)
    }

    /// A hash of everything besides the keys that [`Layer::verify`] depends on.
    pub(super) fn identity(&self) -> Digest {
        let parts = format!("{} {:?} {}", self.digest, self.media_type, self.signature());
        Digest::of(Algorithm::Sha256, parts.as_bytes())
    }

    /// Reads the statement in the content of this layer, and finds out which signers have signed it.
    ///
    /// # Errors
    /// Why it is not a statement.
    pub(super) fn verify(&self, content: &[u8], signers: &[Arc<Signer>]) -> Result<Statement, String> {
        match self.format() {
            Some(Format::SimpleSigning) => simple_signing(content, self.signature(), signers),
            Some(Format::Envelope) => parsed::<Envelope>(content)?.open(signers),
            Some(Format::Bundle) => {
                let envelope = parsed::<Bundle>(content)?.dsse_envelope;
                envelope.ok_or("the bundle signs a file, not an image: use `cosign sign`")?.open(signers)
            }
            Some(Format::Notation) | None => {
                Err("Notation signatures are not supported: also sign with cosign".to_owned())
            }
        }
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Bundle {
    dsse_envelope: Option<Envelope>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Envelope {
    payload_type: String,
    payload: String,
    signatures: Vec<EnvelopeSignature>,
}

#[derive(Deserialize)]
struct EnvelopeSignature {
    sig: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct InToto {
    subject: Vec<InTotoSubject>,
    predicate_type: String,
    #[serde(default)]
    predicate: Value,
}

#[derive(Deserialize)]
struct InTotoSubject {
    digest: BTreeMap<String, String>,
}

impl Envelope {
    fn open(self, signers: &[Arc<Signer>]) -> Result<Statement, String> {
        let Self { payload_type, payload, signatures } = self;
        if payload_type != "application/vnd.in-toto+json" {
            return Err("the envelope does not contain an in-toto statement".to_owned());
        }
        let payload = decoded(&payload)?;
        // What DSSE signs («pre-authentication encoding»).
        let message =
            [format!("DSSEv1 {} {payload_type} {} ", payload_type.len(), payload.len()).as_bytes(), &payload].concat();
        let signatures: Vec<_> =
            signatures.iter().take(SIGNATURES_MAX).filter_map(|one| decoded(&one.sig).ok()).collect();
        let InToto { subject, predicate_type, predicate } = parsed(&payload)?;
        let digests = subject.iter().flat_map(|subject| &subject.digest);
        let time = TIMES.iter().find_map(|place| predicate.pointer(place)?.as_str()?.parse::<jiff::Timestamp>().ok());
        Ok(Statement {
            signers: who_signed(&message, &signatures, signers),
            subjects: digests
                .filter_map(|(kind, hex)| format!("{kind}:{hex}").parse().ok())
                .take(SUBJECTS_MAX)
                .collect(),
            kind: predicate_type.chars().take(TYPE_MAX).collect(),
            time_ms: time.and_then(|time| time.as_millisecond().try_into().ok()),
        })
    }
}

fn simple_signing(payload: &[u8], signature: &str, signers: &[Arc<Signer>]) -> Result<Statement, String> {
    let critical = &parsed::<Value>(payload)?["critical"];
    if critical["type"] != "cosign container image signature" {
        return Err("its payload is not that of `cosign sign`".to_owned());
    }
    let subject = critical["image"]["docker-manifest-digest"].as_str().and_then(|digest| digest.parse().ok());
    let signers = who_signed(payload, &[decoded(signature)?], signers);
    Ok(Statement { signers, subjects: Vec::from_iter(subject), kind: APPROVAL.to_owned(), time_ms: None })
}

fn who_signed(message: &[u8], signatures: &[Vec<u8>], signers: &[Arc<Signer>]) -> Vec<String> {
    let signed = signers.iter().filter(|signer| signatures.iter().any(|one| signer.key.verifies(message, one)));
    signed.map(|signer| signer.name.clone()).collect()
}

fn parsed<T: DeserializeOwned>(json: &[u8]) -> Result<T, String> {
    serde_json::from_slice(json).map_err(|error| format!("it is malformed: {:.200}", error.to_string()))
}

fn decoded(text: &str) -> Result<Vec<u8>, String> {
    BASE64_STANDARD.decode(text).map_err(|_| "it is malformed: invalid base64".to_owned())
}
