//! The certificates of the client port and of the webhooks: the operator's own files, or certificates that the
//! authority in the cluster secret issues. Changed files are reloaded, and issued certificates renewed.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use flotilla_raft::Tasks;
use parking_lot::RwLock;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::client::verify_server_name;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{
    ClientHello, NoServerSessionStorage, ParsedCertificate, ResolvesServerCert, WebPkiClientVerifier,
};
use rustls::sign::CertifiedKey;
use rustls::{
    DigitallySignedStruct, DistinguishedName, Error, InconsistentKeys, RootCertStore, ServerConfig, SignatureScheme,
};
use x509_parser::prelude::{FromDer as _, X509Certificate};

use crate::peers::secret::{ClusterSecret, crypto_provider};
use crate::process::blocking::blocking;
use crate::process::config::TlsFiles;
use crate::values::pem::{self, Pem};
use crate::values::timestamp::{now, rfc3339};

/// How often to check the files for changes. Kubernetes replaces symbolic links, which file events do not report.
const RELOAD_EVERY: Duration = Duration::from_secs(10);

/// An issued certificate is renewed when it is valid for less than this time.
const RENEWED_BEFORE: Duration = Duration::from_secs(30 * 24 * 60 * 60);

/// Where the certificates of a port come from.
pub(crate) enum CertificateSource {
    /// The operator provides the certificate in files.
    Files(TlsFiles),
    /// The authority in the cluster secret issues the certificate for these names and addresses. A certificate for the
    /// name of a Service in Kubernetes is also valid for its address, because machines cannot resolve the name.
    Authority(ClusterSecret, Vec<String>),
}

/// When one certificate of a chain expires.
#[derive(Debug)]
pub(crate) struct CertificateEnd {
    pub(crate) role: ChainRole,
    /// The time since the Unix epoch.
    pub(crate) at: Duration,
}

/// What a certificate is in the chain of a port.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ChainRole {
    /// The server's certificate, the first in the operator's file.
    Server,
    /// A later certificate in that file, where the first has the number 1. Only the clients know whether they need it.
    Further { number: usize, subject: String },
    /// The server's certificate, which the node has issued.
    Issued,
    /// The CA in the cluster secret.
    Authority,
}

impl CertificateEnd {
    /// Whether the certificate has expired, and clients cannot do without it.
    pub(crate) fn breaks_chain(&self) -> bool {
        self.at <= now() && !matches!(self.role, ChainRole::Further { .. })
    }
}

/// The certificates in use. Open connections are not affected by a reload.
pub(crate) struct PortCertificate {
    source: CertificateSource,
    current: RwLock<LoadedCertificate>,
}

impl fmt::Debug for PortCertificate {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("PortCertificate").finish_non_exhaustive()
    }
}

#[derive(Debug, Clone)]
struct LoadedCertificate {
    certificate: Arc<CertifiedKey>,
    /// The certificate authorities for clients; empty if any client may connect.
    authorities: Vec<CertificateDer<'static>>,
    /// Verifies the certificates of clients against `authorities`; `None` if any client may connect.
    client_verifier: Option<Arc<dyn ClientCertVerifier>>,
    /// The authority that issued the certificate, in PEM format; empty for files.
    issuer: String,
    /// The addresses of Services that the certificate is valid for.
    services: BTreeSet<String>,
    /// When the certificate was read or issued, since the Unix epoch.
    loaded_at: Duration,
}

impl LoadedCertificate {
    fn read(source: &CertificateSource, services: BTreeSet<String>) -> anyhow::Result<Self> {
        let loaded_at = now();
        let (certificate, issuer) = match source {
            CertificateSource::Files(files) => (certified_key(files)?, String::new()),
            CertificateSource::Authority(secret, names) => {
                let secret = secret.get();
                let names: Vec<_> = names.iter().chain(&services).cloned().collect();
                (secret.issue(&names)?, secret.authority.clone())
            }
        };
        let certificate = Arc::new(certificate);
        let CertificateSource::Files(TlsFiles { client_ca: Some(file), .. }) = source else {
            return Ok(Self {
                certificate,
                authorities: Vec::new(),
                client_verifier: None,
                issuer,
                services,
                loaded_at,
            });
        };
        let authorities = pem::certificates(file)?;
        let mut roots = RootCertStore::empty();
        for root in &authorities {
            roots.add(root.clone()).with_context(|| format!("invalid certificate authority: {}", file.display()))?;
        }
        let client_verifier =
            WebPkiClientVerifier::builder_with_provider(Arc::new(roots), crypto_provider().into()).build();
        let client_verifier = client_verifier.with_context(|| file.display().to_string())?;
        Ok(Self { certificate, authorities, client_verifier: Some(client_verifier), issuer, services, loaded_at })
    }

    fn has_same_certificates(&self, other: &Self) -> bool {
        self.certificate.cert == other.certificate.cert && self.authorities == other.authorities
    }
}

impl ResolvesServerCert for PortCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.current.read().certificate.clone())
    }
}

/// Verifies clients with the certificate authorities that are currently loaded.
#[derive(Debug)]
struct ClientVerifier(Arc<PortCertificate>);

impl ClientVerifier {
    fn current(&self) -> Result<Arc<dyn ClientCertVerifier>, Error> {
        let client_verifier = self.0.current.read().client_verifier.clone();
        client_verifier.ok_or_else(|| Error::General("there is no certificate authority for clients".into()))
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        // This is only a hint, and clients usually have a single certificate.
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.current()?.verify_client_cert(end_entity, intermediates, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.current()?.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.current()?.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.current().map(|client_verifier| client_verifier.supported_verify_schemes()).unwrap_or_default()
    }
}

impl PortCertificate {
    /// Reads the files, or issues a certificate. Does blocking I/O.
    ///
    /// # Errors
    /// A file cannot be read or does not contain a certificate or key, or the key does not match the certificate.
    pub(crate) fn load(source: CertificateSource) -> anyhow::Result<Self> {
        let current = LoadedCertificate::read(&source, BTreeSet::new())?;
        Ok(Self { current: RwLock::new(current), source })
    }

    /// Makes an issued certificate valid for these addresses of Services, without waiting for DNS. Does blocking I/O.
    pub(crate) fn add_services(&self, mut addresses: BTreeSet<String>) -> anyhow::Result<()> {
        addresses.extend(self.current.read().services.clone());
        let issued = LoadedCertificate::read(&self.source, addresses)?;
        *self.current.write() = issued;
        Ok(())
    }

    /// Resolves the names of Services that the certificate is issued for. Known addresses are kept, because a failed
    /// lookup does not prove that an address is gone.
    async fn services(&self) -> BTreeSet<String> {
        let mut known = self.current.read().services.clone();
        let CertificateSource::Authority(_, names) = &self.source else { return known };
        for name in names.iter().filter(|name| name.ends_with(".svc")) {
            if let Ok(found) = tokio::net::lookup_host((name.as_str(), 0)).await {
                known.extend(found.map(|address| address.ip().to_string()));
            }
        }
        known
    }

    /// Whether to load the certificate again. Files are always read again. An issued certificate is renewed if it
    /// expires soon or was issued at a later date than today, or if the authority or
    /// the addresses of the Services have changed.
    fn may_have_changed(&self, services: &BTreeSet<String>) -> bool {
        let CertificateSource::Authority(secret, _) = &self.source else { return true };
        now() + RENEWED_BEFORE > Duration::from_secs(self.ends_at())
            || now() < self.current.read().loaded_at
            || self.current.read().issuer != secret.get().authority
            || self.current.read().services != *services
    }

    /// The TLS configuration of the port, for TLS 1.2 and 1.3.
    pub(crate) fn server_config(self: &Arc<Self>) -> ServerConfig {
        self.server_config_with(crypto_provider())
    }

    /// The TLS configuration of the port, limited to the algorithms of `provider`.
    pub(crate) fn server_config_with(self: &Arc<Self>, provider: CryptoProvider) -> ServerConfig {
        let builder = ServerConfig::builder_with_provider(provider.into())
            .with_safe_default_protocol_versions()
            .expect("ring has cipher suites for these versions");
        let verifies_clients = matches!(&self.source, CertificateSource::Files(TlsFiles { client_ca: Some(_), .. }));
        let builder = if verifies_clients {
            builder.with_client_cert_verifier(Arc::new(ClientVerifier(self.clone())))
        } else {
            builder.with_no_client_auth()
        };
        let mut config = builder.with_cert_resolver(self.clone());
        if verifies_clients {
            // A client that resumes a session does not send its certificate again, but its certificate authority may
            // have been removed in the meantime.
            config.session_storage = Arc::new(NoServerSessionStorage {});
            config.send_tls13_tickets = 0;
        }
        config
    }

    /// Whether clients would accept the certificate for this host.
    pub(crate) fn is_valid_for(&self, host: &str) -> bool {
        let current = self.current.read().certificate.clone();
        let certificate = current.cert.first().and_then(|first| ParsedCertificate::try_from(first).ok());
        let name = ServerName::try_from(host.trim_matches(['[', ']'])).ok();
        certificate.zip(name).is_some_and(|(certificate, name)| verify_server_name(&certificate, &name).is_ok())
    }

    /// When the server's own certificate expires, in seconds since the Unix epoch; 0 if that is unknown. Only this end
    /// can be moved by a renewal.
    fn ends_at(&self) -> u64 {
        let current = self.current.read().certificate.clone();
        let at = current.cert.first().and_then(|first| end_of(&X509Certificate::from_der(first).ok()?.1));
        at.map_or(0, |at| at.as_secs())
    }

    /// When the first of the [`Self::chain_ends`] comes, in seconds since the Unix epoch; 0 if that is unknown.
    pub(crate) fn chain_ends_at(&self) -> u64 {
        self.chain_ends().first().map_or(0, |end| end.at.as_secs())
    }

    /// When the certificates of the chain expire, earliest first. The chain of an issued certificate includes the
    /// authority, although it is not sent. Certificates that cannot be parsed are left out.
    pub(crate) fn chain_ends(&self) -> Vec<CertificateEnd> {
        let is_issued = matches!(self.source, CertificateSource::Authority(..));
        let current = self.current.read();
        let mut chain = current.certificate.cert.clone();
        if is_issued {
            chain.extend(Pem::parse(current.issuer.as_bytes()).and_then(|pem| pem.certificates()).unwrap_or_default());
        }

        let mut ends = Vec::new();
        for (position, encoded) in chain.iter().enumerate() {
            let Ok((_, certificate)) = X509Certificate::from_der(encoded) else { continue };
            let Some(at) = end_of(&certificate) else { continue };
            let role = match (is_issued, position) {
                (true, 0) => ChainRole::Issued,
                (true, _) => ChainRole::Authority,
                (false, 0) => ChainRole::Server,
                (false, _) => ChainRole::Further { number: position + 1, subject: certificate.subject().to_string() },
            };
            ends.push(CertificateEnd { role, at });
        }
        ends.sort_by_key(|end| end.at);
        ends
    }

    /// Reloads the files when they change, or renews the certificate, in a task with this name.
    pub(crate) fn follow(self: &Arc<Self>, tasks: &Tasks, name: &'static str) {
        tasks.every(name, RELOAD_EVERY, self, Self::reload);
    }

    async fn reload(self: Arc<Self>) -> anyhow::Result<()> {
        let this = self.clone();
        let services = self.services().await;
        if !self.may_have_changed(&services) {
            return Ok(());
        }

        let loaded = blocking(move || LoadedCertificate::read(&this.source, services)).await?;
        let loaded = loaded.context("cannot reload a certificate; the previous one remains in use")?;
        if !loaded.has_same_certificates(&self.current.read()) {
            *self.current.write() = loaded;
            tracing::info!(ends_at = rfc3339(self.ends_at() * 1000), "reloaded a certificate");
        }
        Ok(())
    }
}

/// When a certificate expires, as the time since the Unix epoch.
fn end_of(certificate: &X509Certificate<'_>) -> Option<Duration> {
    u64::try_from(certificate.validity().not_after.timestamp()).ok().map(Duration::from_secs)
}

/// Reads the certificate and its key. If the cryptography provider refuses the key, its error is left out, so that
/// the message cannot reveal anything about a key.
fn certified_key(files: &TlsFiles) -> anyhow::Result<CertifiedKey> {
    let cert = files.cert.display();
    let key = files.key.display();
    let certificates = pem::certificates(&files.cert)?;
    let private_key = pem::read(&files.key)?.private_key().with_context(|| key.to_string())?;
    let provider = CryptoProvider::get_default().context("no cryptography provider is installed")?;
    let private_key = provider.key_provider.load_private_key(private_key).ok();
    let private_key = private_key.with_context(|| {
        format!(
            "{key}: the private key is damaged or of an unknown type: use RSA, ECDSA with P-256 or P-384, or Ed25519"
        )
    })?;
    let certified = CertifiedKey::new(certificates, private_key);
    match certified.keys_match() {
        Ok(()) | Err(Error::InconsistentKeys(InconsistentKeys::Unknown)) => Ok(certified),
        Err(Error::InconsistentKeys(_)) => Err(anyhow::anyhow!(
            "{cert} and {key} do not match: the first certificate in {cert} must be the one for this key"
        )),
        Err(error) => Err(error).with_context(|| format!("{cert}: the first certificate is damaged")),
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};

    use super::*;
    use crate::peers::secret::generate;

    const DAY: Duration = Duration::from_secs(24 * 60 * 60);

    /// The certificate and the key of an authority that ends in five days.
    fn ending_authority() -> String {
        let key = KeyPair::generate().unwrap();
        let mut authority = CertificateParams::default();
        authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        authority.not_after = (SystemTime::now() + 5 * DAY).into();
        authority.self_signed(&key).unwrap().pem() + key.serialize_pem().as_str()
    }

    fn issued_by(secret: &str) -> PortCertificate {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), secret).unwrap();
        let secret = ClusterSecret::read(file.path()).unwrap();
        PortCertificate::load(CertificateSource::Authority(secret, vec!["localhost".to_owned()])).unwrap()
    }

    #[test]
    fn an_authority_that_ends_soon_ends_the_chain_but_causes_no_renewal() {
        let secret = generate(&[]).unwrap();
        let certificate = issued_by(&format!("{}\n{}", secret.lines().next().unwrap(), ending_authority()));
        assert_eq!(certificate.chain_ends()[0].role, ChainRole::Authority);
        assert!(certificate.chain_ends_at() <= (now() + 5 * DAY).as_secs());
        assert!(!certificate.may_have_changed(&BTreeSet::new()));
    }

    #[test]
    fn an_authority_that_is_not_used_does_not_count() {
        let secret = generate(&[]).unwrap() + ending_authority().as_str();
        assert!(issued_by(&secret).chain_ends_at() > (now() + 300 * DAY).as_secs());
    }
}
