//! The secret file: its text, and the keys derived from it.
//!
//! Each secret line yields one key per purpose, by HKDF-SHA256. The lines are followed by a certificate authority for
//! the ports that clients use. Nodes do not need it to connect to each other.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use flotilla_raft::named_enum;
use rcgen::{
    BasicConstraints, CertificateParams, CidrSubnet, DnType, ExtendedKeyUsagePurpose, GeneralSubtree, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, NameConstraints,
};
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::hmac;
use rustls::crypto::ring::sign::any_eddsa_type;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use rustls::sign::CertifiedKey;
use sha2::{Digest as _, Sha256};
use x509_parser::prelude::{FromDer as _, GeneralName, X509Certificate};

use super::provider::crypto_provider;
use crate::values::pem::{self, Pem, SECRET_LINE};

/// The most secret lines in a file. A rotation needs two.
const LINES_MAX: usize = 8;

/// How long an issued certificate is valid.
const LIFETIME: Duration = Duration::from_secs(365 * 24 * 60 * 60);

const SECRET_BYTES: usize = 32;
const CHECKSUM_BYTES: usize = 4;

/// What precedes the seed of an Ed25519 key in PKCS #8 (RFC 8410, section 7).
const ED25519_PKCS8: [u8; 16] = *b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

const AUTHORITY_LIFETIME: Duration = Duration::from_secs(10 * 365 * 24 * 60 * 60);

/// How far the start of the authority's validity lies in the past, because clocks differ.
const BACKDATED: Duration = Duration::from_secs(60 * 60);

named_enum! {
    /// What a derived key is for, besides connections between nodes.
    /// The key is derived from the name, so names are permanent.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub(crate) enum KeyPurpose {
        /// Access tokens of clients.
        Tokens = "tokens",
        /// Proofs that a client has the secret.
        Operator = "operator",
        /// The sessions of browsers.
        Sessions = "sessions",
        /// The tokens that people make for their clients.
        PersonalTokens = "personal tokens",
        /// Logins for which a browser is at an issuer.
        SignOn = "sign-on",
        /// The claims that the account page shows.
        LoginReports = "login reports",
        /// The results of actions in the pages, and the proofs of their forms if logins are off.
        Forms = "forms",
        /// The key in the path of the mutating admission webhook.
        Webhooks = "webhooks",
    }
}

/// The contents of a secret file.
#[derive(Debug)]
pub(crate) struct Secret {
    /// The keys of each line, in the order of [`KeyPurpose::ALL`].
    signing: Vec<Vec<hmac::Key>>,
    /// The keys by which nodes recognise each other, one for each line. The certificate of each is its raw public key
    /// (RFC 7250).
    pub(super) peers: Vec<Arc<CertifiedKey>>,
    /// The authority's certificate (PEM), for clients to trust.
    pub(crate) authority: String,
    authority_key: KeyPair,
    /// The key for [`KeyPurpose::Webhooks`] that is derived from the authority's private key.
    authority_signing: hmac::Key,
    /// The SHA-256 of the whole text.
    text_hash: [u8; 32],
}

impl Secret {
    /// Parses the text of a secret file, which is valid as a whole or not at all.
    ///
    /// # Errors
    /// The error says what is wrong in which line, but never quotes a secret.
    pub(crate) fn parse(text: impl AsRef<[u8]>) -> anyhow::Result<Self> {
        let incomplete =
            "the certificate authority at the end is missing or damaged: copy the file again from another node";
        let pem = Pem::parse(text.as_ref()).ok().context(incomplete)?;
        let mut peers = Vec::new();
        let mut signing = Vec::new();
        for (number, line) in pem.others.iter().filter(|(_, line)| !line.starts_with('#')) {
            ensure!(
                !line.contains("flotilla-robot-") && !line.contains("flotilla-user-"),
                "line {number} is a token, not the cluster secret: log in with it, using `flotilla login URL` or --user"
            );
            let secret = decode(SECRET_LINE, line).with_context(|| {
                format!("line {number} is damaged or not a secret line: copy the file again from another node")
            })?;
            peers.push(peer_key(&secret)?);
            let key = |purpose: KeyPurpose| {
                Ok(hmac::Key::new(hmac::HMAC_SHA256, &derived(&secret, purpose.name().as_bytes())?))
            };
            signing.push(KeyPurpose::ALL.into_iter().map(key).collect::<anyhow::Result<_>>()?);
        }
        ensure!(
            !peers.is_empty(),
            "no line begins with `{SECRET_LINE}`, so this is not a cluster secret. Use the `secret_file` of a node, or for a new \
             cluster the output of `flotilla secret new`"
        );
        ensure!(peers.len() <= LINES_MAX, "more than {LINES_MAX} secret lines: delete those that are no longer used");
        let certificate = pem.certificates().ok().context(incomplete)?.swap_remove(0);
        let key = pem.private_key().ok().context(incomplete)?;
        let authority_key = KeyPair::try_from(&key).ok().context(incomplete)?;
        // The reason could differ between two keys.
        CertifiedKey::from_der(vec![certificate.clone()], key, &crypto_provider())
            .ok()
            .context("the certificate and the private key of the certificate authority do not match")?;
        let authority = pem::write(&[certificate]).trim_end().to_owned();
        let text_hash = Sha256::digest(text.as_ref()).into();
        let authority_signing = derived(authority_key.serialized_der(), KeyPurpose::Webhooks.name().as_bytes())?;
        let authority_signing = hmac::Key::new(hmac::HMAC_SHA256, &authority_signing);
        Ok(Self { signing, peers, authority, authority_key, authority_signing, text_hash })
    }

    /// Whether this secret was parsed from exactly this text.
    pub(super) fn is_parsed_from(&self, text: &[u8]) -> bool {
        let text_hash: [u8; 32] = Sha256::digest(text).into();
        text_hash == self.text_hash
    }

    /// Issues a server certificate for these names and addresses. Names that the authority is not valid for are left
    /// out, because clients would refuse the whole certificate.
    pub(crate) fn issue(&self, names: &[String]) -> anyhow::Result<CertifiedKey> {
        let valid: Vec<String> = {
            let authority = Pem::parse(self.authority.as_bytes())?.certificates()?;
            let (_, authority) = X509Certificate::from_der(&authority[0])?;
            names
                .iter()
                .filter(|name| name.parse::<IpAddr>().is_ok() || is_permitted(&authority, name))
                .cloned()
                .collect()
        };
        if let Some(name) = valid.iter().find(|name| !name.is_ascii()) {
            crate::values::name::dns(name).map_err(|reason| anyhow::anyhow!("tls.names: {name:?}: {reason}"))?;
        }
        let key = KeyPair::generate()?;
        let now = SystemTime::now();
        let mut certificate = CertificateParams::new(valid)?;
        certificate.distinguished_name.push(DnType::CommonName, "Flotilla registry");
        certificate.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        certificate.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        // Strict clients require it, and it tells apart the authorities of two clusters, which have the same name.
        certificate.use_authority_key_identifier_extension = true;
        certificate.not_before = (now - BACKDATED).into();
        certificate.not_after = (now + LIFETIME).into();
        let issuer = Issuer::from_ca_cert_pem(&self.authority, &self.authority_key)?;
        let certificate = certificate.signed_by(&key, &issuer)?;
        let key = PrivatePkcs8KeyDer::from(key.serialize_der());
        Ok(CertifiedKey::from_der(vec![certificate.der().clone()], key.into(), &crypto_provider())?)
    }

    /// Signs a message with the first line.
    pub(crate) fn sign(&self, purpose: KeyPurpose, message: &[u8]) -> Vec<u8> {
        hmac::sign(&self.signing[0][purpose as usize], message).as_ref().to_vec()
    }

    /// Whether any of the lines signed this message for this purpose.
    pub(crate) fn verify(&self, purpose: KeyPurpose, message: &[u8], tag: &[u8]) -> bool {
        self.signing.iter().any(|keys| hmac::verify(&keys[purpose as usize], message, tag).is_ok())
    }

    /// The key with which an API server calls the mutating webhook. One half comes from the first line, and the other from
    /// the authority. Either is enough, so a registered webhook outlasts the rotation of one of them.
    pub(crate) fn webhook_key(&self) -> String {
        let of_line = self.sign(KeyPurpose::Webhooks, b"");
        format!("{}.{}", hex::encode(of_line), hex::encode(hmac::sign(&self.authority_signing, b"")))
    }

    /// Whether one half of a [`Self::webhook_key`] is right.
    pub(crate) fn accepts_webhook_key(&self, key: &str) -> bool {
        let Some((of_line, of_authority)) = key.split_once('.') else { return false };
        hex::decode(of_line).is_ok_and(|tag| self.verify(KeyPurpose::Webhooks, b"", &tag))
            || hex::decode(of_authority).is_ok_and(|tag| hmac::verify(&self.authority_signing, b"", &tag).is_ok())
    }

    /// Differs between lists of secret lines, even if only their order differs. Reveals nothing, because it is computed
    /// from public keys.
    pub(super) fn fingerprint(&self) -> u32 {
        let keys = self.peers.iter().filter_map(|key| key.cert.first());
        let hash = keys.fold(Sha256::new(), |hash, key| hash.chain_update(key)).finalize();
        u32::from_be_bytes([hash[0], hash[1], hash[2], hash[3]])
    }

    /// Whether this public key belongs to one of the lines.
    pub(super) fn accepts(&self, public_key: &[u8]) -> bool {
        self.peers.iter().filter_map(|key| key.cert.first()).any(|key| key.as_ref() == public_key)
    }
}

/// The text of a new secret file: one secret line, and a certificate authority for these names, `localhost`, `svc` and
/// all IP addresses.
pub(crate) fn generate(names: &[String]) -> anyhow::Result<String> {
    let secret: [u8; SECRET_BYTES] = rand::random();
    let key = KeyPair::generate()?;
    let authority = authority(names)?.self_signed(&key)?;
    Ok(format!("{}\n{}{}", encode(SECRET_LINE, &secret), authority.pem(), key.serialize_pem()))
}

fn authority(names: &[String]) -> anyhow::Result<CertificateParams> {
    let every_address = [CidrSubnet::V4([0; 4], [0; 4]), CidrSubnet::V6([0; 16], [0; 16])];
    let names = ["localhost", "svc"].into_iter().chain(names.iter().map(String::as_str));
    let names = names.map(|name| GeneralSubtree::DnsName(name.to_owned()));
    let mut authority = CertificateParams::default();
    authority.distinguished_name.push(DnType::CommonName, "Flotilla");
    authority.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    authority.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    authority.name_constraints = Some(NameConstraints {
        permitted_subtrees: names.chain(every_address.map(GeneralSubtree::IpAddress)).collect(),
        excluded_subtrees: Vec::new(),
    });
    let now = SystemTime::now();
    authority.not_before = (now - BACKDATED).into();
    authority.not_after = (now + AUTHORITY_LIFETIME).into();
    Ok(authority)
}

/// Whether the authority may issue certificates for a DNS name.
fn is_permitted(authority: &X509Certificate<'_>, name: &str) -> bool {
    let constraints =
        authority.name_constraints().ok().flatten().and_then(|found| found.value.permitted_subtrees.as_ref());
    constraints.is_none_or(|permitted| {
        permitted.iter().any(|subtree| match &subtree.base {
            GeneralName::DNSName(parent) => {
                name.strip_suffix(parent).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
            }
            _ => false,
        })
    })
}

fn checksum(secret: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let hash = Sha256::digest(secret);
    std::array::from_fn(|at| hash[at])
}

/// A random secret as text, with a prefix that says what it is and a checksum.
pub(crate) fn encode(prefix: &str, secret: &[u8; SECRET_BYTES]) -> String {
    format!("{prefix}{}", URL_SAFE_NO_PAD.encode([&secret[..], &checksum(secret)].concat()))
}

/// The secret in the text of [`encode`]; `None` if the text is anything else.
pub(crate) fn decode(prefix: &str, text: &str) -> Option<Vec<u8>> {
    let mut secret = URL_SAFE_NO_PAD.decode(text.strip_prefix(prefix)?).ok()?;
    let found = secret.split_off(SECRET_BYTES.min(secret.len()));
    (secret.len() == SECRET_BYTES && found == checksum(&secret)).then_some(secret)
}

/// Derives the key for one purpose from a secret.
fn derived(secret: &[u8], purpose: &[u8]) -> anyhow::Result<[u8; 32]> {
    let mut key = [0; 32];
    let extracted = Salt::new(HKDF_SHA256, b"flotilla").extract(secret);
    let filled = extracted.expand(&[purpose], HKDF_SHA256).and_then(|derived| derived.fill(&mut key));
    filled.ok().context("cannot derive a key")?;
    Ok(key)
}

/// The key for connections between nodes.
fn peer_key(secret: &[u8]) -> anyhow::Result<Arc<CertifiedKey>> {
    let seed = derived(secret, b"peers")?;
    let key = any_eddsa_type(&PrivatePkcs8KeyDer::from([&ED25519_PKCS8[..], &seed].concat()))?;
    let public_key = key.public_key().context("cannot derive a key")?;
    let public_key = CertificateDer::from(public_key.as_ref().to_vec());
    Ok(Arc::new(CertifiedKey::new(vec![public_key], key)))
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// The secret lines of these files, and the authority of the first.
    pub(crate) fn joined(texts: &[&str]) -> String {
        let lines = texts[1..].iter().filter_map(|text| text.lines().next());
        lines.fold(texts[0].to_owned(), |all, line| all + line + "\n")
    }

    #[test]
    fn a_new_file_is_valid_and_differs_from_every_other() {
        let one = generate(&[]).expect("made");
        let other = generate(&["registry.example".into()]).expect("made");
        let one = Secret::parse(&one).expect("valid");
        let other = Secret::parse(&other).expect("valid");
        assert_ne!(one.fingerprint(), other.fingerprint());
        assert!(Pem::parse(one.authority.as_bytes()).is_ok_and(|authority| authority.certificates().is_ok()));
        assert!(!one.authority.contains("PRIVATE"));
    }

    #[test]
    fn a_line_may_be_appended_and_the_order_counts() {
        let one = generate(&[]).expect("made");
        let other = generate(&[]).expect("made");
        let both = Secret::parse(joined(&[&one, &other])).expect("valid");
        let turned = Secret::parse(joined(&[&other, &one])).expect("valid");
        let other = Secret::parse(&other).expect("valid");
        assert!(both.accepts(&other.peers[0].cert[0]));
        assert_ne!(both.fingerprint(), turned.fingerprint());
    }

    #[test]
    fn a_file_that_was_cut_off_anywhere_is_refused() {
        let text = generate(&[]).expect("made");
        for end in 0..text.trim_end().len() {
            assert!(Secret::parse(&text[..end]).is_err(), "cut off at {end}");
        }
    }

    #[test]
    fn a_damaged_line_is_named_and_not_quoted() {
        let text = generate(&[]).expect("made");
        let typo = text.replacen("secret:", "secret:A", 1);
        for (damaged, line) in [(typo, 1), (format!("{text}password\n"), text.lines().count() + 1)] {
            let refusal = format!("{:#}", Secret::parse(damaged).expect_err("refused"));
            assert!(
                refusal.starts_with(&format!("line {line} is damaged")) && !refusal.contains("password"),
                "{refusal}"
            );
        }
    }

    #[test]
    fn a_line_that_was_appended_without_a_line_end_counts() {
        let one = generate(&[]).expect("made");
        let other = generate(&[]).expect("made");
        let appended = one.trim_end().to_owned() + other.lines().next().expect("a line");
        let windows = format!("\u{feff}  {}", one.replace('\n', "\r\n"));
        for (text, lines) in [(appended, 2), (windows, 1)] {
            assert_eq!(Secret::parse(text).expect("valid").peers.len(), lines);
        }
    }

    #[test]
    fn certificates_are_only_valid_for_what_the_authority_permits() {
        let secret = Secret::parse(generate(&["registry.example".into()]).expect("made")).expect("valid");
        let names = ["a.registry.example", "localhost", "f.f.svc", "10.0.0.1", "other.example", "xregistry.example"];
        let issued = secret.issue(&names.map(str::to_owned)).expect("issued");
        let (_, certificate) = X509Certificate::from_der(&issued.cert[0]).expect("a certificate");
        let names = certificate.subject_alternative_name().expect("valid").expect("some").value.general_names.len();
        assert_eq!(names, 4);
    }

    #[test]
    fn the_key_of_a_line_never_changes() {
        let key = peer_key(&[7; SECRET_BYTES]).expect("derived");
        assert_eq!(URL_SAFE_NO_PAD.encode(&key.cert[0]), "MCowBQYDK2VwAyEAZfly7juM_LAeaD3h4giAC6nKAmmp5hosMYZbk0zmtoc");
    }
}
