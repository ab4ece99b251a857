//! Trusted roots of Sigstore, and the verification of keyless signatures with them (ADR 0023). No other file uses
//! `sigstore-verify`, whose interface changes with most releases.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use flotilla_storage::{Algorithm, Digest};
use p256::ecdsa::signature::hazmat::PrehashVerifier as _;
use ring::signature::{self, UnparsedPublicKey, VerificationAlgorithm};
use serde::de::IgnoredAny;
use sigstore_verify::crypto::{self, CertificateInfo, CryptoProvider, HashContext, SigningScheme};
use sigstore_verify::trust_root::{self, SIGSTORE_PRODUCTION_TRUSTED_ROOT, TransparencyLog};
use sigstore_verify::types::bundle::VerificationMaterialContent;
use sigstore_verify::types::{Artifact, Bundle, HashAlgorithm, Sha256Hash, SignatureContent};
use sigstore_verify::{CertificateError, Error, TimestampError, TransparencyLogError, VerificationPolicy, Verifier};
use x509_parser::prelude::{FromDer as _, X509Certificate};

use crate::values::json::RawJson;
use crate::values::timestamp::now;

/// The claims of a certificate that a signer can require, besides its issuer and identity.
pub(crate) const CLAIMS: [&str; 11] = [
    "repository",
    "repository_id",
    "owner",
    "owner_id",
    "ref",
    "commit",
    "workflow",
    "trigger",
    "runner",
    "environment",
    "visibility",
];

/// The issuer of the tokens of GitHub Actions.
pub(crate) const GITHUB: &str = "https://token.actions.githubusercontent.com";

/// The fields of a root.
const FIELDS: [&str; 5] = ["mediaType", "certificateAuthorities", "tlogs", "ctlogs", "timestampAuthorities"];

/// The largest bundle that is verified, in bytes, and the most JSON values in it or in its statement. The library parses all of a
/// statement, which takes up to 200 bytes for each value.
const BUNDLE_MAX: usize = 16 << 20;
const VALUES_MAX: usize = 500_000;

/// The most bytes of JSON for the certificates, timestamps and log entries of a bundle. Real ones have up to a quarter of
/// that. The library's time for decoding a certificate can grow with the square of its size.
const MATERIAL_MAX: usize = 64 << 10;

/// The most characters of an issuer, an identity, a claim or an error that are kept.
const TEXT_MAX: usize = 1000;

/// The certificate authorities, logs and timestamp authorities of one instance of Sigstore.
pub(crate) struct TrustedRoot {
    verifier: Verifier,
    policy: VerificationPolicy,
    logs: Vec<TransparencyLog>,
    fingerprint: Digest,
    /// When each certificate authority began to issue certificates, in ascending order, since the Unix epoch.
    starts: Vec<Duration>,
    /// When the last certificate authority stops issuing certificates.
    end: Duration,
}

/// What a signature must be about.
#[derive(Clone, Copy)]
pub(crate) enum SignedContent<'a> {
    File(&'a [u8]),
    /// An in-toto statement, with one of its subjects.
    Statement(&'a [u8], &'a Digest),
}

/// Who made a keyless signature, according to its certificate.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct SigningCertificate {
    pub(crate) issuer: String,
    pub(crate) identity: String,
    /// The values of the [`CLAIMS`] that the certificate has.
    pub(crate) claims: BTreeMap<&'static str, String>,
    /// When a log or a timestamp authority saw the signature, in milliseconds since the Unix epoch; `None` if it is not verified.
    pub(crate) signed_ms: Option<u64>,
}

/// Why a root does not verify a signature.
#[derive(Debug)]
pub(crate) struct Unverified {
    pub(crate) reason: String,
    /// Whether that may only be because the clock of this machine is behind.
    pub(crate) is_early: bool,
    /// Whether it names an authority or a log that the root lacks.
    pub(crate) is_foreign: bool,
    /// What its certificate claims, if that can be read.
    pub(crate) claimed: Option<Box<SigningCertificate>>,
}

impl TrustedRoot {
    /// The root of Sigstore's public instance, as of this release.
    pub(crate) fn public() -> Arc<Self> {
        static PUBLIC: LazyLock<Arc<TrustedRoot>> =
            LazyLock::new(|| TrustedRoot::parse(SIGSTORE_PRODUCTION_TRUSTED_ROOT).expect("a valid root").into());
        PUBLIC.clone()
    }

    /// Reads the text of a `trusted_root.json`.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        // The library panics without a provider. Every use of it begins here.
        let _ = crypto::install_default_provider(&Ring);
        let text = text.trim_start_matches('\u{feff}').trim();
        if !text.starts_with('{') {
            return Err("expected the content of a trusted_root.json, which begins with {".to_owned());
        }
        let objects = serde_json::Deserializer::from_str(text).into_iter::<BTreeMap<String, IgnoredAny>>();
        let objects = Vec::from_iter(objects.map_while(Result::ok).take(2));
        if objects.len() > 1 {
            return Err("there are several roots, but only one may be here: keep the line with your CA".into());
        }
        // Otherwise, a misspelt list of logs would mean that signatures need none.
        if let Some(field) = objects.iter().flat_map(BTreeMap::keys).find(|field| !FIELDS.contains(&field.as_str())) {
            return Err(format!("a trusted_root.json has no field {field:.60}, only {}", FIELDS.join(", ")));
        }
        let root: trust_root::TrustedRoot = serde_json::from_str(text)
            .map_err(|error| format!("this is not a trusted_root.json: {:.200}", error.to_string()))?;
        if root.certificate_authorities.is_empty() {
            return Err("it has no certificate authority".to_owned());
        }
        if root.tlogs.is_empty() && root.timestamp_authorities.is_empty() {
            return Err("it has neither a log nor a timestamp authority to prove when a signature was made".to_owned());
        }
        // A bundle must not decide what it has to prove.
        let mut policy = VerificationPolicy::any_identity();
        if root.tlogs.is_empty() {
            policy = policy.skip_tlog_unsafe();
        }
        if root.ctlogs.is_empty() {
            policy = policy.skip_sct();
        }
        let windows = root.certificate_authorities.iter().filter_map(|authority| authority.valid_for);
        let mut starts = Vec::from_iter(windows.map(|window| since_epoch(window.start.as_second())));
        starts.sort();
        Ok(Self {
            verifier: Verifier::new(&root).map_err(|error| error.to_string())?,
            policy,
            fingerprint: Digest::of(Algorithm::Sha256, text.as_bytes()),
            starts,
            end: root.certificate_authorities.iter().map(end_of).max().unwrap_or_default(),
            logs: root.tlogs,
        })
    }

    /// Tells it from other roots.
    pub(crate) fn fingerprint(&self) -> Digest {
        self.fingerprint
    }

    /// Whether signatures must be in a transparency log.
    pub(crate) fn has_logs(&self) -> bool {
        self.policy.verifies_tlog()
    }

    /// Why it may lack the authority or the log that is in use at this time since the Unix epoch.
    pub(crate) fn why_outdated(&self, time: Duration) -> Option<String> {
        let day = |time: Duration| format!("{:.10}", crate::values::timestamp::rfc3339(time.as_secs() * 1000));
        if self.end < time {
            return Some(format!("none of its certificate authorities is valid after {}", day(self.end)));
        }
        let log_ends = self.logs.iter().map(|log| Some(since_epoch(log.public_key.valid_for?.end?.as_second())));
        if let Some(end) =
            log_ends.collect::<Option<Vec<_>>>().and_then(|ends| ends.into_iter().max()).filter(|end| *end < time)
        {
            return Some(format!("none of its transparency logs is valid after {}", day(end)));
        }
        // A single change of the authority says nothing about how often it changes.
        let [_, _, .., newest] = self.starts[..] else { return None };
        let longest = self.starts.windows(2).map(|pair| pair[1] - pair[0]).max()?;
        (time > newest + longest).then(|| {
            format!(
                "it has had a new certificate authority at least every {} days, but the newest is from {}",
                longest.as_secs().div_ceil(24 * 60 * 60),
                day(newest)
            )
        })
    }

    /// Verifies a Sigstore bundle without the network, and returns who has signed. It is up to the caller whether they count.
    ///
    /// # Errors
    /// The bundle is invalid, is about something else, or lacks a proof that this root calls for.
    pub(crate) fn verify(&self, bundle: &[u8], content: SignedContent<'_>) -> Result<SigningCertificate, Unverified> {
        let statement = if let SignedContent::Statement(statement, _) = content { statement } else { &[] };
        if bundle.len() > BUNDLE_MAX || [bundle, statement].into_iter().any(has_too_many_values) {
            return Err(Unverified::because(format_args!(
                "a keyless statement can have at most {} MiB and {VALUES_MAX} values",
                BUNDLE_MAX >> 20
            )));
        }
        let bundle: Bundle = serde_json::from_slice(bundle).map_err(|error| Unverified::malformed(bundle, &error))?;
        if serde_json::to_vec(&bundle.verification_material).map_err(Unverified::because)?.len() > MATERIAL_MAX {
            return Err(Unverified::because(format_args!(
                "its certificates, timestamps and log entries can have at most {} KiB",
                MATERIAL_MAX >> 10
            )));
        }
        if has_own_root(&bundle) {
            return Err(Unverified::because("its certificate chain contains a root certificate"));
        }
        let artifact = match (content, &bundle.content) {
            (SignedContent::File(bytes), _) => Artifact::from_blob(bytes),
            // The caller has read the bundle with another parser, and may have found another envelope.
            (SignedContent::Statement(statement, subject), SignatureContent::DsseEnvelope(envelope))
                if envelope.payload.as_bytes() == statement =>
            {
                let subject = Sha256Hash::from_hex(&subject.hex());
                subject.map_err(|_| Unverified::because("its subject has no SHA-256 digest"))?.into()
            }
            (SignedContent::Statement(..), _) => return Err(Unverified::because("its bundle signs something else")),
        };
        let verified = self.verifier.verify(artifact, &bundle, &self.policy);
        let verified = verified.map_err(|error| Unverified::of(&error, &bundle))?;
        // The library only checks this for Rekor 1, whose entries have a time of their own.
        let is_used =
            |log: &&TransparencyLog| bundle.verification_material.tlog_entries.iter().any(|it| it.log_id == log.log_id);
        let mut windows = self.logs.iter().filter(is_used).filter_map(|log| log.public_key.valid_for);
        if windows.any(|window| verified.verified_timestamps().iter().any(|time| !window.contains(*time))) {
            let reason = "the key of its transparency log was not valid when it was signed";
            return Err(Unverified { is_foreign: true, ..Unverified::because(reason) });
        }
        let certificate = verified.certificate().ok_or_else(|| Unverified::because("it has no certificate"))?;
        let signed_ms =
            verified.verified_timestamps().iter().min().and_then(|time| time.as_millisecond().try_into().ok());
        Ok(SigningCertificate { signed_ms, ..SigningCertificate::of(certificate) })
    }
}

impl std::fmt::Debug for TrustedRoot {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "TrustedRoot({})", self.fingerprint)
    }
}

impl SigningCertificate {
    fn of(certificate: &CertificateInfo) -> Self {
        let ci = &certificate.ci_claims;
        let issuer = certificate.issuer.clone().unwrap_or_default();
        // Certificates from before 2023 only have these.
        let old = &ci.deprecated_github;
        let old_repository = match &old.workflow_repository {
            Some(name) if issuer == GITHUB => Some(format!("https://github.com/{name}")),
            _ => None,
        };
        let values: [Option<&String>; CLAIMS.len()] = [
            ci.source_repository_uri.as_ref().or(old_repository.as_ref()),
            ci.source_repository_identifier.as_ref(),
            ci.source_repository_owner_uri.as_ref(),
            ci.source_repository_owner_identifier.as_ref(),
            ci.source_repository_ref.as_ref().or(old.workflow_ref.as_ref()),
            ci.source_repository_digest.as_ref().or(old.workflow_sha.as_ref()),
            ci.build_config_uri.as_ref(),
            ci.build_trigger.as_ref().or(old.workflow_trigger.as_ref()),
            ci.runner_environment.as_ref(),
            ci.deployment_environment.as_ref(),
            ci.source_repository_visibility_at_signing.as_ref(),
        ];
        // Left out rather than cut, because the beginning alone might match a pattern.
        let short = |text: &str| (text.len() <= TEXT_MAX).then(|| text.to_owned());
        Self {
            issuer: short(&issuer).unwrap_or_default(),
            identity: certificate.identity.as_ref().and_then(|name| short(name.as_str())).unwrap_or_default(),
            claims: CLAIMS.into_iter().zip(values).filter_map(|(name, value)| Some((name, short(value?)?))).collect(),
            signed_ms: None,
        }
    }
}

impl Unverified {
    /// A failure that neither time nor another root changes.
    pub(crate) fn because(reason: impl std::fmt::Display) -> Self {
        let reason = reason.to_string().chars().take(TEXT_MAX).collect();
        Self { reason, is_early: false, is_foreign: false, claimed: None }
    }

    fn malformed(bundle: &[u8], error: &serde_json::Error) -> Self {
        let [material] = RawJson::parse(bundle).fields(["verificationMaterial"]);
        let [entries] = material.fields(["tlogEntries"]);
        let mut first_entry = None;
        entries.each_element(|entry| _ = first_entry.get_or_insert(entry));
        let [kind_version] = first_entry.unwrap_or_default().fields(["kindVersion"]);
        let [kind, version] = kind_version.fields(["kind", "version"]).map(RawJson::text);
        match (kind.as_deref(), version.as_deref()) {
            (Some("intoto"), Some("0.0.1")) => {
                Self::because("log entries of the kind intoto 0.0.1 are not supported: attest with cosign 2.2 or later")
            }
            (Some("dsse"), Some("0.0.2")) => Self::because(
                "log entries of the kind dsse 0.0.2 are not supported: use cosign 3.1 or later with Rekor 2",
            ),
            _ => Self::because(format_args!("its bundle is malformed: {error}")),
        }
    }

    fn of(error: &Error, bundle: &Bundle) -> Self {
        let certificate = bundle.signing_certificate().and_then(|der| crypto::parse_certificate_info(der).ok());
        let is_new = |certificate: &CertificateInfo| since_epoch(certificate.not_before.as_second()) > now();
        Self {
            is_early: matches!(error, Error::TransparencyLog(TransparencyLogError::IntegratedTimeInFuture { .. }))
                || certificate.as_ref().is_some_and(is_new),
            is_foreign: matches!(
                error,
                Error::TransparencyLog(TransparencyLogError::UnknownLog { .. })
                    | Error::Certificate(
                        CertificateError::ChainInvalid(_)
                            | CertificateError::NoValidAuthority { .. }
                            | CertificateError::Sct(_)
                    )
                    | Error::Timestamp(TimestampError::Invalid(_))
                    // The root has no log for certificates with this kind of key.
                    | Error::InvalidTrustRoot(_)
            ),
            claimed: certificate.as_ref().map(|certificate| SigningCertificate::of(certificate).into()),
            ..Self::because(error)
        }
    }
}

/// When an authority stops issuing certificates, since the Unix epoch.
fn end_of(authority: &trust_root::CertificateAuthority) -> Duration {
    let expiries = authority.cert_chain.certificates.iter().filter_map(|entry| {
        Some(X509Certificate::from_der(entry.raw_bytes.as_bytes()).ok()?.1.validity().not_after.timestamp())
    });
    let retired = authority.valid_for.and_then(|window| window.end).map(|end| end.as_second());
    since_epoch(expiries.chain(retired).min().unwrap_or_default())
}

/// Whether a bundle brings a self-signed certificate. Sigstore forbids that, but the library only ignores it.
fn has_own_root(bundle: &Bundle) -> bool {
    let VerificationMaterialContent::X509CertificateChain { certificates } = &bundle.verification_material.content
    else {
        return false;
    };
    let mut parsed = certificates.iter().filter_map(|entry| X509Certificate::from_der(entry.raw_bytes.as_bytes()).ok());
    parsed.any(|(_, certificate)| certificate.subject() == certificate.issuer())
}

fn since_epoch(seconds: i64) -> Duration {
    Duration::from_secs(seconds.try_into().unwrap_or(0))
}

fn has_too_many_values(json: &[u8]) -> bool {
    json.iter().filter(|byte| matches!(byte, b',' | b'[' | b'{')).count() > VALUES_MAX
}

/// The library's cryptography: ring, and `p256` for signatures of a hash, which ring does not verify.
#[derive(Debug)]
struct Ring;

struct RingHash(ring::digest::Context);

impl HashContext for RingHash {
    fn update(&mut self, data: &[u8]) {
        self.0.update(data);
    }

    fn finalize(self: Box<Self>) -> Vec<u8> {
        self.0.finish().as_ref().to_vec()
    }
}

impl CryptoProvider for Ring {
    fn hash(&self, algorithm: HashAlgorithm) -> crypto::Result<Box<dyn HashContext>> {
        let algorithm = match algorithm {
            HashAlgorithm::Sha2256 => &ring::digest::SHA256,
            HashAlgorithm::Sha2384 => &ring::digest::SHA384,
            HashAlgorithm::Sha2512 => &ring::digest::SHA512,
            other => return Err(crypto::Error::UnsupportedAlgorithm(other.to_string())),
        };
        Ok(Box::new(RingHash(ring::digest::Context::new(algorithm))))
    }

    fn verify_raw(&self, scheme: SigningScheme, key: &[u8], data: &[u8], signature: &[u8]) -> crypto::Result<()> {
        let algorithm: &'static dyn VerificationAlgorithm = match scheme {
            SigningScheme::EcdsaP256Sha256 => &signature::ECDSA_P256_SHA256_ASN1,
            SigningScheme::EcdsaP256Sha384 => &signature::ECDSA_P256_SHA384_ASN1,
            SigningScheme::EcdsaP384Sha256 => &signature::ECDSA_P384_SHA256_ASN1,
            SigningScheme::EcdsaP384Sha384 => &signature::ECDSA_P384_SHA384_ASN1,
            SigningScheme::Ed25519 => &signature::ED25519,
            SigningScheme::RsaPssSha256 => &signature::RSA_PSS_2048_8192_SHA256,
            SigningScheme::RsaPssSha384 => &signature::RSA_PSS_2048_8192_SHA384,
            SigningScheme::RsaPssSha512 => &signature::RSA_PSS_2048_8192_SHA512,
            SigningScheme::RsaPkcs1Sha256 => &signature::RSA_PKCS1_2048_8192_SHA256,
            SigningScheme::RsaPkcs1Sha384 => &signature::RSA_PKCS1_2048_8192_SHA384,
            SigningScheme::RsaPkcs1Sha512 => &signature::RSA_PKCS1_2048_8192_SHA512,
            other => return Err(crypto::Error::UnsupportedAlgorithm(other.name().to_owned())),
        };
        let verified = UnparsedPublicKey::new(algorithm, key).verify(data, signature);
        verified.map_err(|_| crypto::Error::SignatureInvalid { scheme })
    }

    fn verify_prehashed(&self, scheme: SigningScheme, key: &[u8], hash: &[u8], signature: &[u8]) -> crypto::Result<()> {
        if !matches!(scheme, SigningScheme::EcdsaP256Sha256 | SigningScheme::EcdsaP256Sha384) {
            return Err(crypto::Error::UnsupportedAlgorithm(scheme.name().to_owned()));
        }
        let verify = || {
            let signature = p256::ecdsa::Signature::from_der(signature)?;
            p256::ecdsa::VerifyingKey::from_sec1_bytes(key)?.verify_prehash(hash, &signature)
        };
        verify().map_err(|_| crypto::Error::SignatureInvalid { scheme })
    }
}

#[cfg(test)]
mod tests;
