//! Public keys that verify signatures of images.

use ring::signature::{self, UnparsedPublicKey, VerificationAlgorithm};
use x509_parser::oid_registry::{OID_EC_P256, OID_NIST_EC_P384};
use x509_parser::prelude::{FromDer as _, SubjectPublicKeyInfo};
use x509_parser::public_key::PublicKey as Parsed;

use super::pem::{InvalidPem, Pem};

const UNSUPPORTED: &str = "this kind of key is not supported: use ECDSA (P-256 or P-384), as `cosign generate-key-pair` does, or RSA \
 with 2048 to 8192 bits";

/// A public key.
#[derive(Debug, Clone)]
pub(crate) struct PublicKey {
    /// The ways in which cosign and key management services sign with such a key.
    algorithms: Vec<&'static dyn VerificationAlgorithm>,
    bytes: Vec<u8>,
}

impl PublicKey {
    /// Reads a key in PEM format.
    ///
    /// # Errors
    /// It is not a public key of a supported kind. The message repeats no part of the text.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let der =
            Pem::parse(text.as_bytes()).and_then(|pem| pem.public_key()).map_err(|invalid| invalid.to_string())?;
        let (_, info) = SubjectPublicKeyInfo::from_der(&der).map_err(|_| InvalidPem::Damaged.to_string())?;
        let curve = info.algorithm.parameters.as_ref().and_then(|curve| curve.as_oid().ok());
        let algorithms: Vec<&'static dyn VerificationAlgorithm> = match info.parsed() {
            Ok(Parsed::EC(_)) if curve == Some(OID_EC_P256) => vec![&signature::ECDSA_P256_SHA256_ASN1],
            Ok(Parsed::EC(_)) if curve == Some(OID_NIST_EC_P384) => {
                vec![&signature::ECDSA_P384_SHA256_ASN1, &signature::ECDSA_P384_SHA384_ASN1]
            }
            Ok(Parsed::RSA(key)) if (2048..=8192).contains(&key.key_size()) => {
                vec![&signature::RSA_PKCS1_2048_8192_SHA256, &signature::RSA_PSS_2048_8192_SHA256]
            }
            // This includes Ed25519: cosign uses its variant Ed25519ph, which ring cannot verify.
            _ => return Err(UNSUPPORTED.to_owned()),
        };
        Ok(Self { algorithms, bytes: info.subject_public_key.data.to_vec() })
    }

    /// Whether the owner of this key made a signature of this message.
    pub(crate) fn verifies(&self, message: &[u8], signature: &[u8]) -> bool {
        self.algorithms.iter().any(|way| UnparsedPublicKey::new(*way, &self.bytes).verify(message, signature).is_ok())
    }
}
