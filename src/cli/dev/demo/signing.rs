//! Signs the examples, in the format of cosign 3.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use rcgen::{KeyPair, SigningKey as _};
use registry_client::image::{OCI_MANIFEST, descriptor};
use serde_json::{Value, json};

use super::manifest::ManifestWithBlobs;

const BUNDLE: &str = "application/vnd.dev.sigstore.bundle.v0.3+json";
const EMPTY: &str = "application/vnd.oci.empty.v1+json";
const IN_TOTO: &str = "application/vnd.in-toto+json";

/// A private key that is never stored, so nothing but the examples is ever signed with it.
pub(super) struct ExampleKey(KeyPair);

impl ExampleKey {
    pub(super) fn generate() -> anyhow::Result<Self> {
        Ok(Self(KeyPair::generate()?))
    }

    /// The document with its public key.
    pub(super) fn signer_document(&self) -> String {
        let comment = "# An example of `flotilla dev`. The private key was not kept.";
        format!("{comment}\nkind: signer\nname: example-release\nkey: {:?}\n", self.0.public_key_pem())
    }

    /// An attachment with a signed statement about an image. `kind` is the type of the predicate.
    pub(super) fn attest(
        &self,
        image: &ManifestWithBlobs,
        kind: &str,
        predicate: &Value,
    ) -> anyhow::Result<ManifestWithBlobs> {
        let digest = image.digest();
        let statement = json!({
            "_type": "https://in-toto.io/Statement/v1",
            "subject": [{"digest": {"sha256": digest.trim_start_matches("sha256:")}}],
            "predicateType": kind,
            "predicate": predicate,
        });
        let bundle = self.bundle(&statement.to_string())?;
        let config = Bytes::from("{}");
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": OCI_MANIFEST,
            "artifactType": BUNDLE,
            "config": descriptor(EMPTY, &config),
            "layers": [descriptor(BUNDLE, &bundle)],
            "subject": image.descriptor(),
            "annotations": {"dev.sigstore.bundle.content": "dsse-envelope", "dev.sigstore.bundle.predicateType": kind},
        });
        Ok(ManifestWithBlobs::new(OCI_MANIFEST, &manifest, vec![config, bundle]))
    }

    fn bundle(&self, statement: &str) -> anyhow::Result<Bytes> {
        let message = format!("DSSEv1 {} {IN_TOTO} {} {statement}", IN_TOTO.len(), statement.len());
        let signature = self.0.sign(message.as_bytes())?;
        let bundle = json!({
            "mediaType": BUNDLE,
            "verificationMaterial": {"publicKey": {"hint": "example-release"}},
            "dsseEnvelope": {
                "payload": BASE64_STANDARD.encode(statement),
                "payloadType": IN_TOTO,
                "signatures": [{"sig": BASE64_STANDARD.encode(signature)}],
            },
        });
        Ok(bundle.to_string().into())
    }
}
