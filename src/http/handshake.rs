//! The TLS handshake of the client port.
//!
//! rustls chooses P-384 for the key exchange whenever both sides support it. That takes milliseconds of processor time,
//! and another round trip, because most clients begin with X25519. So only clients that prefer P-384 are offered it.

use std::io;
use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::server::Acceptor;
use rustls::{NamedGroup, ServerConfig};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;

use crate::peers::secret::crypto_provider;

/// How many encrypted bytes may wait for the kernel. A whole piece of a blob fits, so it takes one system call.
const ENCRYPTED_MAX: usize = 128 * 1024;

/// Accepts TLS connections with the key exchange that the client prefers.
#[derive(Clone)]
pub(crate) struct ClientHandshakes {
    all_groups: Arc<ServerConfig>,
    without_p384: Arc<ServerConfig>,
}

impl ClientHandshakes {
    /// `configure` returns the port's configuration for a provider.
    pub(crate) fn new(configure: impl Fn(CryptoProvider) -> ServerConfig) -> Self {
        let mut without_p384 = crypto_provider();
        without_p384.kx_groups.retain(|group| group.name() != NamedGroup::secp384r1);
        Self { all_groups: Arc::new(configure(crypto_provider())), without_p384: Arc::new(configure(without_p384)) }
    }

    /// Completes a handshake. The caller must limit its time.
    pub(super) async fn accept<S: AsyncRead + AsyncWrite + Unpin>(&self, stream: S) -> io::Result<TlsStream<S>> {
        let handshake = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
        let supported = &self.all_groups.crypto_provider().kx_groups;
        let offered = handshake.client_hello().named_groups().unwrap_or_default();
        let preferred = offered.iter().find(|name| supported.iter().any(|group| group.name() == **name));
        let config = if preferred == Some(&NamedGroup::secp384r1) { &self.all_groups } else { &self.without_p384 };
        handshake.into_stream_with(config.clone(), |tls| tls.set_buffer_limit(Some(ENCRYPTED_MAX))).await
    }
}
