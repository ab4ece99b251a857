//! The three forms of a signature in a layer: simple signing (cosign 2), a DSSE envelope (its attestations), and a Sigstore
//! bundle with such an envelope (cosign 3).

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use base64::Engine as _;
use flotilla_raft::Annotations;
use flotilla_storage::{Algorithm, Digest};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;
use serde_json::value::RawValue;

use super::keyless::{EVIDENCE, Evidence, certify, has_certificate};
use super::predicate::time_of;
use super::{Statement, Unusable};
use crate::documents::demand::{APPROVAL, is_of_type};
use crate::documents::signer::Signer;
use crate::registry::image::{Descriptor, Manifest};
use crate::values::pem::BASE64;
use crate::values::public_key::{PublicKey, unsupported_method};
use crate::values::sigstore::SignedContent;

/// The largest signature or attestation that is read, in bytes. Base64 makes a statement a third larger.
pub(crate) const SIZE_MAX: u64 = 48 << 20;

/// The memory for verifying one, as a multiple of its size: with keys, and with a root.
const KEYED_MEMORY: usize = 2;
const KEYLESS_MEMORY: usize = 10;

/// The largest list of signatures or subjects in one, in bytes.
const LIST_MAX: usize = 1 << 20;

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

/// How the media type of a Sigstore bundle begins.
const BUNDLE: &str = "application/vnd.dev.sigstore.bundle";

/// How the artifact types begin that signatures and signed statements have.
const SIGNED_TYPES: [&str; 4] =
    [BUNDLE, "application/vnd.dev.cosign.", "application/vnd.dsse.", "application/vnd.in-toto"];

/// The artifact types that say nothing, because they are only that of the config.
const VAGUE_TYPES: [&str; 3] = ["", "application/vnd.oci.empty.v1+json", "application/vnd.oci.image.config.v1+json"];

/// A layer that is a signature.
#[derive(Debug)]
pub(crate) struct Layer {
    descriptor: Descriptor,
    format: Format,
}

/// How a layer is signed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Format {
    SimpleSigning,
    Envelope,
    Bundle,
    Notation,
}

/// The layers of a manifest that are signatures, the last one first. Only the manifest itself says what they are: the entry for it
/// in an index often has another type.
pub(crate) fn signatures_in(manifest: &Manifest) -> Vec<Layer> {
    manifest.layers.iter().rev().filter_map(Layer::of).collect()
}

/// The memory for verifying a signature with these signers, as a multiple of its size.
pub(super) fn verify_memory(signers: &[Arc<Signer>]) -> usize {
    if signers.iter().any(|signer| signer.identity().is_some()) { KEYLESS_MEMORY } else { KEYED_MEMORY }
}

/// The config of a manifest that has signatures, unless it is larger than a signature may be.
pub(crate) fn config_of_signature(manifest: &Manifest) -> Option<Digest> {
    let config = manifest.config.as_ref()?;
    (config.size <= SIZE_MAX && !signatures_in(manifest).is_empty()).then_some(config.digest)
}

/// Whether a referrer of this artifact type is a signature: `None` if the type does not say.
pub(crate) fn is_signed_type(artifact_type: Option<&str>) -> Option<bool> {
    let artifact_type = artifact_type.filter(|kind| !VAGUE_TYPES.contains(kind))?;
    Some(SIGNED_TYPES.iter().any(|known| artifact_type.starts_with(known)) && !artifact_type.contains("artifact.sbom"))
}

/// The type of a statement according to annotations. Nobody has signed them.
pub(crate) fn hint(annotations: &Annotations) -> Option<&str> {
    let hint = TYPE_HINTS.iter().find_map(|name| annotations.get(name))?;
    Some(&hint[..hint.floor_char_boundary(TYPE_MAX)])
}

impl Layer {
    /// `None` unless the layer is a signature.
    pub(crate) fn of(descriptor: &Descriptor) -> Option<Self> {
        let format = match descriptor.media_type.as_str() {
            "application/vnd.dev.cosign.simplesigning.v1+json" => Format::SimpleSigning,
            "application/vnd.dsse.envelope.v1+json" => Format::Envelope,
            "application/jose+json" | "application/cose" => Format::Notation,
            other if other.starts_with(BUNDLE) => Format::Bundle,
            // cosign only looks at the annotation.
            _ if !descriptor.annotation(SIGNATURE).is_empty() => Format::SimpleSigning,
            _ => return None,
        };
        Some(Self { descriptor: descriptor.clone(), format })
    }

    pub(crate) fn digest(&self) -> Digest {
        self.descriptor.digest
    }

    pub(crate) fn format(&self) -> Format {
        self.format
    }

    /// Its size in bytes, according to its manifest.
    pub(crate) fn size(&self) -> u64 {
        self.descriptor.size
    }

    /// Whether any key could verify it.
    pub(super) fn is_supported(&self) -> bool {
        self.format != Format::Notation
    }

    /// Whether its annotations say that its statement has another type.
    pub(super) fn hints_otherwise(&self, kind: &str) -> bool {
        hint(&self.descriptor.annotations).is_some_and(|hint| !is_of_type(hint, kind))
    }

    /// A hash of everything that [`Layer::verify`] depends on.
    pub(super) fn identity(&self, signers: &[Arc<Signer>]) -> Digest {
        let signers: Vec<_> = signers.iter().map(|signer| (&signer.name, signer.fingerprint())).collect();
        let annotations =
            (self.descriptor.annotation(SIGNATURE), EVIDENCE.map(|name| self.descriptor.annotation(name)));
        let parts = format!("{} {:?} {annotations:?} {signers:?}", self.digest(), self.format);
        Digest::of(Algorithm::Sha256, parts.as_bytes())
    }

    /// Reads the statement in the content of this layer, and finds out which of these signers have signed it.
    ///
    /// # Errors
    /// Why it is not a statement, or cannot be verified yet.
    pub(in crate::trust) fn verify(&self, content: &[u8], signers: &[Arc<Signer>]) -> Result<Statement, Unusable> {
        let layer = &self.descriptor;
        let (envelope, bundle) = match self.format {
            Format::SimpleSigning => return simple_signing(content, layer, signers),
            Format::Envelope => (parsed::<Envelope<'_>>(content)?, None),
            Format::Bundle => {
                let Bundle { dsse_envelope, verification_material } = parsed(content)?;
                let no_envelope = || "the bundle signs a file, not an image: use `cosign sign`".to_owned();
                let is_keyless = verification_material.is_some_and(|material| material.certificate.is_some());
                (dsse_envelope.ok_or_else(no_envelope)?, is_keyless.then_some(Evidence::Bundle(content)))
            }
            Format::Notation => {
                return Err("Notation signatures are not supported: also sign with cosign".to_owned().into());
            }
        };
        let annotated = (self.format == Format::Envelope && has_certificate(layer)).then(|| {
            let Envelope { payload_type, payload, signatures } = &envelope;
            let signatures = list::<EnvelopeSignature>(signatures).unwrap_or_default();
            let signatures = Vec::from_iter(signatures.iter().take(SIGNATURES_MAX).map(|one| json!({"sig": one.sig})));
            let envelope = json!({"payloadType": payload_type, "payload": payload, "signatures": signatures});
            Evidence::Annotations(layer, "dsseEnvelope", envelope)
        });
        envelope.open(bundle.or(annotated), signers)
    }
}

/// The signed statement in an envelope or a bundle, exactly as [`Layer::verify`] reads it.
pub(crate) fn payload(format: Format, content: &[u8]) -> Option<Vec<u8>> {
    let envelope = match format {
        Format::Envelope => parsed::<Envelope<'_>>(content).ok(),
        Format::Bundle => parsed::<Bundle<'_>>(content).ok()?.dsse_envelope,
        Format::SimpleSigning | Format::Notation => None,
    };
    decoded(&envelope?.payload).ok()
}

impl From<String> for Unusable {
    fn from(reason: String) -> Self {
        Self::Invalid(reason)
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Bundle<'a> {
    #[serde(borrow, alias = "dsse_envelope")]
    dsse_envelope: Option<Envelope<'a>>,
    verification_material: Option<VerificationMaterial>,
}

#[derive(Deserialize)]
struct VerificationMaterial {
    #[serde(alias = "x509CertificateChain")]
    certificate: Option<IgnoredAny>,
}

/// Its large parts are borrowed: an SBOM can have tens of megabytes.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Envelope<'a> {
    #[serde(alias = "payload_type")]
    payload_type: String,
    #[serde(borrow)]
    payload: Cow<'a, str>,
    signatures: &'a RawValue,
}

#[derive(Deserialize)]
struct EnvelopeSignature {
    sig: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct InToto<'a> {
    subject: &'a RawValue,
    #[serde(alias = "predicate_type")]
    predicate_type: String,
    #[serde(borrow)]
    predicate: Option<&'a RawValue>,
}

#[derive(Deserialize)]
struct InTotoSubject {
    digest: BTreeMap<String, String>,
}

/// Early releases of cosign wrote these names with capitals. Like `cosign verify`, this ignores the type.
#[derive(Deserialize)]
struct SimpleSigning {
    #[serde(alias = "Critical")]
    critical: Critical,
}

#[derive(Deserialize)]
struct Critical {
    #[serde(alias = "Image")]
    image: SignedImage,
}

#[derive(Deserialize)]
struct SignedImage {
    #[serde(rename = "docker-manifest-digest", alias = "Docker-manifest-digest")]
    digest: String,
}

impl Envelope<'_> {
    fn open(self, evidence: Option<Evidence<'_>>, signers: &[Arc<Signer>]) -> Result<Statement, Unusable> {
        let Self { payload_type, payload, signatures } = self;
        if payload_type != "application/vnd.in-toto+json" {
            return Err("the envelope does not contain an in-toto statement".to_owned().into());
        }
        let signatures: Vec<EnvelopeSignature> = list(signatures)?;
        let signatures: Vec<_> =
            signatures.iter().take(SIGNATURES_MAX).filter_map(|one| decoded(&one.sig).ok()).collect();
        // What DSSE signs («pre-authentication encoding»).
        let mut message = decoded(&payload)?;
        let head = format!("DSSEv1 {} {payload_type} {} ", payload_type.len(), message.len());
        message.reserve_exact(head.len());
        message.splice(..0, head.bytes());
        let InToto { subject, predicate_type, predicate } = parsed(&message[head.len()..])?;
        let subjects: Vec<InTotoSubject> = list(subject)?;
        let digests = subjects.iter().flat_map(|subject| &subject.digest);
        let mut statement = Statement {
            subjects: digests
                .filter_map(|(kind, hex)| format!("{kind}:{hex}").parse().ok())
                .take(SUBJECTS_MAX)
                .collect(),
            kind: predicate_type.chars().take(TYPE_MAX).collect(),
            time_ms: predicate.and_then(time_of).and_then(|time| time.as_millisecond().try_into().ok()),
            ..signed(&message, &signatures, signers)
        };
        let subject = statement.subjects.iter().min_by_key(|digest| digest.algorithm() != Algorithm::Sha256).copied();
        if let Some((evidence, subject)) = evidence.zip(subject) {
            certify(&mut statement, &evidence, SignedContent::Statement(&message[head.len()..], &subject), signers)?;
        }
        Ok(statement)
    }
}

fn simple_signing(payload: &[u8], layer: &Descriptor, signers: &[Arc<Signer>]) -> Result<Statement, Unusable> {
    let SimpleSigning { critical } =
        parsed(payload).map_err(|_| "its payload is not that of `cosign sign`".to_owned())?;
    let subjects = Vec::from_iter(critical.image.digest.parse().ok());
    let signature = layer.annotation(SIGNATURE);
    let mut statement =
        Statement { subjects, kind: APPROVAL.to_owned(), ..signed(payload, &[decoded(signature)?], signers) };
    if has_certificate(layer) {
        let evidence = Evidence::Annotations(layer, "messageSignature", json!({"signature": signature}));
        certify(&mut statement, &evidence, SignedContent::File(payload), signers)?;
    }
    Ok(statement)
}

/// A statement that only says whose keys have signed it.
fn signed(message: &[u8], signatures: &[Vec<u8>], signers: &[Arc<Signer>]) -> Statement {
    let verifies = |key: &PublicKey| signatures.iter().any(|one| key.verifies(message, one));
    let signed = signers.iter().filter(|signer| signer.key().is_some_and(verifies));
    let has_keys = signers.iter().any(|signer| signer.key().is_some());
    let signers: Vec<String> = signed.map(|signer| signer.name.clone()).collect();
    let perhaps_made_with = match signatures.first() {
        Some(first) if has_keys && signers.is_empty() => Some(unsupported_method(first)),
        _ => None,
    };
    Statement { signers, perhaps_made_with, ..Statement::default() }
}

fn list<'a, T: Deserialize<'a>>(json: &'a RawValue) -> Result<Vec<T>, String> {
    if json.get().len() > LIST_MAX {
        return Err("it has too many signatures or subjects".to_owned());
    }
    parsed(json.get().as_bytes())
}

fn parsed<'a, T: Deserialize<'a>>(json: &'a [u8]) -> Result<T, String> {
    serde_json::from_slice(json).map_err(|error| format!("it is malformed: {:.200}", error.to_string()))
}

/// Reads base64 as the tools write it: in either alphabet, with or without padding and line breaks.
pub(crate) fn decoded(text: &str) -> Result<Vec<u8>, String> {
    let standard = || {
        let letters = text.bytes().filter(|letter| !letter.is_ascii_whitespace());
        Vec::from_iter(letters.map(|letter| match letter {
            b'-' => b'+',
            b'_' => b'/',
            other => other,
        }))
    };
    BASE64.decode(text).or_else(|_| BASE64.decode(standard())).map_err(|_| "it is malformed: invalid base64".to_owned())
}
