//! Chooses the library behind TLS.

use rustls::crypto::CryptoProvider;

/// The cryptography of all TLS connections.
#[expect(deprecated, reason = "ring has no post-quantum key exchange, but the other providers need a larger C library")]
pub(crate) fn crypto_provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}
