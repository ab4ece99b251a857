//! Hashes a whole blob while it is sent. The last piece is only sent if the bytes match the digest. So a client never
//! gets a complete blob with a wrong byte, from this disk or from another node: its connection breaks before the end,
//! or nothing was sent yet.

use std::io;

use bytes::Bytes;
use flotilla_storage::{Digest, Hasher};
use futures::{Stream, StreamExt, stream};

use super::BlobStream;

/// Streams `blob`. The last piece is sent only if all bytes match the digest. Otherwise, `on_damage` is called.
pub(crate) fn verified(
    blob: BlobStream,
    digest: Digest,
    on_damage: impl FnOnce() + Send + 'static,
) -> impl Stream<Item = io::Result<Bytes>> + Send + 'static {
    let hashing = HashingStream { blob, hasher: Hasher::new(digest.algorithm()), held_back: None };
    stream::unfold(Some((hashing, on_damage)), move |state| async move {
        let (mut hashing, on_damage) = state?;
        match hashing.next().await {
            HashingStep::Piece(piece) => Some((Ok(piece), Some((hashing, on_damage)))),
            HashingStep::Broken(error) => Some((Err(error), None)),
            HashingStep::End { last, actual } if actual == digest => last.map(|last| (Ok(last), None)),
            HashingStep::End { actual, .. } => {
                tracing::error!(%digest, %actual, "a blob does not match its digest; not sending the rest of it");
                on_damage();
                Some((Err(io::Error::new(io::ErrorKind::InvalidData, "the blob is damaged")), None))
            }
        }
    })
}

/// Hashes the pieces of a blob, and returns each only once the next has arrived.
struct HashingStream {
    blob: BlobStream,
    hasher: Hasher,
    /// The latest piece, which may turn out to be the last.
    held_back: Option<Bytes>,
}

enum HashingStep {
    /// A piece that is not the last.
    Piece(Bytes),
    /// The source of the blob failed.
    Broken(io::Error),
    /// The blob has ended. `actual` is the digest of all its bytes.
    End { last: Option<Bytes>, actual: Digest },
}

impl HashingStream {
    async fn next(&mut self) -> HashingStep {
        loop {
            match self.blob.next().await {
                Some(Ok(piece)) => {
                    self.hasher.update(&piece);
                    if let Some(before) = self.held_back.replace(piece) {
                        return HashingStep::Piece(before);
                    }
                }
                Some(Err(error)) => return HashingStep::Broken(error),
                None => return HashingStep::End { last: self.held_back.take(), actual: self.hasher.clone().finish() },
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};

    use flotilla_storage::Algorithm;

    use super::*;

    async fn read(pieces: &[&'static str], content: &str) -> (String, bool, bool) {
        let pieces: Vec<_> = pieces.iter().map(|piece| Ok(Bytes::from(*piece))).collect();
        let told = Arc::new(AtomicBool::new(false));
        let damaged = {
            let told = told.clone();
            move || told.store(true, Ordering::Relaxed)
        };
        let digest = Digest::of(Algorithm::Sha256, content.as_bytes());
        let items: Vec<_> = verified(Box::pin(stream::iter(pieces)), digest, damaged).collect().await;
        let came: String = items.iter().flatten().map(|piece| String::from_utf8_lossy(piece)).collect();
        (came, items.iter().any(Result::is_err), told.load(Ordering::Relaxed))
    }

    #[tokio::test]
    async fn the_last_piece_comes_only_if_all_are_right() {
        assert_eq!(read(&["ab", "c", "d"], "abcd").await, ("abcd".into(), false, false));
        assert_eq!(read(&[], "").await, (String::new(), false, false));
        assert_eq!(read(&["ab", "x", "d"], "abcd").await, ("abx".into(), true, true));
        assert_eq!(read(&["abce"], "abcd").await, (String::new(), true, true));
    }
}
