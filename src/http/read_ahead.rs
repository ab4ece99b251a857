//! Reads more from a connection than was asked for. rustls asks for 4 KiB at a time, which is 256 system calls for each
//! MiB of an upload.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::io::poll_read_buf;

/// The most bytes that are read at once.
const AHEAD_BYTES: usize = 64 * 1024;

/// A buffered reader. Unlike `BufReader`, it only has a buffer while bytes are waiting, so idle connections cost no
/// memory.
pub(super) struct ReadAhead<T> {
    stream: T,
    ahead: BytesMut,
    /// Whether the last read got all that it asked for, so that there is probably more.
    has_more: bool,
}

impl<T> ReadAhead<T> {
    pub(super) fn new(stream: T) -> Self {
        Self { stream, ahead: BytesMut::new(), has_more: false }
    }

    pub(super) fn get_ref(&self) -> &T {
        &self.stream
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for ReadAhead<T> {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, target: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { stream, ahead, has_more } = self.get_mut();
        if !*has_more {
            ready!(Pin::new(stream).poll_read(context, target))?;
            *has_more = target.remaining() == 0;
            return Poll::Ready(Ok(()));
        }
        if ahead.is_empty() {
            ahead.reserve(AHEAD_BYTES);
            if poll_read_buf(Pin::new(stream), context, ahead)?.is_pending() {
                *ahead = BytesMut::new();
                *has_more = false;
                return Poll::Pending;
            }
        }
        let length = ahead.len().min(target.remaining());
        target.put_slice(&ahead[..length]);
        ahead.advance(length);
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for ReadAhead<T> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test]
    async fn all_bytes_come_in_order_and_an_idle_connection_has_no_buffer() -> io::Result<()> {
        let (mut client, server) = tokio::io::duplex(1 << 20);
        let mut server = ReadAhead::new(server);
        for length in [1, 4096, 4097, 3 * AHEAD_BYTES + 5] {
            let sent: Vec<u8> = (0..length).map(|number| (number % 251) as u8).collect();
            client.write_all(&sent).await?;
            let mut received = Vec::new();
            let mut part = [0; 4096];
            while received.len() < length {
                let count = server.read(&mut part).await?;
                received.extend_from_slice(&part[..count]);
            }
            assert!(received == sent, "{length} bytes");
            assert!(server.read(&mut part).now_or_never().is_none());
            assert_eq!(server.ahead.capacity(), 0);
        }
        Ok(())
    }
}
