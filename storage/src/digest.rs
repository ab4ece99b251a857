//! Content digests as in the OCI Image Specification («Digests»): parse, compute, sort and encode them.

use std::fmt;
use std::hash::{BuildHasher as _, RandomState};
use std::str::FromStr;
use std::sync::LazyLock;

use serde::de::{self, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use sha2::Digest as _;

/// The length of the longest raw digest, SHA-512, in bytes.
const RAW_MAX: usize = 64;

/// The length of the longest digest in hexadecimal digits.
const HEX_MAX: usize = 2 * RAW_MAX;

/// The two registered digest algorithms of the OCI Image Specification. Their order and key bytes are permanent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Algorithm {
    /// SHA-256, 32 bytes.
    Sha256,
    /// SHA-512, 64 bytes.
    Sha512,
}

impl Algorithm {
    /// Both algorithms.
    pub const ALL: [Algorithm; 2] = [Algorithm::Sha256, Algorithm::Sha512];

    /// The name before the colon: `sha256` or `sha512`.
    pub fn name(self) -> &'static str {
        match self {
            Algorithm::Sha256 => "sha256",
            Algorithm::Sha512 => "sha512",
        }
    }

    /// The length of the raw digest in bytes.
    pub fn size_bytes(self) -> usize {
        match self {
            Algorithm::Sha256 => 32,
            Algorithm::Sha512 => 64,
        }
    }

    fn from_name(name: &str) -> Option<Self> {
        Algorithm::ALL.into_iter().find(|algorithm| algorithm.name() == name)
    }

    fn key_byte(self) -> u8 {
        match self {
            Algorithm::Sha256 => 1,
            Algorithm::Sha512 => 2,
        }
    }
}

/// The digest of some content: an algorithm and the raw bytes. Its text form is `sha256:<lower-case hex>`.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Digest {
    algorithm: Algorithm,
    // Bytes beyond the algorithm's length are always zero, so that the derived comparisons are correct.
    raw: [u8; RAW_MAX],
}

/// Why a text is not a digest that this registry supports.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ParseDigestError {
    /// The text does not have the form `algorithm:hex`, or the hex part has the wrong length or upper-case letters.
    #[error("not a digest: expected sha256: and 64 hexadecimal digits in lower case")]
    Malformed,
    /// The text is valid according to the specification, but the algorithm is not supported.
    #[error("digest algorithm {0} is not supported")]
    UnsupportedAlgorithm(String),
}

impl Digest {
    /// Hashes bytes that are already in memory.
    pub fn of(algorithm: Algorithm, bytes: &[u8]) -> Digest {
        let mut hasher = Hasher::new(algorithm);
        hasher.update(bytes);
        hasher.finish()
    }

    /// The algorithm.
    pub fn algorithm(&self) -> Algorithm {
        self.algorithm
    }

    /// The raw digest, 32 or 64 bytes.
    pub fn as_bytes(&self) -> &[u8] {
        &self.raw[..self.algorithm.size_bytes()]
    }

    /// The raw digest as lower-case hex, without the algorithm.
    pub fn hex(&self) -> String {
        self.write_hex(&mut [0; HEX_MAX]).to_owned()
    }

    // Avoids `hex::encode`, which collects single characters: every request needs the hex form several times.
    fn write_hex<'a>(&self, buffer: &'a mut [u8; HEX_MAX]) -> &'a str {
        let digits = &mut buffer[..2 * self.algorithm.size_bytes()];
        hex::encode_to_slice(self.as_bytes(), digits).expect("two digits for each byte");
        std::str::from_utf8(digits).expect("digits are ASCII")
    }

    /// A 64-bit hash of the digest, for tables in this process. Collisions do not occur in practice, and clients cannot
    /// produce them, because the key of the hash is random.
    pub fn hashed(&self) -> u64 {
        static KEY: LazyLock<RandomState> = LazyLock::new(RandomState::new);
        KEY.hash_one(self)
    }

    /// The digest as part of a key: one byte for the algorithm, then the raw digest. This form is sortable and
    /// permanent.
    pub fn to_key(&self) -> Vec<u8> {
        let mut key = Vec::with_capacity(1 + self.algorithm.size_bytes());
        key.push(self.algorithm.key_byte());
        key.extend_from_slice(self.as_bytes());
        key
    }

    /// The inverse of [`Digest::to_key`]; `None` unless algorithm and length match exactly.
    pub fn from_key(key: &[u8]) -> Option<Digest> {
        let (&first, raw) = key.split_first()?;
        let algorithm = Algorithm::ALL.into_iter().find(|algorithm| algorithm.key_byte() == first)?;
        Digest::from_raw(algorithm, raw)
    }

    fn from_raw(algorithm: Algorithm, bytes: &[u8]) -> Option<Digest> {
        if bytes.len() != algorithm.size_bytes() {
            return None;
        }
        let mut raw = [0; RAW_MAX];
        raw[..bytes.len()].copy_from_slice(bytes);
        Some(Digest { algorithm, raw })
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.algorithm.name(), self.write_hex(&mut [0; HEX_MAX]))
    }
}

impl fmt::Debug for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for Digest {
    type Err = ParseDigestError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (name, encoded) = text.split_once(':').ok_or(ParseDigestError::Malformed)?;
        let Some(algorithm) = Algorithm::from_name(name) else {
            if is_algorithm(name) && is_encoded(encoded) {
                return Err(ParseDigestError::UnsupportedAlgorithm(name.to_owned()));
            }
            return Err(ParseDigestError::Malformed);
        };
        // With upper-case hex, the same content would have two names.
        if encoded.bytes().any(|byte| byte.is_ascii_uppercase()) {
            return Err(ParseDigestError::Malformed);
        }
        let mut raw = [0; RAW_MAX];
        hex::decode_to_slice(encoded, &mut raw[..algorithm.size_bytes()]).map_err(|_| ParseDigestError::Malformed)?;
        Ok(Digest { algorithm, raw })
    }
}

/// Whether `name` matches `algorithm-component [algorithm-separator algorithm-component]*` in the specification's
/// grammar.
fn is_algorithm(name: &str) -> bool {
    name.split(['+', '.', '_', '-'])
        .all(|part| !part.is_empty() && part.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit()))
}

/// Whether `text` matches `encoded` in the specification's grammar.
fn is_encoded(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'=' | b'_' | b'-'))
}

impl Serialize for Digest {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            serializer.collect_str(self)
        } else {
            serializer.serialize_bytes(&self.to_key())
        }
    }
}

impl<'de> Deserialize<'de> for Digest {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if deserializer.is_human_readable() {
            deserializer.deserialize_str(DigestVisitor)
        } else {
            deserializer.deserialize_bytes(DigestVisitor)
        }
    }
}

struct DigestVisitor;

impl Visitor<'_> for DigestVisitor {
    type Value = Digest;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a sha256 or sha512 digest")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Digest, E> {
        text.parse().map_err(E::custom)
    }

    fn visit_bytes<E: de::Error>(self, key: &[u8]) -> Result<Digest, E> {
        Digest::from_key(key).ok_or_else(|| E::invalid_length(key.len(), &self))
    }
}

/// Hashes content in pieces. Cloning it forks the computation.
#[derive(Clone)]
pub struct Hasher(HasherState);

#[derive(Clone)]
enum HasherState {
    Sha256(sha2::Sha256),
    /// SHA-256 for processors without SHA instructions. There, sha2 falls back to portable code, while ring uses vector
    /// instructions and is about twice as fast.
    Sha256WithVectors(ring::digest::Context),
    Sha512(sha2::Sha512),
}

fn has_sha_instructions() -> bool {
    #[cfg(target_arch = "x86_64")]
    return std::arch::is_x86_feature_detected!("sha");
    #[cfg(target_arch = "aarch64")]
    return std::arch::is_aarch64_feature_detected!("sha2");
    #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
    false
}

impl Hasher {
    /// Creates a hasher that has seen no content.
    pub fn new(algorithm: Algorithm) -> Self {
        Hasher(match algorithm {
            Algorithm::Sha256 if has_sha_instructions() => HasherState::Sha256(sha2::Sha256::new()),
            Algorithm::Sha256 => HasherState::Sha256WithVectors(ring::digest::Context::new(&ring::digest::SHA256)),
            Algorithm::Sha512 => HasherState::Sha512(sha2::Sha512::new()),
        })
    }

    /// Appends a piece.
    pub fn update(&mut self, bytes: &[u8]) {
        match &mut self.0 {
            HasherState::Sha256(hasher) => hasher.update(bytes),
            HasherState::Sha256WithVectors(hasher) => hasher.update(bytes),
            HasherState::Sha512(hasher) => hasher.update(bytes),
        }
    }

    /// The digest of everything appended.
    pub fn finish(self) -> Digest {
        let mut raw = [0; RAW_MAX];
        let algorithm = match self.0 {
            HasherState::Sha256(hasher) => {
                raw[..32].copy_from_slice(&hasher.finalize());
                Algorithm::Sha256
            }
            HasherState::Sha256WithVectors(hasher) => {
                raw[..32].copy_from_slice(hasher.finish().as_ref());
                Algorithm::Sha256
            }
            HasherState::Sha512(hasher) => {
                raw.copy_from_slice(&hasher.finalize());
                Algorithm::Sha512
            }
        };
        Digest { algorithm, raw }
    }
}

impl fmt::Debug for Hasher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Hasher")
    }
}

#[cfg(test)]
mod tests;
