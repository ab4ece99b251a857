//! The client for calls to other nodes' peer ports.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use reqwest::header::{HeaderMap, HeaderName, HeaderValue};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use super::{Call, ConnectionFailure, Hints, OTHER_PROTOCOL, PREFIX, PROTOCOL, PROTOCOL_HEADER, TO_HEADER};
use crate::member::NodeId;
use crate::wire::{self, Kind};

/// How long connecting may take.
pub const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// How long an idle connection stays in the pool.
const POOL_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a connection is idle before TCP sends keepalive probes.
const TCP_KEEPALIVE: Duration = Duration::from_secs(15);

/// How long a node with another peer protocol is remembered after it last refused a call. Pings are far more frequent.
const INCOMPATIBLE_FOR: Duration = Duration::from_secs(10);

/// Why a call got no answer.
#[derive(Debug, Clone, thiserror::Error)]
pub enum CallError {
    /// No connection: the request was not sent.
    #[error(transparent)]
    Unreachable(ConnectionFailure),
    /// The call timed out or the connection broke after the request had been sent.
    #[error(transparent)]
    NoAnswer(ConnectionFailure),
    /// The node refused the call, for example because it has another id.
    #[error("refused with status {status}: {reason}")]
    Refused {
        /// The HTTP status.
        status: u16,
        /// The reason that the node gave.
        reason: String,
    },
    /// The answer cannot be decoded.
    #[error("unreadable answer: {0}")]
    Unreadable(String),
}

impl CallError {
    /// What an operator can do if the calls to a node keep failing like this.
    pub(crate) fn remedy(&self) -> &'static str {
        match self {
            Self::Unreachable(failure) | Self::NoAnswer(failure) => failure.remedy_for_peer(),
            Self::Refused { .. } | Self::Unreadable(_) => "Look at the log of that node",
        }
    }
}

/// Carries calls instead of HTTP, in the simulation. The other end is [`crate::Consensus::serve`].
pub trait Carrier: Send + Sync {
    /// Sends an encoded request and returns the encoded answer. If `to` is known, only that node may answer.
    fn carry(
        &self,
        address: &str,
        to: Option<NodeId>,
        call: Call,
        body: Vec<u8>,
    ) -> BoxFuture<'_, Result<Vec<u8>, CallError>>;
}

/// Creates HTTP clients for calls to other nodes. `builder` configures how both sides authenticate.
#[derive(Clone)]
pub struct Dialer {
    builder: Arc<dyn Fn() -> reqwest::ClientBuilder + Send + Sync>,
    /// The last refusal by a node with another peer protocol.
    incompatible: Arc<Mutex<Option<ProtocolRefusal>>>,
    carrier: Option<Arc<dyn Carrier>>,
    hints: Hints,
}

/// Why and when a node with another peer protocol refused a call.
struct ProtocolRefusal {
    reason: String,
    at: Instant,
}

impl Dialer {
    /// Creates a dialer. Each of its clients is built from a new result of `builder`.
    pub fn new(builder: impl Fn() -> reqwest::ClientBuilder + Send + Sync + 'static) -> Self {
        Self { builder: Arc::new(builder), incompatible: Arc::default(), carrier: None, hints: Hints::default() }
    }

    /// A dialer whose [`RaftClient`]s use this carrier.
    pub fn carried_by(carrier: Arc<dyn Carrier>) -> Self {
        Self { carrier: Some(carrier), ..Self::new(reqwest::Client::builder) }
    }

    /// Why another node refuses this one, if it uses another peer protocol.
    pub(crate) fn incompatible(&self) -> Option<String> {
        let last = self.incompatible.lock();
        let recent = last.as_ref().filter(|refusal| refusal.at.elapsed() < INCOMPATIBLE_FOR)?;
        Some(recent.reason.clone())
    }

    fn refused_by(&self, address: &str, reason: &str) {
        let reason = format!("{address} refuses this node: {reason}");
        // Log it once: calls are repeated many times a second.
        if self.incompatible().is_none() {
            tracing::error!("{reason}");
        }
        *self.incompatible.lock() = Some(ProtocolRefusal { reason, at: Instant::now() });
    }

    /// Where to connect to reach the node that advertises `address`: that address, or the node's IP address while DNS
    /// lacks it.
    ///
    /// A resolver could not do this, because clients would keep using their idle connections to the old IP address.
    pub fn locate(&self, address: &str) -> String {
        self.hints.get(address).map_or_else(|| address.to_owned(), |socket| socket.to_string())
    }

    /// A builder for a client with its own connections.
    pub fn builder(&self) -> reqwest::ClientBuilder {
        let headers = HeaderMap::from_iter([(HeaderName::from_static(PROTOCOL_HEADER), HeaderValue::from(PROTOCOL))]);
        (self.builder)().no_proxy().http1_only().default_headers(headers)
    }
}

/// The URL of a path on the peer port at `address` (`host:port`).
pub fn peer_url(address: &str, path: impl fmt::Display) -> String {
    format!("https://{address}{path}")
}

/// Calls other nodes. Cheap to clone. Keeps connections open.
#[derive(Clone)]
pub struct RaftClient {
    route: Route,
    dialer: Dialer,
}

#[derive(Clone)]
enum Route {
    Http(reqwest::Client),
    Carried(Arc<dyn Carrier>),
}

impl RaftClient {
    /// A client with its own connection pool.
    pub fn new(dialer: &Dialer) -> Result<Self, reqwest::Error> {
        if let Some(carrier) = dialer.carrier.clone() {
            return Ok(Self { route: Route::Carried(carrier), dialer: dialer.clone() });
        }
        let builder = dialer.builder().connect_timeout(CONNECT_TIMEOUT).pool_idle_timeout(POOL_IDLE_TIMEOUT);
        let client = builder.tcp_nodelay(true).tcp_keepalive(TCP_KEEPALIVE).build()?;
        Ok(Self { route: Route::Http(client), dialer: dialer.clone() })
    }

    /// Why another node refuses this one, if it uses another peer protocol.
    pub(crate) fn incompatible(&self) -> Option<String> {
        self.dialer.incompatible()
    }

    pub(crate) fn hints(&self) -> &Hints {
        &self.dialer.hints
    }

    /// Makes one call to the node that advertises `address`. If `to` is known, only the node with this id may answer.
    pub async fn call<Q: Serialize, A: DeserializeOwned>(
        &self,
        address: &str,
        to: Option<NodeId>,
        call: Call,
        request: &Q,
        limit: Duration,
    ) -> Result<A, CallError> {
        self.call_at(&self.dialer.locate(address), to, call, request, limit).await
    }

    /// Makes one call to exactly this address. Unlike [`RaftClient::call`], it ignores hints.
    pub(crate) async fn call_at<Q: Serialize, A: DeserializeOwned>(
        &self,
        address: &str,
        to: Option<NodeId>,
        call: Call,
        request: &Q,
        limit: Duration,
    ) -> Result<A, CallError> {
        let body =
            wire::encode(Kind::Request, request).map_err(|problem| CallError::Unreadable(problem.to_string()))?;
        let bytes = match &self.route {
            Route::Http(client) => {
                let url = peer_url(address, format_args!("{PREFIX}/{}", call.name()));
                self.send(client.post(url).timeout(limit).body(body), address, to).await?
            }
            Route::Carried(carrier) => {
                let answer = tokio::time::timeout(limit, carrier.carry(address, to, call, body)).await;
                let answer = answer.map_err(|_| CallError::NoAnswer(ConnectionFailure::NoAnswer))?;
                Bytes::from(answer?)
            }
        };
        wire::decode(Kind::Response, &bytes).map_err(|problem| CallError::Unreadable(problem.to_string()))
    }

    async fn send(
        &self,
        mut post: reqwest::RequestBuilder,
        address: &str,
        to: Option<NodeId>,
    ) -> Result<Bytes, CallError> {
        if let Some(to) = to {
            post = post.header(TO_HEADER, format!("{to:012x}"));
        }
        let response = post.send().await.map_err(|problem| failure(&problem))?;
        let status = response.status().as_u16();
        let bytes = response.bytes().await.map_err(|problem| failure(&problem))?;
        if status != 200 {
            let reason = String::from_utf8_lossy(&bytes).into_owned();
            if status == OTHER_PROTOCOL {
                self.dialer.refused_by(address, &reason);
            }
            return Err(CallError::Refused { status, reason });
        }
        Ok(bytes)
    }
}

/// Converts an error, depending on whether the request may have reached the node.
pub(crate) fn failure(problem: &reqwest::Error) -> CallError {
    let reason = ConnectionFailure::of_peer(problem);
    if problem.is_connect() { CallError::Unreachable(reason) } else { CallError::NoAnswer(reason) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::other_protocol;

    #[test]
    fn a_node_of_another_peer_protocol_is_noticed_by_all_clients_and_its_reason_kept() {
        let dialer = Dialer::new(reqwest::Client::builder);
        assert_eq!(dialer.incompatible(), None);
        dialer.clone().refused_by("a:7000", "Flotilla 9.8.7 speaks peer protocol 9");
        assert!(dialer.incompatible().is_some_and(|reason| reason.contains("9.8.7") && reason.contains("a:7000")));
    }

    #[test]
    fn another_protocol_is_refused_with_both_numbers() {
        assert_eq!(other_protocol(Some(&PROTOCOL.to_string())), None);
        let refusal = other_protocol(Some("99")).expect("refused");
        assert!(refusal.contains("protocol 99") && refusal.contains(&format!("protocol {PROTOCOL}")), "{refusal}");
        assert!(other_protocol(None).is_some() && other_protocol(Some("")).is_some());
    }
}
