//! The documents `signer/NAME`: whose signatures of images count.

use std::collections::BTreeMap;

use flotilla_raft::RepositoryName;
use flotilla_storage::Digest;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::identity::KeylessIdentity;
#[cfg(test)]
use super::stand_ins;
use super::unknown_authority::UnknownAuthority;
use super::{InvalidDocument, yaml};
use crate::values::name;
use crate::values::public_key::PublicKey;

/// Somebody whose signatures and attestations a policy can require: a public key, or an issuer and an identity.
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
    key: Option<String>,
    /// For keyless signatures, the exact URL of the OpenID Connect issuer in their certificates.
    issuer: Option<String>,
    /// The e-mail address or the URL of the workflow in these certificates.
    #[cfg_attr(test, schema(value_type = Option<stand_ins::Glob>))]
    identity: Option<String>,
    /// Patterns for further claims of these certificates: `repository`, `repository_id`, `owner`, `owner_id`, `ref`,
    /// `commit`, `workflow`, `trigger`, `runner`, `environment` or `visibility`. GitHub Actions needs one of the first four.
    claims: Option<BTreeMap<String, String>>,
    /// The content of the `trusted_root.json` that verifies these certificates. Without it, that of Sigstore's public
    /// instance is used.
    root: Option<String>,
    /// A repository of this registry that holds further signatures by this signer, such as those of cached images.
    repository: Option<String>,
}

/// Somebody whose signatures can count.
#[derive(Debug)]
pub(crate) struct Signer {
    pub(crate) name: String,
    pub(crate) credential: Credential,
    /// A repository that holds its signatures of images in other repositories.
    pub(crate) repository: Option<RepositoryName>,
    /// A new version of the document, as with a new root, begins without this.
    pub(crate) unknown_authority: UnknownAuthority,
}

/// How the signatures of a signer are recognised.
#[derive(Debug)]
pub(crate) enum Credential {
    Key(PublicKey),
    Identity(KeylessIdentity),
}

impl Signer {
    /// Parses the document.
    ///
    /// # Errors
    /// It is invalid. The message contains the field.
    pub(crate) fn parse(text: &str) -> Result<Self, InvalidDocument> {
        let WrittenSigner { name, key, issuer, identity, claims, root, repository, .. } = yaml(text)?;
        let credential = match (key, issuer, identity) {
            (Some(key), None, None) if claims.is_none() && root.is_none() => {
                PublicKey::parse(&key).map(Credential::Key).map_err(|reason| format!("key: {reason}"))
            }
            (Some(_), ..) => {
                Err("key: `issuer`, `identity`, `claims` and `root` are for a signer without a key".into())
            }
            (None, Some(issuer), Some(identity)) => {
                KeylessIdentity::new(&issuer, &identity, &claims.unwrap_or_default(), root.as_deref())
                    .map(Credential::Identity)
            }
            (None, ..) => Err("a signer needs either `key`, or both `issuer` and `identity`".to_owned()),
        };
        let repository = repository.as_deref().map(name::repository).transpose();
        Ok(Self {
            name,
            credential: credential.map_err(InvalidDocument)?,
            repository: repository.map_err(|reason| InvalidDocument(format!("repository: {reason}")))?,
            unknown_authority: UnknownAuthority::default(),
        })
    }

    pub(crate) fn key(&self) -> Option<&PublicKey> {
        if let Credential::Key(key) = &self.credential { Some(key) } else { None }
    }

    pub(crate) fn identity(&self) -> Option<&KeylessIdentity> {
        if let Credential::Identity(identity) = &self.credential { Some(identity) } else { None }
    }

    /// Differs for signers that accept different signatures.
    pub(crate) fn fingerprint(&self) -> Digest {
        match &self.credential {
            Credential::Key(key) => key.fingerprint(),
            Credential::Identity(identity) => identity.fingerprint(),
        }
    }
}

#[cfg(test)]
mod tests {
    use rcgen::KeyPair;

    use super::*;

    #[test]
    fn only_one_public_key_makes_a_signer() {
        let pair = KeyPair::generate().unwrap();
        let public = pair.public_key_pem();
        let private = pair.serialize_pem();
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
            (with(&public) + "\nissuer: https://ci.example", "for a signer without a key"),
        ] {
            let read = Signer::parse(&format!("kind: signer\nname: a\n{fields}\n"));
            let message = read.map_or_else(|invalid| invalid.to_string(), |_| "taken".to_owned());
            assert!(message.contains(said), "{said}: {message}");
        }
    }
}
