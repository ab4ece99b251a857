//! The documents `signer/NAME`: whose signatures of images count.

use flotilla_raft::RepositoryName;
use serde::Deserialize;
use serde::de::IgnoredAny;

#[cfg(test)]
use super::stand_ins;
use super::{InvalidDocument, yaml};
use crate::values::name;
use crate::values::public_key::PublicKey;

/// A public key whose signatures and attestations a policy can require.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(super) struct WrittenSigner {
    #[serde(rename = "kind")]
    #[cfg_attr(test, schema(ignore))]
    _kind: IgnoredAny,
    /// The name by which policies refer to the signer.
    #[cfg_attr(test, schema(value_type = stand_ins::Name))]
    name: String,
    /// The public key in PEM format: ECDSA (P-256 or P-384), RSA with 2048 to 8192 bits, or Ed25519.
    key: String,
    /// A repository of this registry that holds further signatures by this key, such as those of cached images.
    repository: Option<String>,
}

/// The fields that other programs have for signatures without a key.
#[derive(Deserialize)]
struct Keyless {
    #[serde(alias = "keyless", alias = "certificate")]
    issuer: Option<IgnoredAny>,
    #[serde(alias = "subject")]
    identity: Option<IgnoredAny>,
}

/// The owner of a key.
#[derive(Debug)]
pub(crate) struct Signer {
    pub(crate) name: String,
    pub(crate) key: PublicKey,
    /// A repository that holds its signatures of images in other repositories.
    pub(crate) repository: Option<RepositoryName>,
}

impl Signer {
    /// Parses the document.
    ///
    /// # Errors
    /// It is invalid. The message contains the field.
    pub(crate) fn parse(text: &str) -> Result<Self, InvalidDocument> {
        if yaml(text).is_ok_and(|Keyless { issuer, identity }| issuer.is_some() || identity.is_some()) {
            let reason = "keyless signatures and certificates are not supported: sign with `cosign sign --key`, and put the \
                          public key into `key`";
            return Err(InvalidDocument(reason.to_owned()));
        }
        let WrittenSigner { name, key, repository, .. } = yaml(text)?;
        let repository = repository.as_deref().map(name::repository).transpose();
        Ok(Self {
            name,
            key: PublicKey::parse(&key).map_err(|reason| InvalidDocument(format!("key: {reason}")))?,
            repository: repository.map_err(|reason| InvalidDocument(format!("repository: {reason}")))?,
        })
    }
}

#[cfg(test)]
mod tests {
    use rcgen::KeyPair;

    use super::*;

    #[test]
    fn only_one_public_key_makes_a_signer() {
        let pair = KeyPair::generate().unwrap();
        let (public, private) = (pair.public_key_pem(), pair.serialize_pem());
        let with = |key: &str| format!("key: {key:?}");
        for (fields, said) in [
            (with(&public), "taken"),
            (with(&public.replace('\n', " ")), "taken"),
            (with(&private), "must stay secret"),
            (with(&public.repeat(2)), "several public keys"),
            (with(&public.replace("PUBLIC", "RSA PUBLIC")), "openssl rsa -RSAPublicKey_in"),
            (with(&public.replace("PUBLIC KEY", "CERTIFICATE")), "openssl x509 -pubkey"),
            (with("cosign.pub"), "there is no public key"),
            (with(&public) + "\nrepository: reg.example:5000/sigs", "write sigs"),
            ("issuer: https://ci.example\nidentity: release".to_owned(), "keyless signatures"),
        ] {
            let read = Signer::parse(&format!("kind: signer\nname: a\n{fields}\n"));
            let message = read.map_or_else(|invalid| invalid.to_string(), |_| "taken".to_owned());
            assert!(message.contains(said), "{said}: {message}");
        }
    }
}
