//! Finds out which signers have made a keyless signature. cosign 2 spreads its evidence over annotations, so that is first put
//! into a bundle. [`TrustedRoot::verify`] checks the certificate and the proofs.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Statement, Unusable};
use crate::documents::signer::Signer;
use crate::registry::image::Descriptor;
use crate::values::pem::Pem;
use crate::values::sigstore::{SignedContent, TrustedRoot, Unverified};

/// The annotations with the certificate, the log entry and the timestamp.
pub(super) const EVIDENCE: [&str; 3] =
    ["dev.sigstore.cosign/certificate", "dev.sigstore.cosign/bundle", "dev.sigstore.cosign/rfc3161timestamp"];

/// A larger statement is not verified only to say who made it, in bytes.
const NAMED_MAX: usize = 1 << 20;

/// Where the certificate and the proofs of a signature are.
pub(super) enum Evidence<'a> {
    Bundle(&'a [u8]),
    /// In the annotations of a layer. The value is the field of a bundle with the signature.
    Annotations(&'a Descriptor, &'static str, Value),
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct LogPromise {
    signed_entry_timestamp: String,
    payload: LogEntry,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct LogEntry {
    body: String,
    integrated_time: u64,
    log_index: u64,
    #[serde(rename = "logID")]
    log_id: String,
}

#[derive(Deserialize)]
struct LogEntryKind {
    kind: String,
    #[serde(rename = "apiVersion")]
    version: String,
}

#[derive(Deserialize)]
struct SignedTimestamp {
    #[serde(rename = "SignedRFC3161Timestamp")]
    response: String,
}

/// Whether a layer of cosign 2 has a certificate.
pub(super) fn has_certificate(layer: &Descriptor) -> bool {
    !layer.annotation(EVIDENCE[0]).is_empty()
}

/// Adds to a statement what its certificate says, and for each keyless signer whether it has signed.
///
/// # Errors
/// The result may be another one soon, so it must not be remembered.
pub(super) fn certify(
    statement: &mut Statement,
    evidence: &Evidence<'_>,
    content: SignedContent<'_>,
    signers: &[Arc<Signer>],
) -> Result<(), Unusable> {
    let keyless = Vec::from_iter(signers.iter().filter_map(|signer| Some((&signer.name, signer.identity()?))));
    let (SignedContent::File(bytes) | SignedContent::Statement(bytes, _)) = content;
    let public = TrustedRoot::public();
    let mut tried = BTreeSet::new();
    let mut roots = Vec::from_iter(keyless.iter().map(|(_, identity)| &identity.root));
    if bytes.len() <= NAMED_MAX {
        roots.push(&public);
    }

    for root in roots {
        if !tried.insert(root.fingerprint()) {
            continue;
        }
        let own = keyless.iter().filter(|(_, identity)| identity.root.fingerprint() == root.fingerprint());
        let own = Vec::from_iter(own);
        if own.is_empty() && statement.is_certified() {
            break;
        }
        let is_public = root.fingerprint() == public.fingerprint();
        match evidence.bundle_for(root).and_then(|bundle| root.verify(&bundle, content)) {
            Ok(certificate) => {
                for (name, identity) in own {
                    match identity.check(&certificate) {
                        Ok(()) => statement.signers.push((*name).clone()),
                        Err(reason) => statement.mismatches.push(((*name).clone(), reason)),
                    }
                }
                if !statement.is_certified() {
                    statement.certificate = Some(certificate);
                    statement.has_own_root = !is_public;
                }
            }
            Err(Unverified { reason, is_early: true, .. }) if !own.is_empty() => {
                return Err(Unusable::Unread(format!("{reason}; check the clocks")));
            }
            Err(Unverified { reason, is_foreign, claimed, .. }) => {
                let advice = match (is_foreign, is_public) {
                    (false, _) => "",
                    (true, true) => "; if it comes from another or a newer Sigstore, give the signer that `root`",
                    (true, false) => "; the signer's `root` may be out of date",
                };
                let reason = format!("it cannot be verified: {reason}{advice}");
                statement.failures.extend(own.iter().map(|(name, _)| ((*name).clone(), reason.clone())));
                if is_foreign && let Some(claimed) = &claimed {
                    let claimed_signers = own.iter().filter(|(_, identity)| identity.check(claimed).is_ok());
                    statement.outdated_roots.extend(claimed_signers.map(|(name, _)| (*name).clone()));
                }
                statement.certificate = statement.certificate.take().or(claimed.map(|claimed| *claimed));
            }
        }
    }
    // One identity can sign with two instances of Sigstore, as GitHub's workflows do for public and private repositories.
    if statement.is_certified() {
        statement.outdated_roots.clear();
    }
    Ok(())
}

impl Evidence<'_> {
    /// A bundle with the proof of time that a root calls for: the log's promise, or else a timestamp.
    fn bundle_for(&self, root: &TrustedRoot) -> Result<Cow<'_, [u8]>, Unverified> {
        let (layer, field, signature) = match self {
            Self::Bundle(bundle) => return Ok(Cow::Borrowed(bundle)),
            Self::Annotations(layer, field, signature) => (layer, field, signature),
        };
        let [certificate, promise, timestamp] = EVIDENCE.map(|name| layer.annotation(name));
        let certificates = Pem::parse(certificate.as_bytes()).and_then(|pem| pem.certificates()).unwrap_or_default();
        let certificate = certificates.first().ok_or_else(|| Unverified::because("its certificate is malformed"))?;
        let certificate = json!({"rawBytes": BASE64_STANDARD.encode(certificate)});
        let (version, material) = if root.has_logs() {
            let entry =
                log_entry(promise).ok_or_else(|| Unverified::because("it has no entry of a transparency log"))?;
            ("0.1", json!({"x509CertificateChain": {"certificates": [certificate]}, "tlogEntries": [entry]}))
        } else {
            let SignedTimestamp { response } =
                serde_json::from_str(timestamp).map_err(|_| Unverified::because("it has no signed timestamp"))?;
            let timestamps = json!({"rfc3161Timestamps": [{"signedTimestamp": response}]});
            ("0.3", json!({"certificate": certificate, "timestampVerificationData": timestamps}))
        };
        let media_type = format!("application/vnd.dev.sigstore.bundle+json;version={version}");
        let bundle = json!({"mediaType": media_type, "verificationMaterial": material, *field: signature});
        Ok(Cow::Owned(bundle.to_string().into_bytes()))
    }
}

/// Converts cosign's form of a log entry to that of a bundle.
fn log_entry(annotation: &str) -> Option<Value> {
    let LogPromise { signed_entry_timestamp, payload } = serde_json::from_str(annotation).ok()?;
    let LogEntryKind { kind, version } = serde_json::from_slice(&BASE64_STANDARD.decode(&payload.body).ok()?).ok()?;
    Some(json!({
        "logIndex": payload.log_index.to_string(),
        "logId": {"keyId": BASE64_STANDARD.encode(hex::decode(payload.log_id).ok()?)},
        "kindVersion": {"kind": kind, "version": version},
        "integratedTime": payload.integrated_time.to_string(),
        "inclusionPromise": {"signedEntryTimestamp": signed_entry_timestamp},
        "canonicalizedBody": payload.body,
    }))
}
