//! The private key of the scanner. It signs the summaries, and the scanner's token is derived from it.

use anyhow::{anyhow, ensure};
use bytes::Bytes;
use flotilla_storage::Digest;
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256};
use sha2::{Digest as _, Sha256};

use super::summary::{SUMMARY_PREDICATE, ScanSummary};
use crate::access::token::robot_token;
use crate::documents::scanner::ScannerKeys;
use crate::trust::signatures::signing::signed_bundle;
use crate::values::pem::Pem;
use crate::values::public_key::PublicKey;

/// What to do if the scanner's key is gone, or is not the one that the registry knows.
const KEY_REMEDY: &str =
    "restore the key, or run `flotilla scanner retire-key` to allow a new one. Earlier scans still count";

/// A private key.
pub(crate) struct ScannerKey {
    pair: KeyPair,
    pub(crate) fingerprint: Digest,
}

impl ScannerKey {
    /// A new key in PEM format.
    ///
    /// # Errors
    /// The registry has a key. That is never replaced without an administrator.
    pub(crate) fn generate(known: &ScannerKeys) -> anyhow::Result<String> {
        ensure!(known.login.is_none(), "it is missing, but the registry has a scanner: {KEY_REMEDY}");
        Ok(KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?.serialize_pem())
    }

    /// Reads a key in PEM format. No error repeats a part of it.
    pub(crate) fn parse(bytes: &[u8]) -> anyhow::Result<Self> {
        let pair = KeyPair::try_from(&Pem::parse(bytes)?.private_key()?);
        let pair = pair
            .map_err(|_| anyhow!("expected a private key in PKCS #8 format, as `flotilla scanner init` writes it"))?;
        let fingerprint = PublicKey::parse(&pair.public_key_pem()).map_err(anyhow::Error::msg)?.fingerprint();
        Ok(Self { pair, fingerprint })
    }

    /// The token that logs the scanner in, and its hash.
    pub(crate) fn token(&self) -> (String, String) {
        let secret = Sha256::new().chain_update("flotilla scanner login").chain_update(self.pair.serialized_der());
        robot_token(&secret.finalize().into())
    }

    /// The document that makes this the current key; `None` if it is already.
    ///
    /// # Errors
    /// The registry has another key, or has retired this one.
    pub(crate) fn registration(&self, known: &ScannerKeys) -> anyhow::Result<Option<String>> {
        ensure!(
            !known.has_retired(self.fingerprint),
            "its key has been retired: delete it, or replace it with the new one"
        );
        let is_allowed = known.current().is_none_or(|current| current == self.fingerprint);
        ensure!(is_allowed, "the registry's scanner has another key: {KEY_REMEDY}");
        let (_, hash) = self.token();
        let mut keys = known.clone();
        keys.set_login(&self.pair.public_key_pem(), hash)?;
        Ok(if keys.login == known.login { None } else { Some(keys.text(keys.level())?) })
    }

    /// Signs the summary of a manifest.
    pub(crate) fn sign(&self, subject: Digest, summary: &ScanSummary) -> anyhow::Result<Bytes> {
        signed_bundle(&self.pair, subject, SUMMARY_PREDICATE, summary)
    }
}
