//! Serves the Raft group's calls on the peer port.

use std::sync::atomic::{AtomicU64, Ordering};

use actix_web::http::StatusCode;
use actix_web::{HttpRequest, HttpResponse, web};
use bytes::BytesMut;
use flotilla_raft::network::Call;
use flotilla_raft::wire::MESSAGE_MAX;
use flotilla_raft::{Caller, Consensus, ServeError};
use futures::StreamExt;

use crate::node::Node;

/// Lives as long as a connection to the peer port, so that a follower learns at once when its leader's process ends.
pub(crate) struct PeerConnection {
    number: u64,
    consensus: Consensus,
}

impl PeerConnection {
    pub(crate) fn new(consensus: Consensus) -> Self {
        static OPENED: AtomicU64 = AtomicU64::new(1);
        Self { number: OPENED.fetch_add(1, Ordering::Relaxed), consensus }
    }
}

impl Drop for PeerConnection {
    fn drop(&mut self) {
        self.consensus.connection_closed(self.number);
    }
}

pub(super) async fn call(
    request: HttpRequest,
    name: web::Path<String>,
    body: web::Payload,
    node: web::Data<Node>,
) -> HttpResponse {
    let Some(call) = Call::named(&name) else {
        return HttpResponse::NotFound().body("this version of Flotilla does not support this call");
    };
    match read_message(body).await {
        Ok(body) => {
            let from = Caller {
                address: request.peer_addr().map(|from| from.ip()),
                connection: request.conn_data::<PeerConnection>().map_or(0, |connection| connection.number),
            };
            response(node.consensus.serve(call, &body, from).await)
        }
        Err(error) => HttpResponse::BadRequest().body(error),
    }
}

pub(super) async fn read_message(mut body: web::Payload) -> Result<BytesMut, String> {
    let mut message = BytesMut::new();
    while let Some(piece) = body.next().await {
        let piece = piece.map_err(|error| error.to_string())?;
        if (message.len() + piece.len()) as u64 > MESSAGE_MAX {
            return Err(format!("the message is larger than {MESSAGE_MAX} bytes"));
        }
        message.extend_from_slice(&piece);
    }
    Ok(message)
}

fn response(result: Result<Vec<u8>, ServeError>) -> HttpResponse {
    match result {
        Ok(body) => HttpResponse::Ok().body(body),
        Err(error) => HttpResponse::build(status(&error)).body(error.to_string()),
    }
}

fn status(error: &ServeError) -> StatusCode {
    match error {
        ServeError::Unreadable(_) => StatusCode::BAD_REQUEST,
        ServeError::Stopped(_) | ServeError::Held => StatusCode::SERVICE_UNAVAILABLE,
    }
}
