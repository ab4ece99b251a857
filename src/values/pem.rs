//! Reads certificates and private keys in PEM format, from files and from documents.
//!
//! Files lose their line ends or get a byte order mark on their way through shells, editors and Secrets. What is still
//! complete is read. **No error repeats any part of a text**, because it may be a private key: two texts with the same
//! defect get the same error.

use std::path::Path;

use anyhow::Context as _;
use base64::Engine as _;
use base64::alphabet::STANDARD;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs1KeyDer, PrivatePkcs8KeyDer, PrivateSec1KeyDer};

use super::text;

/// The beginning of a line of the cluster secret, for people and for programs that search for leaked secrets.
pub(crate) const SECRET_LINE: &str = "flotilla-secret:";

const BEGIN: &str = "-----BEGIN ";
const DASHES: &str = "-----";

const CERTIFICATE: &str = "CERTIFICATE";
const ENCRYPTED: &str = "ENCRYPTED";

/// As other programs write it: with or without `=` at the end.
pub(crate) const BASE64: GeneralPurpose = GeneralPurpose::new(
    &STANDARD,
    GeneralPurposeConfig::new()
        .with_decode_padding_mode(DecodePaddingMode::Indifferent)
        .with_decode_allow_trailing_bits(true),
);

/// Why a text is not what was expected. Says nothing about its content except which kinds of blocks it has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum InvalidPem {
    #[error(
        "this is not PEM, but a binary format such as DER or PKCS#12: convert it with `openssl x509`, `openssl pkey` or \
         `openssl pkcs12 -nodes`"
    )]
    Binary,
    #[error("this is PEM that was encoded once more, as in a Secret of Kubernetes: decode it with `base64 -d`")]
    Base64,
    #[error("this is PKCS#7: `openssl pkcs7 -print_certs` writes the certificates in it")]
    Pkcs7,
    #[error("a block that begins with -----BEGIN has no matching -----END line: copy the whole text again")]
    Incomplete,
    #[error("the text between -----BEGIN and -----END is damaged: copy it again")]
    Damaged,
    #[error("there is no certificate, which begins with -----BEGIN CERTIFICATE-----")]
    NoCertificate,
    #[error("this is a private key, but a certificate is needed")]
    KeyInstead,
    #[error("this is a request for a certificate: use the certificate that the CA sent back")]
    RequestInstead,
    #[error("there is no private key, which begins with -----BEGIN PRIVATE KEY-----")]
    NoKey,
    #[error("this is a certificate, but its private key is needed")]
    CertificateInstead,
    #[error("there is no public key, which begins with -----BEGIN PUBLIC KEY-----")]
    NoPublicKey,
    #[error("this is a public key in the form of PKCS#1: convert it with `openssl rsa -RSAPublicKey_in -pubout`")]
    Pkcs1,
    #[error("this is a certificate: `openssl x509 -pubkey -noout` prints its public key")]
    CertificateForKey,
    #[error("this contains a private key, which must stay secret: use the public key, such as cosign.pub")]
    PrivateInstead,
    #[error("there are several public keys, but only one may be here")]
    SeveralKeys,
    #[error("the private key is encrypted: `openssl pkey -in OLD -out NEW` writes it without a password")]
    Encrypted,
}

/// What is between `-----BEGIN LABEL-----` and `-----END LABEL-----`.
///
/// The crate `pem` cannot read these: stored documents may have base64 without padding, or a damaged block that is not used.
struct Block {
    label: String,
    body: String,
}

impl Block {
    /// Reads a block from the text after [`BEGIN`]. Also returns the rest of the text.
    fn read(text: &str) -> Result<(Self, &str), InvalidPem> {
        // Otherwise, a block without an end would swallow the next one.
        let own = text.split(BEGIN).next().unwrap_or(text);
        let (label, after) = own.split_once(DASHES).ok_or(InvalidPem::Incomplete)?;
        let (body, after) = after.split_once(&format!("-----END {label}-----")).ok_or(InvalidPem::Incomplete)?;
        Ok((Self { label: label.to_owned(), body: body.to_owned() }, &text[own.len() - after.len()..]))
    }

    fn is_encrypted(&self) -> bool {
        // Older programs write this below the first line.
        self.label.starts_with(ENCRYPTED) || self.body.contains(ENCRYPTED)
    }

    fn is_key(&self) -> bool {
        self.label.ends_with("PRIVATE KEY")
    }

    fn decoded(&self) -> Result<Vec<u8>, InvalidPem> {
        let body: String = self.body.split_whitespace().collect();
        BASE64.decode(body).ok().filter(|bytes| !bytes.is_empty()).ok_or(InvalidPem::Damaged)
    }
}

/// The blocks of a text, and the lines outside of them.
pub(crate) struct Pem {
    blocks: Vec<Block>,
    /// The lines that are not empty, without spaces around them, and their numbers. The first line is 1.
    pub(crate) others: Vec<(usize, String)>,
}

impl Pem {
    /// Finds all blocks of a text.
    pub(crate) fn parse(bytes: &[u8]) -> Result<Self, InvalidPem> {
        // Names beside the blocks may have another encoding, and line ends may be written as `\n`.
        let text = text::decode_lossy(bytes).replace("\\r", "").replace("\\n", "\n");
        let mut blocks = Vec::new();
        let mut others = Vec::new();
        let mut line = 1;
        let mut rest = text.as_str();
        let mut searched = 0;
        while let Some(at) = rest[searched..].find(BEGIN).map(|at| searched + at) {
            searched = at + BEGIN.len();
            let before = rest[..at].trim_end_matches([' ', '\t']);
            let found = Block::read(&rest[searched..]);
            // A block that is commented out, or a sentence that mentions one.
            let is_within_line = !before.is_empty() && !before.ends_with('\n');
            if is_within_line && !found.as_ref().is_ok_and(|(block, _)| block.decoded().is_ok()) {
                continue;
            }
            let (block, after) = found?;
            add_lines(&mut others, line, before);
            blocks.push(block);
            line += rest[..rest.len() - after.len()].matches('\n').count();
            rest = after;
            searched = 0;
        }
        add_lines(&mut others, line, rest);

        if blocks.is_empty() {
            let begins_like_der = bytes.starts_with(b"\x30");
            if begins_like_der && (bytes.contains(&0) || str::from_utf8(bytes).is_err()) {
                return Err(InvalidPem::Binary);
            }
            if decodings(&text).any(|bytes| is_marked(&bytes)) {
                return Err(InvalidPem::Base64);
            }
        }
        Ok(Self { blocks, others })
    }

    /// All certificates, in their order.
    pub(crate) fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, InvalidPem> {
        let found = self.blocks.iter().filter(|block| block.label == CERTIFICATE);
        let found: Vec<_> = found.map(|block| block.decoded().map(Into::into)).collect::<Result<_, _>>()?;
        match found.is_empty() {
            false => Ok(found),
            true if self.has_key() => Err(InvalidPem::KeyInstead),
            true if self.blocks.iter().any(|block| block.label.ends_with("CERTIFICATE REQUEST")) => {
                Err(InvalidPem::RequestInstead)
            }
            true if self.blocks.iter().any(|block| block.label == "PKCS7") => Err(InvalidPem::Pkcs7),
            true => Err(InvalidPem::NoCertificate),
        }
    }

    /// The only public key, as a SubjectPublicKeyInfo in DER format.
    ///
    /// # Errors
    /// There is none or more than one, it is damaged, or there is a private key.
    pub(crate) fn public_key(&self) -> Result<Vec<u8>, InvalidPem> {
        let mut found = self.blocks.iter().filter(|block| block.label == "PUBLIC KEY");
        let has = |label: &str| self.blocks.iter().any(|block| block.label == label);
        match (found.next(), found.next()) {
            _ if self.has_key() => Err(InvalidPem::PrivateInstead),
            (Some(only), None) => only.decoded(),
            (Some(_), Some(_)) => Err(InvalidPem::SeveralKeys),
            (None, _) if has("RSA PUBLIC KEY") => Err(InvalidPem::Pkcs1),
            (None, _) if has(CERTIFICATE) => Err(InvalidPem::CertificateForKey),
            (None, _) => Err(InvalidPem::NoPublicKey),
        }
    }

    /// Whether there is a private key, in any form.
    pub(crate) fn has_key(&self) -> bool {
        self.blocks.iter().any(Block::is_key)
    }

    /// The first private key that is not encrypted.
    pub(crate) fn private_key(&self) -> Result<PrivateKeyDer<'static>, InvalidPem> {
        let Some(block) = self.blocks.iter().filter(|block| block.is_key()).min_by_key(|block| block.is_encrypted())
        else {
            let is_certificate = self.blocks.iter().any(|block| block.label == CERTIFICATE);
            return Err(if is_certificate { InvalidPem::CertificateInstead } else { InvalidPem::NoKey });
        };
        if block.is_encrypted() {
            return Err(InvalidPem::Encrypted);
        }
        let key = block.decoded()?;
        Ok(match block.label.as_str() {
            "RSA PRIVATE KEY" => PrivatePkcs1KeyDer::from(key).into(),
            "EC PRIVATE KEY" => PrivateSec1KeyDer::from(key).into(),
            _ => PrivatePkcs8KeyDer::from(key).into(),
        })
    }
}

fn add_lines(lines: &mut Vec<(usize, String)>, first: usize, text: &str) {
    let found = (first..).zip(text.lines().map(str::trim)).filter(|(_, line)| !line.is_empty());
    lines.extend(found.map(|(number, line)| (number, line.to_owned())));
}

/// Reads a file. Does blocking I/O.
pub(crate) fn read(file: &Path) -> anyhow::Result<Pem> {
    let bytes = text::read_bytes(file)?;
    Pem::parse(&bytes).with_context(|| file.display().to_string())
}

/// An error of a library that read PEM text. Theirs may quote it, so ours takes its place.
pub(crate) fn without_content(error: impl Into<anyhow::Error>) -> anyhow::Error {
    let error = error.into();
    match error.chain().any(|cause| cause.is::<rustls::pki_types::pem::Error>()) {
        true => InvalidPem::Damaged.into(),
        false => error,
    }
}

/// Whether a text contains a private key or the cluster secret. Somebody may give that instead of the path of its file, and
/// messages repeat paths.
pub(crate) fn is_secret(text: &str) -> bool {
    is_marked(text.as_bytes()) || decodings(text).any(|bytes| is_marked(&bytes) || is_der(&bytes))
}

fn is_marked(bytes: &[u8]) -> bool {
    let text = String::from_utf8_lossy(bytes);
    text.contains(BEGIN) || text.contains(SECRET_LINE)
}

/// Whether these bytes are one DER sequence that is long enough for a key.
fn is_der(bytes: &[u8]) -> bool {
    match bytes {
        [0x30, 0x82, high, low, rest @ ..] => rest.len() == usize::from(u16::from_be_bytes([*high, *low])),
        [0x30, 0x81, length, rest @ ..] | [0x30, length @ 32..=0x80, rest @ ..] => rest.len() == usize::from(*length),
        _ => false,
    }
}

/// What a text holds in base64, as in a Secret of Kubernetes. It may follow the name of an option.
fn decodings(text: &str) -> impl Iterator<Item = Vec<u8>> {
    text.split('=').filter_map(|part| BASE64.decode(part.split_whitespace().collect::<String>()).ok())
}

/// Reads the certificates in a file. Does blocking I/O.
pub(crate) fn certificates(file: &Path) -> anyhow::Result<Vec<CertificateDer<'static>>> {
    read(file)?.certificates().with_context(|| file.display().to_string())
}

/// Writes certificates in PEM format, and nothing else that was in their file.
pub(crate) fn write(certificates: &[CertificateDer<'_>]) -> String {
    let format = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
    certificates.iter().map(|der| pem::encode_config(&pem::Pem::new(CERTIFICATE, der.to_vec()), format)).collect()
}

#[cfg(test)]
mod tests {
    use rcgen::KeyPair;

    use super::*;

    fn certificate() -> (String, String) {
        let made = rcgen::generate_simple_self_signed(["a.example".to_owned()]).expect("made");
        (made.cert.pem(), made.signing_key.serialize_pem())
    }

    fn pem(text: &str) -> Pem {
        Pem::parse(text.as_bytes()).expect("read")
    }

    #[test]
    fn what_is_complete_is_read_in_every_form() {
        let (one, key) = certificate();
        let (other, _) = certificate();
        let both = format!("{one}{other}{key}");
        let wanted = pem(&both);
        let utf16 = |unit: fn(u16) -> [u8; 2]| "\u{feff}".encode_utf16().chain(both.encode_utf16()).flat_map(unit);
        let forms = [
            both.replace('\n', "\r\n").into_bytes(),
            both.replace('\n', "\\n").into_bytes(),
            both.replace('\n', "\\r\\n").into_bytes(),
            both.replace('\n', " ").into_bytes(),
            both.replace('\n', "").into_bytes(),
            both.replace('\n', "\n\n").into_bytes(),
            both.replace('\n', "\n  ").into_bytes(),
            both.replace("-----\n-----", "----------").into_bytes(),
            both.replace('=', "").into_bytes(),
            format!("{both}-----BEGIN X509 CRL-----\n...\n-----END X509 CRL-----\n").into_bytes(),
            format!("\u{feff}{both}").into_bytes(),
            format!("# {}\n{both}", other.replace('\n', "\n# ")).into_bytes(),
            format!("Each one begins with -----BEGIN CERTIFICATE-----.\n{both}").into_bytes(),
            format!("{}{both}", key.replace("PRIVATE", "ENCRYPTED PRIVATE")).into_bytes(),
            [b"friendlyName: B\xe4r\n".as_slice(), both.as_bytes()].concat(),
            utf16(u16::to_le_bytes).collect(),
            utf16(u16::to_be_bytes).collect(),
        ];
        for (number, form) in forms.iter().enumerate() {
            let found = Pem::parse(form).expect("read");
            assert_eq!(found.certificates(), wanted.certificates(), "form {number}");
            assert_eq!(found.private_key(), wanted.private_key(), "form {number}");
        }
        assert_eq!(wanted.certificates().map(|found| found.len()), Ok(2));
        assert_eq!(write(&wanted.certificates().expect("two")), format!("{one}{other}"));
        let found = wanted.private_key().expect("a key");
        assert!(KeyPair::try_from(&found).is_ok());
    }

    #[test]
    fn other_lines_keep_their_numbers() {
        let (certificate, _) = certificate();
        let after = certificate.lines().count() + 2;
        let found = pem(&format!("first\n{certificate}\n second \n{}third", certificate.trim_end()));
        let last = after + 1 + certificate.lines().count();
        let others: Vec<_> = found.others.iter().map(|(number, line)| (*number, line.as_str())).collect();
        assert_eq!(others, [(1, "first"), (after + 1, "second"), (last, "third")]);
    }

    #[test]
    fn the_error_gives_the_cause() {
        let (certificate, key) = certificate();
        let request = "-----BEGIN CERTIFICATE REQUEST-----\nMIIB\n-----END CERTIFICATE REQUEST-----";
        for (text, expected) in [
            (key.as_str(), InvalidPem::KeyInstead),
            (request, InvalidPem::RequestInstead),
            (&request.replace("CERTIFICATE REQUEST", "PKCS7"), InvalidPem::Pkcs7),
            ("", InvalidPem::NoCertificate),
            ("-----BEGIN CERTIFICATE-----\n-----END CERTIFICATE-----", InvalidPem::Damaged),
        ] {
            assert_eq!(Pem::parse(text.as_bytes()).and_then(|pem| pem.certificates()), Err(expected));
        }
        let older = key.replacen("-----\n", "-----\nProc-Type: 4,ENCRYPTED\nDEK-Info: AES-128-CBC,00\n\n", 1);
        for (text, expected) in [
            (certificate.as_str(), InvalidPem::CertificateInstead),
            ("", InvalidPem::NoKey),
            (older.as_str(), InvalidPem::Encrypted),
            (&key.replace("PRIVATE", "ENCRYPTED PRIVATE"), InvalidPem::Encrypted),
            (&key.replacen("M", "*", 1), InvalidPem::Damaged),
        ] {
            assert_eq!(Pem::parse(text.as_bytes()).and_then(|pem| pem.private_key()), Err(expected));
        }
        assert!(matches!(Pem::parse(BASE64.encode(&key).as_bytes()), Err(InvalidPem::Base64)));
        let der = pem(&key).private_key().expect("a key");
        assert!(matches!(Pem::parse(der.secret_der()), Err(InvalidPem::Binary)));
        for end in [key.len() / 2, key.trim_end().len() - 1, 20] {
            assert!(matches!(Pem::parse(&key.as_bytes()[..end]), Err(InvalidPem::Incomplete)), "cut off at {end}");
        }
        let swallowed = certificate.replace("-----END CERTIFICATE-----\n", "") + certificate.as_str();
        assert!(matches!(Pem::parse(swallowed.as_bytes()), Err(InvalidPem::Incomplete)));
    }
}
