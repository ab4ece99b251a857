//! The handshake between nodes: TLS 1.3 with raw public keys (RFC 7250) on both sides, which are compared with the keys
//! of the secret lines in use. No certificates, names, clocks or resumed sessions are involved.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, RwLock};
use prometheus_client::metrics::counter::Counter;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{ResolvesClientCert, Resumption};
use rustls::crypto::CryptoProvider;
use rustls::crypto::verify_tls13_signature_with_raw_key;
use rustls::pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, NoServerSessionStorage, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::version::TLS13;
use rustls::{
    CertificateError, CipherSuite, ClientConfig, DigitallySignedStruct, DistinguishedName, Error, NamedGroup,
    PeerIncompatible, ServerConfig, SignatureScheme,
};

use super::file::Secret;
use super::provider::crypto_provider;

/// How often the same refusal is logged. A node that is refused retries several times a second.
const LOGGED_EVERY: Duration = Duration::from_secs(60);

/// How long a node counts as a stranger after it was last refused. Nodes call each other far more often.
const STRANGER_FOR: Duration = Duration::from_secs(10);

/// The secret in use. rustls asks for it in each handshake.
#[derive(Debug)]
pub(super) struct Keys {
    secret: RwLock<Arc<Secret>>,
    pub(super) refused: Counter,
    logged: Mutex<BTreeMap<String, Instant>>,
    /// The nodes with another secret, and when they were last called.
    strangers: Mutex<BTreeMap<String, Instant>>,
}

impl Keys {
    /// How many nodes that this one calls have another secret.
    pub(super) fn strangers(&self) -> usize {
        self.strangers.lock().values().filter(|at| at.elapsed() < STRANGER_FOR).count()
    }

    pub(super) fn new(secret: Secret) -> Arc<Self> {
        Arc::new(Self {
            secret: RwLock::new(Arc::new(secret)),
            refused: Counter::default(),
            logged: Mutex::default(),
            strangers: Mutex::default(),
        })
    }

    pub(super) fn get(&self) -> Arc<Secret> {
        self.secret.read().clone()
    }

    pub(super) fn replace(&self, secret: Secret) {
        *self.secret.write() = Arc::new(secret);
    }

    /// The TLS configuration of the peer port.
    pub(super) fn server_config(self: &Arc<Self>) -> Result<ServerConfig, Error> {
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(self.clone())
            .with_cert_resolver(self.clone());
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(config)
    }

    /// The TLS configuration for connections to other nodes.
    pub(super) fn client_config(self: &Arc<Self>) -> Result<ClientConfig, Error> {
        let mut config = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(self.clone())
            .with_client_cert_resolver(self.clone());
        config.resumption = Resumption::disabled();
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Ok(config)
    }

    fn check(&self, public_key: &[u8], whose: impl FnOnce() -> String) -> Result<(), Error> {
        if self.get().accepts(public_key) {
            return Ok(());
        }
        self.refused.inc();
        let whose = whose();
        let mut logged = self.logged.lock();
        if logged.get(&whose).is_none_or(|at| at.elapsed() > LOGGED_EVERY) {
            tracing::warn!(
                "refused {whose}: it does not use this cluster's secret; compare the secret files of both nodes"
            );
            logged.retain(|_, at| at.elapsed() < LOGGED_EVERY);
            logged.insert(whose, Instant::now());
        }
        Err(CertificateError::UnknownIssuer.into())
    }
}

/// Prefers the cipher that needs the least processor time, because nodes send each other every blob.
fn provider() -> Arc<CryptoProvider> {
    let mut provider = crypto_provider();
    provider.cipher_suites.sort_by_key(|cipher| cipher.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
    // rustls would choose P-384 in any order, which takes milliseconds. X25519 is as strong as the keys of the nodes.
    provider.kx_groups.retain(|group| group.name() == NamedGroup::X25519);
    Arc::new(provider)
}

fn verify(
    message: &[u8],
    public_key: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    let algorithms = crypto_provider().signature_verification_algorithms;
    let public_key = SubjectPublicKeyInfoDer::from(public_key.as_ref());
    verify_tls13_signature_with_raw_key(message, &public_key, signed, &algorithms)
}

impl ResolvesServerCert for Keys {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.get().peers.first().cloned()
    }

    fn only_raw_public_keys(&self) -> bool {
        true
    }
}

impl ResolvesClientCert for Keys {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.get().peers.first().cloned()
    }

    fn only_raw_public_keys(&self) -> bool {
        true
    }

    fn has_certs(&self) -> bool {
        true
    }
}

impl ClientCertVerifier for Keys {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.check(end_entity, || "a connection to the peer port".to_owned())?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(PeerIncompatible::Tls12NotOffered.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify(message, cert, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}

impl ServerCertVerifier for Keys {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let name = server_name.to_str();
        let mut strangers = self.strangers.lock();
        if let Err(error) = self.check(end_entity, || format!("the node at {name}")) {
            strangers.insert(name.into_owned(), Instant::now());
            return Err(error);
        }
        strangers.remove(&*name);
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(PeerIncompatible::Tls12NotOffered.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify(message, cert, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }

    fn requires_raw_public_keys(&self) -> bool {
        true
    }
}
