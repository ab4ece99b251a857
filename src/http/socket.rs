//! One connection of the client port. actix-web reads and writes it, and requests can reach it, too.

use std::cell::RefCell;
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::server::TlsStream;

use super::handshake::ClientHandshakes;
use super::read_ahead::ReadAhead;
use crate::access::fairness::connections::ConnectionSlot;
use crate::process::platform;

/// How long a TLS handshake may take. In a rollout, hundreds of handshakes wait for the same processor.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// A connection of a client. Clones are the same connection.
#[derive(Clone)]
pub(crate) struct Socket(Rc<Shared>);

struct Shared {
    transport: RefCell<Transport>,
    seat: ConnectionSlot,
}

enum Transport {
    Plain(TcpStream),
    Tls(Box<TlsStream<ReadAhead<TcpStream>>>),
}

impl Socket {
    /// Completes the handshake, if the port uses TLS.
    pub(crate) async fn accept(
        stream: TcpStream,
        seat: ConnectionSlot,
        tls: Option<ClientHandshakes>,
    ) -> io::Result<Self> {
        let transport = match tls {
            None => Transport::Plain(stream),
            Some(tls) => {
                let handshake = tls.accept(ReadAhead::new(stream));
                Transport::Tls(Box::new(tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await??))
            }
        };
        Ok(Self(Rc::new(Shared { transport: RefCell::new(transport), seat })))
    }

    /// The place of this connection in the pool that all clients share.
    pub(crate) fn seat(&self) -> &ConnectionSlot {
        &self.0.seat
    }

    /// Whether the connection is encrypted.
    pub(crate) fn is_tls(&self) -> bool {
        matches!(*self.0.transport.borrow(), Transport::Tls(_))
    }

    /// Limits how many bytes the kernel accepts beyond those that it can send at once.
    pub(super) fn limit_unsent(&self, bytes: u32) -> io::Result<()> {
        match &*self.0.transport.borrow() {
            Transport::Plain(stream) => platform::limit_unsent(&SockRef::from(stream), bytes),
            Transport::Tls(stream) => {
                let (read_ahead, _) = stream.get_ref();
                platform::limit_unsent(&SockRef::from(read_ahead.get_ref()), bytes)
            }
        }
    }

    fn with_writer<T>(&self, write: impl FnOnce(Pin<&mut (dyn AsyncWrite + Unpin)>) -> T) -> T {
        match &mut *self.0.transport.borrow_mut() {
            Transport::Plain(stream) => write(Pin::new(stream)),
            Transport::Tls(stream) => write(Pin::new(&mut **stream)),
        }
    }
}

impl AsyncRead for Socket {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, target: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match &mut *self.0.transport.borrow_mut() {
            Transport::Plain(stream) => Pin::new(stream).poll_read(context, target),
            Transport::Tls(stream) => Pin::new(&mut **stream).poll_read(context, target),
        }
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.with_writer(|writer| writer.poll_write(context, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.with_writer(|writer| writer.poll_write_vectored(context, slices))
    }

    /// Without vectored writes, actix-web would copy each piece of a blob into a buffer of its own (ADR 0020).
    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.with_writer(|writer| writer.poll_flush(context))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.with_writer(|writer| writer.poll_shutdown(context))
    }
}
