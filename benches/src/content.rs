//! Content to push: made before the clock starts, unique per run, the same for both registries.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use rand::{RngCore, SeedableRng, rngs::SmallRng};
use serde_json::json;
use sha2::{Digest, Sha256};

/// Media type of the manifests pushed.
pub(crate) const MANIFEST_TYPE: &str = "application/vnd.oci.image.manifest.v1+json";
const CONFIG_TYPE: &str = "application/vnd.oci.image.config.v1+json";
const LAYER_TYPE: &str = "application/vnd.oci.image.layer.v1.tar";
const SMALL_LAYER_BYTES: usize = 4096;
const SMALL_LAYERS: usize = 3;
const POOL_BYTES: usize = 64 << 20;
const SLICE_BYTES: usize = 256 << 10;

/// Digest of `bytes` in the form `sha256:<hex>`.
pub(crate) fn digest(bytes: &[u8]) -> String {
    format_digest(&Sha256::digest(bytes))
}

/// A finished SHA-256 in the form `sha256:<hex>`.
pub(crate) fn format_digest(sum: &[u8]) -> String {
    format!("sha256:{}", hex::encode(sum))
}

/// Immutable bytes under their digest, in one or many pieces that are never copied.
#[derive(Debug, Clone)]
pub(crate) struct Blob {
    /// `sha256:<hex>`.
    pub(crate) digest: String,
    /// Length in bytes.
    pub(crate) size: u64,
    pieces: Arc<[Bytes]>,
}

impl Blob {
    /// A blob of one piece.
    pub(crate) fn new(bytes: impl Into<Bytes>) -> Self {
        let bytes = bytes.into();
        Self { digest: digest(&bytes), size: bytes.len() as u64, pieces: Arc::from([bytes]) }
    }

    fn of_pieces(pieces: Vec<Bytes>) -> Self {
        let mut hasher = Sha256::new();
        pieces.iter().for_each(|piece| hasher.update(piece));
        let size = pieces.iter().map(|piece| piece.len() as u64).sum();
        Self { digest: format_digest(&hasher.finalize()), size, pieces: pieces.into() }
    }

    /// The whole blob as a request body with a known length.
    pub(crate) fn body(&self) -> BlobBody {
        BlobBody { pieces: self.pieces.clone(), next: 0, skip: 0, remaining: self.size }
    }

    /// The bytes `start..start + length` as a request body.
    pub(crate) fn part(&self, start: u64, length: u64) -> BlobBody {
        let (mut next, mut skip) = (0, start);
        while next < self.pieces.len() && skip >= self.pieces[next].len() as u64 {
            skip -= self.pieces[next].len() as u64;
            next += 1;
        }
        BlobBody { pieces: self.pieces.clone(), next, skip: skip as usize, remaining: length }
    }
}

/// Streams pieces of a [`Blob`] without copying them.
#[derive(Debug)]
pub(crate) struct BlobBody {
    pieces: Arc<[Bytes]>,
    next: usize,
    skip: usize,
    remaining: u64,
}

impl Body for BlobBody {
    type Data = Bytes;
    type Error = std::convert::Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        if self.remaining == 0 {
            return Poll::Ready(None);
        }
        let Some(piece) = self.pieces.get(self.next) else { return Poll::Ready(None) };
        let mut piece = piece.slice(self.skip..);
        piece.truncate(usize::try_from(self.remaining).unwrap_or(usize::MAX));
        self.next += 1;
        self.skip = 0;
        self.remaining -= piece.len() as u64;
        Poll::Ready(Some(Ok(Frame::data(piece))))
    }

    fn is_end_stream(&self) -> bool {
        self.remaining == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.remaining)
    }
}

/// A manifest ready to be sent.
#[derive(Debug, Clone)]
pub(crate) struct Manifest {
    /// `sha256:<hex>` of `body`.
    pub(crate) digest: String,
    /// The JSON to send.
    pub(crate) body: Bytes,
}

/// An image: config, layers and the manifest that names them.
#[derive(Debug, Clone)]
pub(crate) struct Image {
    /// Config first, then the layers.
    pub(crate) blobs: Vec<Blob>,
    /// The manifest over `blobs`.
    pub(crate) manifest: Manifest,
}

impl Image {
    /// Bytes of config and layers.
    pub(crate) fn blob_bytes(&self) -> u64 {
        self.blobs.iter().map(|blob| blob.size).sum()
    }

    /// Another manifest over the same blobs, told apart by an annotation.
    pub(crate) fn manifest_variant(&self, note: &str) -> Manifest {
        manifest(&self.blobs, note)
    }
}

/// Makes content that no earlier run has pushed.
#[derive(Debug)]
pub(crate) struct Generator {
    random: SmallRng,
    pool: Option<Bytes>,
}

impl Generator {
    /// A generator whose content depends on `seed` alone.
    pub(crate) fn new(seed: u64) -> Self {
        Self { random: SmallRng::seed_from_u64(seed), pool: None }
    }

    fn random_bytes(&mut self, length: usize) -> Bytes {
        let mut bytes = vec![0; length];
        self.random.fill_bytes(&mut bytes);
        bytes.into()
    }

    /// A small image: a config and three layers of 4 KiB.
    pub(crate) fn small_image(&mut self) -> Image {
        let layers: Vec<Blob> = (0..SMALL_LAYERS).map(|_| Blob::new(self.random_bytes(SMALL_LAYER_BYTES))).collect();
        image(layers)
    }

    /// A blob of `size` bytes cut from a random pool; it needs no memory of its own.
    pub(crate) fn large_blob(&mut self, size: u64) -> Blob {
        let pool = match &self.pool {
            Some(pool) => pool.clone(),
            None => {
                let pool = self.random_bytes(POOL_BYTES);
                self.pool = Some(pool.clone());
                pool
            }
        };
        let mut pieces = vec![self.random_bytes(64.min(size as usize))];
        let mut left = size - pieces[0].len() as u64;
        let mut at = (self.random.next_u32() as usize % POOL_BYTES) & !(SLICE_BYTES - 1);
        while left > 0 {
            let length = SLICE_BYTES.min(usize::try_from(left).unwrap_or(SLICE_BYTES));
            pieces.push(pool.slice(at..at + length));
            at = (at + SLICE_BYTES) % POOL_BYTES;
            left -= length as u64;
        }
        Blob::of_pieces(pieces)
    }
}

/// An image over these layers.
pub(crate) fn image(layers: Vec<Blob>) -> Image {
    let diff_ids: Vec<&str> = layers.iter().map(|layer| layer.digest.as_str()).collect();
    let config = json!({
        "architecture": "amd64", "os": "linux", "config": {},
        "rootfs": { "type": "layers", "diff_ids": diff_ids },
    });
    let mut blobs = vec![Blob::new(config.to_string())];
    blobs.extend(layers);
    let manifest = manifest(&blobs, "");
    Image { blobs, manifest }
}

fn manifest(blobs: &[Blob], note: &str) -> Manifest {
    let descriptor =
        |media_type: &str, blob: &Blob| json!({ "mediaType": media_type, "digest": blob.digest, "size": blob.size });
    let layers: Vec<_> = blobs[1..].iter().map(|layer| descriptor(LAYER_TYPE, layer)).collect();
    let mut value = json!({
        "schemaVersion": 2,
        "mediaType": MANIFEST_TYPE,
        "config": descriptor(CONFIG_TYPE, &blobs[0]),
        "layers": layers,
    });
    if !note.is_empty() {
        value["annotations"] = json!({ "registry-bench.note": note });
    }
    let body = Bytes::from(value.to_string());
    Manifest { digest: digest(&body), body }
}

/// A digest that no registry holds.
pub(crate) fn absent_digest(seed: u64, index: u64) -> String {
    digest(format!("absent {seed} {index}").as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn collect(mut body: BlobBody) -> Vec<u8> {
        let mut bytes = Vec::new();
        let mut context = Context::from_waker(std::task::Waker::noop());
        while let Poll::Ready(Some(Ok(frame))) = Pin::new(&mut body).poll_frame(&mut context) {
            bytes.extend_from_slice(&frame.into_data().expect("data frame"));
        }
        bytes
    }

    #[test]
    fn parts_of_a_large_blob_add_up_to_its_digest() {
        let blob = Generator::new(7).large_blob((3 << 20) + 17);
        let whole = collect(blob.body());
        assert_eq!(whole.len() as u64, blob.size);
        assert_eq!(digest(&whole), blob.digest);
        let (first, rest) = (collect(blob.part(0, 1_000_003)), collect(blob.part(1_000_003, blob.size - 1_000_003)));
        assert_eq!([first, rest].concat(), whole);
    }

    #[test]
    fn content_depends_on_the_seed_alone() {
        let make = |seed| Generator::new(seed).small_image().manifest.digest;
        assert_eq!(make(1), make(1));
        assert_ne!(make(1), make(2));
    }
}
