//! Writes a large response straight to its connection. actix-web would first copy each piece into a buffer of its own
//! (ADR 0020).

use std::error::Error;
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::{Context, Poll, ready};

use actix_web::HttpResponse;
use actix_web::body::{BodySize, EitherBody, MessageBody};
use actix_web::http::header::CONTENT_LENGTH;
use bytes::{Buf as _, Bytes};
use tokio::io::AsyncWrite as _;

use super::decimal;
use super::record::ResponseBody;
use super::socket::Socket;

/// Smaller bodies share a system call with their headers, which saves more than the copy costs.
const DIRECT_MIN_BYTES: u64 = 256 * 1024;

/// How many bytes of all large responses together may wait in the kernel, whose memory counts towards the node's limit. It
/// would take up to 4 MiB for each connection. A small share costs more wake-ups, so there is no fixed one.
const UNSENT_MAX_BYTES: u32 = 64 * 1024 * 1024;

/// The smallest share of that.
const UNSENT_MIN_BYTES: u32 = 32 * 1024;

static RESPONSES: AtomicU32 = AtomicU32::new(0);

/// Lets the body of a response write itself to `socket`, if it is large and its length is known. Nothing may read the body
/// afterwards, and the request must not be `HEAD`.
pub(super) fn respond(
    socket: Option<&Socket>,
    response: HttpResponse<ResponseBody>,
) -> HttpResponse<EitherBody<ResponseBody, Direct>> {
    response.map_body(|head, body| match (socket, body.size()) {
        (Some(socket), BodySize::Sized(length)) if length >= DIRECT_MIN_BYTES => {
            // With these, actix-web neither frames the body nor counts its bytes.
            head.no_chunking(true);
            head.headers.insert(CONTENT_LENGTH, decimal(length));
            EitherBody::Right { body: Direct::new(socket.clone(), body, length) }
        }
        _ => EitherBody::Left { body },
    })
}

/// To actix-web, a body that takes a while and turns out to be empty.
pub(crate) struct Direct {
    socket: Socket,
    body: ResponseBody,
    /// What the connection has not accepted of the last piece.
    piece: Bytes,
    /// How much the body still owes, in bytes.
    remaining: u64,
    has_begun: bool,
    unsent_max: u32,
}

impl Direct {
    fn new(socket: Socket, body: ResponseBody, length: u64) -> Self {
        RESPONSES.fetch_add(1, Ordering::Relaxed);
        Self { socket, body, piece: Bytes::new(), remaining: length, has_begun: false, unsent_max: 0 }
    }

    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Box<dyn Error>>> {
        // actix-web still has the headers, and perhaps earlier responses.
        if !std::mem::replace(&mut self.has_begun, true) {
            self.socket.wait_for_flush(context.waker());
        }
        if self.socket.is_waiting_for_flush() {
            return Poll::Pending;
        }
        loop {
            while !self.piece.is_empty() {
                match ready!(Pin::new(&mut self.socket).poll_write(context, &self.piece))? {
                    0 => return Poll::Ready(Err(io::Error::from(io::ErrorKind::WriteZero).into())),
                    written => self.piece.advance(written),
                }
            }
            // Its buffer is free for others while this connection waits.
            self.piece = Bytes::new();
            ready!(Pin::new(&mut self.socket).poll_flush(context))?;
            // With another length than announced, the client would misread the next response.
            let Some(piece) = ready!(Pin::new(&mut self.body).poll_next(context)).transpose()? else {
                return Poll::Ready(if self.remaining == 0 { Ok(()) } else { Err("the body is too short".into()) });
            };
            self.remaining = self.remaining.checked_sub(piece.len() as u64).ok_or("the body is too long")?;
            self.piece = piece;
            self.follow_share();
        }
    }

    fn follow_share(&mut self) {
        let share = unsent_share(RESPONSES.load(Ordering::Relaxed));
        if std::mem::replace(&mut self.unsent_max, share) != share
            && let Err(error) = self.socket.limit_unsent(share)
        {
            tracing::debug!(%error, "cannot limit the unsent bytes of a connection");
        }
    }
}

/// A power of two, so that it seldom changes.
fn unsent_share(responses: u32) -> u32 {
    (UNSENT_MAX_BYTES / responses.next_power_of_two()).max(UNSENT_MIN_BYTES)
}

impl Drop for Direct {
    fn drop(&mut self) {
        RESPONSES.fetch_sub(1, Ordering::Relaxed);
    }
}

impl MessageBody for Direct {
    type Error = Box<dyn Error>;

    fn size(&self) -> BodySize {
        BodySize::Stream
    }

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Bytes, Self::Error>>> {
        self.get_mut().poll_send(context).map(|sent| sent.err().map(Err))
    }
}
