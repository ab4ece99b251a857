//! Closes a connection that actix-web owns, which has no way to do that from outside of a request.
#![allow(unsafe_code)]

use std::net::{Shutdown, SocketAddr, TcpStream};
use std::os::fd::{FromRawFd as _, RawFd};

/// Refers to a connection without keeping it open. A duplicate of each would halve the number of connections that fit into
/// the limit of open files.
#[derive(Debug, Clone, Copy)]
pub(super) struct WeakSocket {
    pub(super) descriptor: RawFd,
    pub(super) peer: SocketAddr,
}

impl WeakSocket {
    /// Ends the connection if it is still open. Its owner then reads the end of the stream, and closes it.
    pub(super) fn shut_down(self) {
        if let Some(socket) = self.upgrade() {
            let _ = socket.shutdown(Shutdown::Both);
        }
    }

    /// Whether bytes have arrived that the owner has not read yet. The socket must be non-blocking.
    pub(super) fn has_unread_bytes(self) -> bool {
        self.upgrade().is_some_and(|socket| socket.peek(&mut [0]).is_ok_and(|bytes| bytes > 0))
    }

    fn upgrade(self) -> Option<TcpStream> {
        // SAFETY: this touches no memory, and fails if the descriptor has been closed.
        let duplicate = unsafe { libc::fcntl(self.descriptor, libc::F_DUPFD_CLOEXEC, 0) };
        if duplicate < 0 {
            return None;
        }
        // SAFETY: the duplicate is open, and nothing else owns it.
        let socket = unsafe { TcpStream::from_raw_fd(duplicate) };
        // The number may belong to another connection or a file by now.
        socket.peer_addr().is_ok_and(|peer| peer == self.peer).then_some(socket)
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::TcpListener;
    use std::os::fd::AsRawFd as _;

    use super::*;

    #[test]
    fn only_the_connection_to_the_same_peer_is_ended() -> std::io::Result<()> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let mut client = TcpStream::connect(listener.local_addr()?)?;
        let (mut accepted, peer) = listener.accept()?;
        WeakSocket { descriptor: accepted.as_raw_fd(), peer: listener.local_addr()? }.shut_down();
        accepted.write_all(b"open")?;
        WeakSocket { descriptor: accepted.as_raw_fd(), peer }.shut_down();
        let mut received = String::new();
        client.read_to_string(&mut received)?;
        assert_eq!(received, "open");
        Ok(())
    }
}
