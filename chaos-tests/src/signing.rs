//! Signs images in the format of cosign 3, for tests that need thousands of signatures or wrong ones.

use anyhow::Result;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256, SigningKey as _};
use serde_json::{Value, json};

use crate::client::{Client, Way};
use crate::image::{OCI_MANIFEST, descriptor, sha256};

/// The type of the statements of `cosign sign`.
pub const APPROVAL: &str = "https://sigstore.dev/cosign/sign/v1";

/// The media type of a bundle.
pub const BUNDLE: &str = "application/vnd.dev.sigstore.bundle.v0.3+json";

/// The media type of `{}`.
pub const EMPTY: &str = "application/vnd.oci.empty.v1+json";

const IN_TOTO: &str = "application/vnd.in-toto+json";

/// A private key.
#[derive(Debug)]
pub struct Key(KeyPair);

impl Key {
    /// A new one.
    pub fn new() -> Result<Self> {
        Ok(Self(KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?))
    }

    /// Reads a private key in PEM format.
    pub fn parse(pem: &str) -> Result<Self> {
        Ok(Self(KeyPair::from_pem(pem)?))
    }

    /// The document that makes it a signer.
    pub fn signer(&self, name: &str) -> String {
        format!("kind: signer\nname: {name}\nkey: {:?}\n", self.0.public_key_pem())
    }

    /// The signature of a message, in base64.
    pub fn signature(&self, message: &[u8]) -> Result<String> {
        Ok(BASE64_STANDARD.encode(self.0.sign(message)?))
    }

    /// A bundle with a statement about a manifest. It also contains the public key.
    pub fn bundle(&self, subject: &str, kind: &str, predicate: &Value) -> Result<Value> {
        let subject = json!([{"digest": {"sha256": subject.trim_start_matches("sha256:")}}]);
        let statement = json!({"_type": "https://in-toto.io/Statement/v1", "subject": subject, "predicateType": kind, "predicate": predicate});
        let statement = statement.to_string();
        let signature =
            self.signature(format!("DSSEv1 {} {IN_TOTO} {} {statement}", IN_TOTO.len(), statement.len()).as_bytes())?;
        let signatures = json!([{"sig": signature}]);
        let envelope =
            json!({"payload": BASE64_STANDARD.encode(statement), "payloadType": IN_TOTO, "signatures": signatures});
        let key = json!({"publicKey": {"rawBytes": BASE64_STANDARD.encode(self.0.public_key_pem())}});
        Ok(json!({"mediaType": BUNDLE, "verificationMaterial": key, "dsseEnvelope": envelope}))
    }

    /// Approves a manifest, as `cosign sign` does. Returns the manifest of the signature.
    pub async fn sign(&self, client: &Client, repository: &str, subject: &str) -> Result<Bytes> {
        attach(client, repository, Some(subject), BUNDLE, &self.bundle(subject, APPROVAL, &json!({}))?).await
    }
}

/// Pushes a manifest with one layer by its digest, and returns it.
pub async fn attach(
    client: &Client,
    repository: &str,
    subject: Option<&str>,
    media_type: &str,
    layer: &Value,
) -> Result<Bytes> {
    let config = Bytes::from("{}");
    let layer = Bytes::from(layer.to_string());
    for blob in [&config, &layer] {
        client.push_blob(repository, blob, Way::Post).await?;
    }
    let mut manifest = json!({
        "schemaVersion": 2, "mediaType": OCI_MANIFEST, "artifactType": media_type,
        "config": descriptor(EMPTY, &config), "layers": [descriptor(media_type, &layer)],
    });
    if let Some(subject) = subject {
        manifest["subject"] = json!({"mediaType": OCI_MANIFEST, "digest": subject, "size": 1});
    }
    let manifest = Bytes::from(manifest.to_string());
    client.put_manifest(repository, &sha256(&manifest), OCI_MANIFEST, manifest.clone()).await?.expect(&[201])?;
    Ok(manifest)
}
