//! Public keys that verify signatures of images.

use flotilla_storage::{Algorithm, Digest};
use ring::agreement;
use ring::rand::SystemRandom;
use ring::signature::{self, UnparsedPublicKey, VerificationAlgorithm};
use x509_parser::oid_registry::{OID_EC_P256, OID_NIST_EC_P384, OID_SIG_ED25519};
use x509_parser::prelude::{FromDer as _, SubjectPublicKeyInfo};
use x509_parser::public_key::PublicKey as Parsed;

use super::pem::{InvalidPem, Pem};

const UNSUPPORTED: &str = "this kind of key is not supported: use ECDSA (P-256 or P-384), as `cosign generate-key-pair` does, RSA \
 with 2048 to 8192 bits, or Ed25519";

/// The size of the shortest signature by an RSA key that is supported, and of one by Ed25519, in bytes.
const RSA_BYTES: usize = 256;
const ED25519_BYTES: usize = 64;

/// A public key.
#[derive(Debug, Clone)]
pub(crate) struct PublicKey {
    kind: KeyKind,
    bytes: Vec<u8>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum KeyKind {
    P256,
    P384,
    Rsa,
    Ed25519,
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
        let kind = match info.parsed() {
            Ok(Parsed::EC(_)) if curve == Some(OID_EC_P256) => KeyKind::P256,
            Ok(Parsed::EC(_)) if curve == Some(OID_NIST_EC_P384) => KeyKind::P384,
            Ok(Parsed::RSA(key)) if (2048..=8192).contains(&key.key_size()) => KeyKind::Rsa,
            _ if info.algorithm.algorithm == OID_SIG_ED25519 => KeyKind::Ed25519,
            _ => return Err(UNSUPPORTED.to_owned()),
        };
        Ok(Self { kind, bytes: info.subject_public_key.data.to_vec() })
    }

    /// Tells it from other keys.
    pub(crate) fn fingerprint(&self) -> Digest {
        Digest::of(Algorithm::Sha256, &self.bytes)
    }

    /// Why it can verify nothing, although it has the right form.
    pub(crate) fn flaw(&self) -> Option<&'static str> {
        let curve = match self.kind {
            KeyKind::P256 => &agreement::ECDH_P256,
            KeyKind::P384 => &agreement::ECDH_P384,
            KeyKind::Rsa | KeyKind::Ed25519 => return None,
        };
        if matches!(self.bytes.first(), Some(2 | 3)) {
            return Some("it is compressed: convert it with `openssl ec -pubin -conv_form uncompressed`");
        }
        // ring only checks that a point is on its curve when it uses the point.
        let own = agreement::EphemeralPrivateKey::generate(curve, &SystemRandom::new()).ok()?;
        let agreed = agreement::agree_ephemeral(own, &agreement::UnparsedPublicKey::new(curve, &self.bytes), |_| ());
        agreed.is_err().then_some("it is damaged: copy it again")
    }

    /// Whether the owner of this key made a signature of this message, in any way that cosign or a key service has.
    pub(crate) fn verifies(&self, message: &[u8], signature: &[u8]) -> bool {
        let (algorithms, number_bytes): (&[&'static dyn VerificationAlgorithm], _) = match self.kind {
            KeyKind::P256 => (&[&signature::ECDSA_P256_SHA256_ASN1, &signature::ECDSA_P256_SHA384_ASN1], Some(32)),
            KeyKind::P384 => (&[&signature::ECDSA_P384_SHA256_ASN1, &signature::ECDSA_P384_SHA384_ASN1], Some(48)),
            KeyKind::Rsa if signature.len() < RSA_BYTES => (&[], None),
            KeyKind::Rsa => (
                &[
                    &signature::RSA_PKCS1_2048_8192_SHA256,
                    &signature::RSA_PSS_2048_8192_SHA256,
                    &signature::RSA_PKCS1_2048_8192_SHA384,
                    &signature::RSA_PKCS1_2048_8192_SHA512,
                    &signature::RSA_PSS_2048_8192_SHA384,
                    &signature::RSA_PSS_2048_8192_SHA512,
                ],
                None,
            ),
            KeyKind::Ed25519 => (&[&signature::ED25519], None),
        };
        let converted = number_bytes.filter(|bytes| signature.len() == 2 * bytes).map(|_| as_der(signature));
        let verifies = |signature: &[u8]| {
            algorithms.iter().any(|way| UnparsedPublicKey::new(*way, &self.bytes).verify(message, signature).is_ok())
        };
        verifies(signature) || converted.is_some_and(|signature| verifies(&signature))
    }
}

/// The method that ring cannot verify, but whose signatures look like this one.
pub(crate) fn unsupported_method(signature: &[u8]) -> &'static str {
    match signature.len() {
        RSA_BYTES.. => "RSA-PSS with a salt that is longer than the hash",
        ED25519_BYTES => "Ed25519ph",
        _ => "ECDSA with SHA-512",
    }
}

/// Converts an ECDSA signature of up to 96 bytes from two plain numbers (IEEE P1363), as key services return it, to DER.
fn as_der(signature: &[u8]) -> Vec<u8> {
    let mut numbers = Vec::new();
    for number in signature.chunks(signature.len() / 2) {
        let zeros = number.iter().take(number.len() - 1).take_while(|byte| **byte == 0).count();
        // A first bit of 1 would make it negative.
        let sign = if number[zeros] < 0x80 { &[][..] } else { &[0] };
        numbers.extend([2, (sign.len() + number.len() - zeros) as u8]);
        numbers.extend(sign.iter().chain(&number[zeros..]));
    }
    [&[0x30, numbers.len() as u8], &numbers[..]].concat()
}

#[cfg(test)]
mod tests {
    use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _};

    use super::*;

    #[test]
    fn a_signature_of_two_plain_numbers_counts_whatever_they_begin_with() {
        let way = &ECDSA_P256_SHA256_FIXED_SIGNING;
        let random = SystemRandom::new();
        let pair = EcdsaKeyPair::from_pkcs8(way, EcdsaKeyPair::generate_pkcs8(way, &random).unwrap().as_ref(), &random)
            .unwrap();
        let mut key = PublicKey { kind: KeyKind::P256, bytes: pair.public_key().as_ref().to_vec() };
        // Of so many, nearly always one has a number that begins with a zero byte.
        for _ in 0..500 {
            assert!(key.verifies(b"image", pair.sign(&random, b"image").unwrap().as_ref()));
        }
        assert!(
            !key.verifies(b"other", pair.sign(&random, b"image").unwrap().as_ref())
                && !key.verifies(b"image", &[0; 64])
        );
        assert_eq!(key.flaw(), None);
        key.bytes[64] ^= 1;
        assert!(key.flaw().is_some_and(|flaw| flaw.contains("damaged")));
    }
}
