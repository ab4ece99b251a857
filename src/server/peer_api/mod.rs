//! Serves the other nodes. `routes.rs` lists everything that they may ask; `src/peers/client.rs` makes the calls.

mod blobs;
mod raft;
mod routes;

use actix_web::body::MessageBody;
use actix_web::dev::{ServiceRequest, ServiceResponse};
use actix_web::http::{ConnectionType, StatusCode};
use actix_web::middleware::Next;
use actix_web::{Error, HttpResponse, web};
use flotilla_raft::NodeId;
use flotilla_raft::network::{self, OTHER_PROTOCOL, PROTOCOL_HEADER, TO_HEADER};

use crate::http::guard::keep_body;
use crate::node::Node;

#[cfg(any(fuzzing, test))]
pub(crate) use blobs::parse_range;
pub(crate) use raft::PeerConnection;
pub(crate) use routes::routes;

/// The middleware of the peer port.
pub(crate) async fn guard(
    node: web::Data<Node>,
    request: ServiceRequest,
    next: Next<impl MessageBody + 'static>,
) -> Result<ServiceResponse<impl MessageBody>, Error> {
    // Forwarded uploads are requests of clients, so a stopping node waits for them.
    let readiness = request.path().starts_with("/peer/v1/uploads/").then_some(&node.readiness);
    let mut response =
        keep_body(readiness, request, async |request| match refusal(&request, node.consensus.node_id()) {
            Some(PeerRefusal { status, reason }) => Ok(request.into_response(HttpResponse::build(status).body(reason))),
            None => Ok(next.call(request).await?.map_into_boxed_body()),
        })
        .await?;
    // Close connections that do not use the current line of the secret, so that none breaks when the other lines are
    // deleted.
    if !node.secret.is_current(response.request()) {
        response.response_mut().head_mut().set_connection_type(ConnectionType::Close);
    }
    Ok(response)
}

/// The response to a request that the peer port refuses.
#[derive(Debug, PartialEq, Eq)]
struct PeerRefusal {
    status: StatusCode,
    reason: String,
}

/// Refuses requests of another peer protocol, and names both versions, because two releases must not misread each
/// other. Also refuses requests for a node that had this address before.
fn refusal(request: &ServiceRequest, own: NodeId) -> Option<PeerRefusal> {
    let header = |name| request.headers().get(name).and_then(|value| value.to_str().ok());
    if let Some(reason) = network::other_protocol(header(PROTOCOL_HEADER)) {
        let status = StatusCode::from_u16(OTHER_PROTOCOL).expect("426 is a status");
        return Some(PeerRefusal { status, reason });
    }

    let addressee = u64::from_str_radix(header(TO_HEADER)?, 16).ok()?;
    if addressee == own {
        return None;
    }
    let reason = format!("this node is {own:012x}, not {addressee:012x}");
    Some(PeerRefusal { status: StatusCode::MISDIRECTED_REQUEST, reason })
}

#[cfg(test)]
mod tests {
    use actix_web::test::TestRequest;

    use super::*;

    #[test]
    fn requests_of_another_protocol_or_for_another_node_are_refused() {
        let asked = |protocol: u32, to: &str| {
            let request = TestRequest::post().insert_header((PROTOCOL_HEADER, protocol)).insert_header((TO_HEADER, to));
            refusal(&request.to_srv_request(), 0xa)
        };
        assert_eq!(asked(network::PROTOCOL, "a"), None);
        assert_eq!(asked(network::PROTOCOL, "b").unwrap().status, StatusCode::MISDIRECTED_REQUEST);
        let PeerRefusal { status, reason } = asked(99, "a").unwrap();
        assert!(status == OTHER_PROTOCOL && reason.contains("protocol 99"), "{status} {reason}");
    }
}
