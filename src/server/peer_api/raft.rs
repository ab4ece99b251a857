//! Serves the Raft group's calls on the peer port.

use actix_web::http::StatusCode;
use actix_web::{HttpRequest, HttpResponse, web};
use bytes::BytesMut;
use flotilla_raft::ServeError;
use flotilla_raft::network::Call;
use flotilla_raft::wire::MESSAGE_MAX;
use futures::StreamExt;

use crate::node::Node;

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
            let from = request.peer_addr().map(|from| from.ip());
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
