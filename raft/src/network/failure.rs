//! Says why an HTTP request got no response, in the same words for the command line, other nodes and upstreams.

use std::error::Error;
use std::io::{self, ErrorKind};

use rustix::io::Errno;
use rustls::{AlertDescription, CertificateError};

/// Why a request got no response.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConnectionFailure {
    /// The name has no address.
    #[error("no such host")]
    NoSuchHost,
    /// Nothing listens on the port.
    #[error("connection refused")]
    Refused,
    /// This machine cannot reach that network or machine.
    #[error("no route to the host")]
    NoRoute,
    /// The request has timed out.
    #[error("no answer")]
    NoAnswer,
    /// The other side has closed the connection.
    #[error("the connection was closed")]
    Closed,
    /// This process has run out of file descriptors.
    #[error("too many connections or open files")]
    TooManyConnections,
    /// The port answers a TLS handshake with something else.
    #[error("it does not use HTTPS")]
    NotHttps,
    /// The port answers plain HTTP with something else.
    #[error("it does not use plain HTTP")]
    NotHttp,
    /// The two sides have no TLS version or cipher in common, or the server refuses this client.
    #[error("the TLS handshake failed ({0})")]
    Handshake(String),
    /// No trusted authority has signed the certificate.
    #[error("its certificate is not from a known CA")]
    UnknownAuthority,
    /// A certificate of the chain has expired, at this second since the Unix epoch if that is known.
    #[error("certificate expired")]
    Expired(Option<u64>),
    /// A certificate of the chain is only valid from this second since the Unix epoch on, if that is known.
    #[error("certificate not valid yet")]
    NotValidYet(Option<u64>),
    /// The certificate is for other names.
    #[error("{0}")]
    WrongName(String),
    /// A peer port does not prove the same cluster secret.
    #[error("it has another secret")]
    OtherSecret,
    /// The port is not a peer port.
    #[error("something answers there, but not a peer port")]
    NotPeerPort,
    /// Any other failure, with the message of its innermost cause.
    #[error("{0}")]
    Other(String),
}

impl ConnectionFailure {
    /// Classifies an error by the types of its causes.
    pub fn of(error: &reqwest::Error) -> Self {
        let typed = causes(error).find_map(of_cause);
        match typed {
            Some(Self::TooManyConnections) => Self::TooManyConnections,
            // A resolver of our own may refuse a name for other reasons.
            _ if error.is_dns() && causes(error).any(|cause| cause.is::<io::Error>()) => Self::NoSuchHost,
            _ if error.is_timeout() => Self::NoAnswer,
            Some(typed) => typed,
            // The outermost error only adds the URL, which may contain a signature.
            None => Self::Other(causes(error).last().map_or("the request failed".into(), ToString::to_string)),
        }
    }

    /// Classifies an error of a request to a peer port, where keys from the cluster secret take the place of
    /// certificates.
    pub fn of_peer(error: &reqwest::Error) -> Self {
        match Self::of(error) {
            Self::UnknownAuthority => Self::OtherSecret,
            _ if causes(error).any(is_unknown_key) => Self::OtherSecret,
            Self::NotHttps | Self::Handshake(_) => Self::NotPeerPort,
            other => other,
        }
    }

    /// Whether something listens at the address, and has answered in an unexpected way.
    pub fn is_from_a_server(&self) -> bool {
        use ConnectionFailure::{Closed, NoAnswer, NoRoute, NoSuchHost, Other, Refused, TooManyConnections};
        !matches!(self, NoSuchHost | Refused | NoRoute | NoAnswer | Closed | TooManyConnections | Other(_))
    }

    /// What to do if a peer port fails like this.
    pub fn remedy_for_peer(&self) -> &'static str {
        match self {
            Self::NoSuchHost => "Correct that name in `peer_advertise` and `peers`, or add it to DNS",
            Self::Refused => "Start that node. If it runs, compare its `peer_listen` with this address",
            Self::TooManyConnections => "Raise this node's limit of open files",
            Self::OtherSecret => "Give all nodes the same `secret_file`",
            Self::NotPeerPort => "Use the port of `peer_listen` in `peer_advertise` and `peers`, not that of `listen`",
            _ => "Start that node, or check the network and the firewall",
        }
    }
}

impl From<&str> for ConnectionFailure {
    fn from(reason: &str) -> Self {
        Self::Other(reason.to_owned())
    }
}

/// The causes of an error, including those that an `io::Error` wraps: its `source` skips them.
fn causes(error: &reqwest::Error) -> impl Iterator<Item = &(dyn Error + 'static)> {
    std::iter::successors(error.source(), |&cause| match cause.downcast_ref().and_then(io::Error::get_ref) {
        Some(wrapped) => Some(wrapped as &(dyn Error + 'static)),
        None => cause.source(),
    })
}

/// Whether the other side has refused this node's key.
fn is_unknown_key(cause: &(dyn Error + 'static)) -> bool {
    matches!(cause.downcast_ref(), Some(rustls::Error::AlertReceived(AlertDescription::UnknownCA)))
}

/// Classifies one cause of an error, if it comes from TLS, the operating system or HTTP.
fn of_cause(cause: &(dyn Error + 'static)) -> Option<ConnectionFailure> {
    if let Some(error) = cause.downcast_ref::<rustls::Error>() {
        return Some(of_tls(error));
    }
    if let Some(error) = cause.downcast_ref::<io::Error>() {
        return of_system(error);
    }
    of_http(cause.downcast_ref::<hyper::Error>()?)
}

fn of_tls(error: &rustls::Error) -> ConnectionFailure {
    use CertificateError::*;
    match error {
        rustls::Error::InvalidMessage(_) => ConnectionFailure::NotHttps,
        rustls::Error::InvalidCertificate(UnknownIssuer | BadSignature) => ConnectionFailure::UnknownAuthority,
        rustls::Error::InvalidCertificate(Expired) => ConnectionFailure::Expired(None),
        rustls::Error::InvalidCertificate(ExpiredContext { not_after, .. }) => {
            ConnectionFailure::Expired(Some(not_after.as_secs()))
        }
        rustls::Error::InvalidCertificate(NotValidYet) => ConnectionFailure::NotValidYet(None),
        rustls::Error::InvalidCertificate(NotValidYetContext { not_before, .. }) => {
            ConnectionFailure::NotValidYet(Some(not_before.as_secs()))
        }
        rustls::Error::InvalidCertificate(flaw @ (NotValidForName | NotValidForNameContext { .. })) => {
            ConnectionFailure::WrongName(flaw.to_string())
        }
        other => ConnectionFailure::Handshake(other.to_string()),
    }
}

fn of_system(error: &io::Error) -> Option<ConnectionFailure> {
    if matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE)) {
        return Some(ConnectionFailure::TooManyConnections);
    }
    match error.kind() {
        ErrorKind::ConnectionRefused => Some(ConnectionFailure::Refused),
        ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable => Some(ConnectionFailure::NoRoute),
        ErrorKind::TimedOut => Some(ConnectionFailure::NoAnswer),
        ErrorKind::ConnectionReset | ErrorKind::BrokenPipe | ErrorKind::UnexpectedEof => {
            Some(ConnectionFailure::Closed)
        }
        _ => None,
    }
}

fn of_http(error: &hyper::Error) -> Option<ConnectionFailure> {
    if error.is_parse() && !error.is_parse_too_large() {
        return Some(ConnectionFailure::NotHttp);
    }
    error.is_incomplete_message().then_some(ConnectionFailure::Closed)
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::TcpListener;
    use std::time::Duration;

    use super::*;

    async fn failure(url: String, limit: Duration) -> ConnectionFailure {
        #[expect(deprecated, reason = "the registry uses ring, too")]
        let _ = rustls::crypto::ring::default_provider().install_default();
        let client = reqwest::Client::builder().no_proxy().timeout(limit).build().unwrap();
        ConnectionFailure::of(&client.get(url).send().await.unwrap_err())
    }

    /// A port that answers its first connection with these bytes.
    fn answering(response: &'static [u8]) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        std::thread::spawn(move || {
            let (mut connection, _) = listener.accept().unwrap();
            let _ = connection.read(&mut [0; 8192]);
            connection.write_all(response).unwrap();
        });
        address
    }

    #[tokio::test]
    async fn the_failures_of_real_connections_are_told_apart() {
        let long = Duration::from_secs(60);
        let plain = answering(b"HTTP/1.1 400 Bad Request\r\n\r\n");
        assert_eq!(failure(format!("https://{plain}"), long).await, ConnectionFailure::NotHttps);
        let tls = answering(b"\x15\x03\x03\x00\x02\x02\x32");
        assert_eq!(failure(format!("http://{tls}"), long).await, ConnectionFailure::NotHttp);
        assert_eq!(failure(format!("http://{}", answering(b"")), long).await, ConnectionFailure::Closed);
        assert_eq!(failure("http://127.0.0.1:1".into(), long).await, ConnectionFailure::Refused);
        // No resolver accepts a label of this length, so no server is asked.
        let name = "a".repeat(70);
        assert_eq!(failure(format!("http://{name}.invalid"), long).await, ConnectionFailure::NoSuchHost);
        let silent = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", silent.local_addr().unwrap());
        assert_eq!(failure(url, Duration::from_millis(50)).await, ConnectionFailure::NoAnswer);
    }
}
