//! Small values that clients keep for the cluster, such as sessions. Clients can read them, but not change them.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bincode::Options as _;
use serde::Serialize;
use serde::de::DeserializeOwned;
use uuid::Uuid;

use super::{KeyPurpose, Secret};

/// The length of a signature, in bytes.
const TAG_BYTES: usize = 32;

impl Secret {
    /// Signs a value, and encodes it with the characters that cookies, URLs and shells leave alone.
    pub(crate) fn seal(&self, purpose: KeyPurpose, cluster: Uuid, value: &impl Serialize) -> String {
        let content = bincode::options().serialize(value).expect("plain data");
        let tag = self.sign(purpose, &[cluster.as_bytes(), &content[..]].concat());
        URL_SAFE_NO_PAD.encode([tag, content].concat())
    }

    /// The value in the text of [`Self::seal`]; `None` unless this cluster has sealed it for this purpose.
    pub(crate) fn unseal<T: DeserializeOwned>(&self, purpose: KeyPurpose, cluster: Uuid, text: &str) -> Option<T> {
        let bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
        let (tag, content) = bytes.split_at_checked(TAG_BYTES)?;
        if !self.verify(purpose, &[cluster.as_bytes(), content].concat(), tag) {
            return None;
        }
        // A later release may append fields.
        bincode::options().allow_trailing_bytes().deserialize(content).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peers::secret::generate;

    #[test]
    fn a_value_only_opens_unchanged_for_its_purpose_and_cluster() {
        let [secret, other] = [(); 2].map(|()| Secret::parse(generate(&[]).unwrap()).unwrap());
        let cluster = Uuid::from_u128(1);
        let sealed = secret.seal(KeyPurpose::Sessions, cluster, &"alice");
        let open = |secret: &Secret, purpose, cluster, text: &str| secret.unseal::<String>(purpose, cluster, text);
        assert_eq!(open(&secret, KeyPurpose::Sessions, cluster, &sealed).as_deref(), Some("alice"));
        assert_eq!(open(&secret, KeyPurpose::PersonalTokens, cluster, &sealed), None);
        assert_eq!(open(&secret, KeyPurpose::Sessions, Uuid::from_u128(2), &sealed), None);
        assert_eq!(open(&other, KeyPurpose::Sessions, cluster, &sealed), None);
        let mut changed = URL_SAFE_NO_PAD.decode(&sealed).unwrap();
        *changed.last_mut().unwrap() ^= 1;
        for text in [URL_SAFE_NO_PAD.encode(changed), sealed[..40].to_owned(), String::new()] {
            assert_eq!(open(&secret, KeyPurpose::Sessions, cluster, &text), None);
        }
    }
}
