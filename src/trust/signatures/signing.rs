//! Signs statements, in the format of cosign 3. Only clients do this.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use flotilla_storage::Digest;
use rcgen::{KeyPair, SigningKey as _};
use serde::Serialize;
use serde_json::json;

/// The media type of what [`signed_bundle`] returns.
pub(crate) const BUNDLE_TYPE: &str = "application/vnd.dev.sigstore.bundle.v0.3+json";

const IN_TOTO: &str = "application/vnd.in-toto+json";

/// A bundle with a signed statement about a manifest. `kind` is the type of the predicate.
pub(crate) fn signed_bundle(
    key: &KeyPair,
    subject: Digest,
    kind: &str,
    predicate: &impl Serialize,
) -> anyhow::Result<Bytes> {
    let statement = json!({
        "_type": "https://in-toto.io/Statement/v1",
        "subject": [{"digest": {subject.algorithm().name(): subject.hex()}}],
        "predicateType": kind,
        "predicate": predicate,
    })
    .to_string();
    let message = format!("DSSEv1 {} {IN_TOTO} {} {statement}", IN_TOTO.len(), statement.len());
    let bundle = json!({
        "mediaType": BUNDLE_TYPE,
        "verificationMaterial": {"publicKey": {"hint": "flotilla"}},
        "dsseEnvelope": {
            "payload": BASE64_STANDARD.encode(statement),
            "payloadType": IN_TOTO,
            "signatures": [{"sig": BASE64_STANDARD.encode(key.sign(message.as_bytes())?)}],
        },
    });
    Ok(bundle.to_string().into())
}
