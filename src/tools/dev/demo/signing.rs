//! Signs the examples, in the format of cosign 3.

use bytes::Bytes;
use rcgen::KeyPair;
use registry_client::image::{OCI_MANIFEST, descriptor};
use serde_json::{Value, json};

use super::manifest::ManifestWithBlobs;
use crate::trust::signatures::signing::{BUNDLE_TYPE, signed_bundle};

const EMPTY: &str = "application/vnd.oci.empty.v1+json";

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
        let bundle = signed_bundle(&self.0, image.digest().parse()?, kind, predicate)?;
        let config = Bytes::from("{}");
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": OCI_MANIFEST,
            "artifactType": BUNDLE_TYPE,
            "config": descriptor(EMPTY, &config),
            "layers": [descriptor(BUNDLE_TYPE, &bundle)],
            "subject": image.descriptor(),
            "annotations": {"dev.sigstore.bundle.content": "dsse-envelope", "dev.sigstore.bundle.predicateType": kind},
        });
        Ok(ManifestWithBlobs::new(OCI_MANIFEST, &manifest, vec![config, bundle]))
    }
}
