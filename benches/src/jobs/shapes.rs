//! The images that the jobs copy.

use std::collections::{BTreeSet, HashMap, HashSet};

use anyhow::{Result, ensure};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use registry_client::image::{Image, OCI_INDEX, OCI_MANIFEST, descriptor, random_bytes, sha256};
use registry_client::{Client, Way};
use serde_json::{Value, json};

/// The path that all repositories are below.
pub(super) const FOLDER: &str = "shop";

/// How many requests prepare a job at a time.
pub(super) const REQUESTS: usize = 32;

const KIB: usize = 1 << 10;

/// How many builds a repository has, and how many bases all repositories share.
const BUILDS: usize = 20;
const BASES: usize = 3;

/// The contents of a registry.
#[derive(Default)]
pub(super) struct Shape {
    /// By repository and digest.
    blobs: HashMap<(String, String), Bytes>,
    images: Vec<NamedManifest>,
    indexes: Vec<NamedManifest>,
}

struct NamedManifest {
    repository: String,
    /// A tag or the digest.
    reference: String,
    bytes: Bytes,
}

/// The builds of several programs. Each has three layers of a base, its program's dependencies, and a layer of its own.
pub(super) fn builds(count: usize) -> Shape {
    let bases: [_; BASES] = std::array::from_fn(|_| [4096 * KIB, 700 * KIB, 2 * KIB].map(layer));
    let mut shape = Shape::default();
    for program in 0..count.div_ceil(BUILDS) {
        let mut shared = bases[program % BASES].to_vec();
        shared.push(layer(300 * KIB));
        for build in 0..BUILDS.min(count - program * BUILDS) {
            let image = image([shared.as_slice(), &[layer(40 * KIB)]].concat(), "amd64");
            shape.add(&format!("program-{program}"), &format!("1.{build}.0"), image);
        }
    }
    shape
}

/// One image whose layers have very different sizes.
pub(super) fn layers(count: usize) -> Shape {
    let sizes = [KIB, 30 * KIB, 5 * KIB, 250 * KIB, 2048 * KIB].into_iter().cycle().take(count);
    let mut shape = Shape::default();
    shape.add("deep", "1.0.0", image(sizes.map(layer).collect(), "amd64"));
    shape
}

/// One index, whose platforms share one of their four layers.
pub(super) fn platforms(count: usize) -> Shape {
    const ARCHITECTURES: [&str; 4] = ["amd64", "arm64", "ppc64le", "s390x"];
    let shared = layer(100 * KIB);
    let mut shape = Shape::default();
    let mut entries = Vec::new();
    for (number, architecture) in ARCHITECTURES.into_iter().cycle().take(count).enumerate() {
        let image = image(vec![layer(1200 * KIB), layer(60 * KIB), layer(3 * KIB), shared.clone()], architecture);
        let mut entry = descriptor(OCI_MANIFEST, &image.manifest);
        entry["platform"] = json!({"os": "linux", "architecture": architecture, "os.version": number.to_string()});
        entries.push(entry);
        shape.add("wide", &image.digest.clone(), image);
    }
    let bytes = json!({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": entries}).to_string().into();
    shape.indexes.push(NamedManifest { repository: format!("{FOLDER}/wide"), reference: "1.0.0".into(), bytes });
    shape
}

/// A layer that other tools take for compressed, so that they copy it as it is.
pub(super) fn layer(bytes: usize) -> Bytes {
    const GZIP: &[u8] = b"\x1f\x8b\x08";
    [GZIP, &random_bytes(&mut rand::rng(), bytes - GZIP.len())[..]].concat().into()
}

/// An image with a config of its own.
pub(super) fn image(layers: Vec<Bytes>, architecture: &str) -> Image {
    let unpacked: Vec<Value> = layers.iter().map(|_| sha256(&rand::random::<[u8; 16]>()).into()).collect();
    let config = json!({
        "architecture": architecture,
        "os": "linux",
        "created": "2025-03-01T12:00:00Z",
        "rootfs": {"type": "layers", "diff_ids": unpacked},
    });
    Image::of(config.to_string().into(), layers)
}

impl Shape {
    /// Adds an image to a repository below [`FOLDER`].
    pub(super) fn add(&mut self, name: &str, reference: &str, image: Image) {
        let repository = format!("{FOLDER}/{name}");
        for blob in image.blobs {
            self.blobs.insert((repository.clone(), sha256(&blob)), blob);
        }
        self.images.push(NamedManifest { repository, reference: reference.to_owned(), bytes: image.manifest });
    }

    pub(super) fn repositories(&self) -> BTreeSet<&str> {
        self.images.iter().map(|image| image.repository.as_str()).collect()
    }

    /// The size of all manifests and of the different blobs.
    pub(super) fn distinct_bytes(&self) -> usize {
        let blobs: HashSet<_> = self.blobs.iter().map(|((_, digest), blob)| (digest, blob.len())).collect();
        let manifests = self.images.iter().chain(&self.indexes).map(|manifest| manifest.bytes.len());
        blobs.into_iter().map(|(_, bytes)| bytes).chain(manifests).sum()
    }

    pub(super) async fn push(&self, client: &Client) -> Result<()> {
        let blobs = stream::iter(&self.blobs);
        let uploads = blobs.map(|((repository, _), blob)| client.push_blob(repository, blob, Way::Post));
        uploads.buffer_unordered(REQUESTS).map_ok(drop).try_collect::<()>().await?;
        for (manifests, media_type) in [(&self.images, OCI_MANIFEST), (&self.indexes, OCI_INDEX)] {
            let puts = stream::iter(manifests).map(async |NamedManifest { repository, reference, bytes }| {
                client.put_manifest(repository, reference, media_type, bytes.clone()).await?.expect(&[201]).map(drop)
            });
            puts.buffer_unordered(REQUESTS).try_collect::<()>().await?;
        }
        Ok(())
    }

    /// Checks that a registry has all manifests. It only accepts those whose blobs it has.
    pub(super) async fn check(&self, client: &Client) -> Result<()> {
        for NamedManifest { repository, reference, bytes } in self.images.iter().chain(&self.indexes) {
            let found = client.manifest(repository, reference).await?.expect(&[200])?;
            ensure!(found.body == *bytes, "{repository}:{reference} was changed");
        }
        Ok(())
    }
}
