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
    match read(body).await {
        Ok(body) => answer(node.consensus.serve(call, &body, request.peer_addr().map(|from| from.ip())).await),
        Err(problem) => HttpResponse::BadRequest().body(problem),
    }
}

async fn read(mut body: web::Payload) -> Result<BytesMut, String> {
    let mut read = BytesMut::new();
    while let Some(piece) = body.next().await {
        let piece = piece.map_err(|problem| problem.to_string())?;
        if (read.len() + piece.len()) as u64 > MESSAGE_MAX {
            return Err(format!("the message is larger than {MESSAGE_MAX} bytes"));
        }
        read.extend_from_slice(&piece);
    }
    Ok(read)
}

fn answer(result: Result<Vec<u8>, ServeError>) -> HttpResponse {
    match result {
        Ok(body) => HttpResponse::Ok().body(body),
        Err(problem) => HttpResponse::build(status(&problem)).body(problem.to_string()),
    }
}

fn status(problem: &ServeError) -> StatusCode {
    match problem {
        ServeError::Unreadable(_) => StatusCode::BAD_REQUEST,
        ServeError::Stopped(_) | ServeError::Held => StatusCode::SERVICE_UNAVAILABLE,
    }
}
