//! Content to push: made before the clock starts, unique per run, the same for both registries.

use std::{convert::Infallible, ops::Range, sync::Arc};

use bytes::Bytes;
use rand::{Rng, SeedableRng, rngs::SmallRng};
use registry_client::image::{Image, Payload, finish, random_bytes, sha256};
use reqwest::Body;
use sha2::{Digest, Sha256};

const SMALL_LAYER_BYTES: usize = 4096;
const SMALL_LAYERS: usize = 3;
const POOL_BYTES: usize = 64 << 20;
const SLICE_BYTES: usize = 256 << 10;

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
    fn of_pieces(pieces: Vec<Bytes>) -> Self {
        let mut hasher = Sha256::new();
        pieces.iter().for_each(|piece| hasher.update(piece));
        let size = pieces.iter().map(|piece| piece.len() as u64).sum();
        Self { digest: finish(hasher), size, pieces: pieces.into() }
    }

    /// The pieces of a part.
    fn slices(&self, part: Range<u64>) -> Vec<Bytes> {
        let mut end = 0;
        let slices = self.pieces.iter().map(|piece| {
            let start = end;
            end += piece.len() as u64;
            let within = |offset: u64| (offset.clamp(start, end) - start) as usize;
            piece.slice(within(part.start)..within(part.end))
        });
        slices.filter(|slice| !slice.is_empty()).collect()
    }
}

impl From<Bytes> for Blob {
    fn from(bytes: Bytes) -> Self {
        Self::of_pieces(vec![bytes])
    }
}

impl Payload for Blob {
    fn digest(&self) -> String {
        self.digest.clone()
    }

    fn size(&self) -> u64 {
        self.size
    }

    fn body(&self, part: Range<u64>) -> Body {
        let mut slices = self.slices(part);
        match slices.len() {
            0 | 1 => slices.pop().unwrap_or_default().into(),
            _ => Body::wrap_stream(futures::stream::iter(slices.into_iter().map(Ok::<_, Infallible>))),
        }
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

    /// A small image: a config and three layers of 4 KiB.
    pub(crate) fn small_image(&mut self) -> Image<Blob> {
        let layers: Vec<Blob> =
            (0..SMALL_LAYERS).map(|_| Blob::from(random_bytes(&mut self.random, SMALL_LAYER_BYTES))).collect();
        Image::of_layers(layers)
    }

    /// A blob of `size` bytes cut from a random pool; it needs no memory of its own.
    pub(crate) fn large_blob(&mut self, size: u64) -> Blob {
        let pool = match &self.pool {
            Some(pool) => pool.clone(),
            None => {
                let pool = random_bytes(&mut self.random, POOL_BYTES);
                self.pool = Some(pool.clone());
                pool
            }
        };
        let mut pieces = vec![random_bytes(&mut self.random, 64.min(size as usize))];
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

/// A digest that no registry holds.
pub(crate) fn absent_digest(seed: u64, index: u64) -> String {
    sha256(format!("absent {seed} {index}").as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_of_a_large_blob_add_up_to_its_digest() {
        let blob = Generator::new(7).large_blob((3 << 20) + 17);
        let whole = blob.slices(0..blob.size).concat();
        assert_eq!(whole.len() as u64, blob.size);
        assert_eq!(sha256(&whole), blob.digest);
        let first = blob.slices(0..1_000_003).concat();
        let rest = blob.slices(1_000_003..blob.size).concat();
        assert_eq!([first, rest].concat(), whole);
    }

    #[test]
    fn content_depends_on_the_seed_alone() {
        let make = |seed| Generator::new(seed).small_image().digest;
        assert_eq!(make(1), make(1));
        assert_ne!(make(1), make(2));
    }
}
