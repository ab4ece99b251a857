//! The load on the source: pushes, signatures, transactions, deletions and a block.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use rand::rngs::StdRng;
use serde_json::{Value, json};

use super::judges::{BLOCKED, OutsideJudges, SIGNED};
use super::position::TIMEOUT;
use crate::client::{Client, Method, Pushed, Way};
use crate::cluster::Cluster;
use crate::fixture::flotilla;
use crate::image::{Image, OCI_INDEX, OCI_MANIFEST, descriptor, sha256};
use crate::wait::with_retries;
use crate::workload::random;

const APP: &str = "prod/app";
const WEB: &str = "prod/web";

/// The rest after each change.
const PACE: Duration = Duration::from_millis(200);

/// In one of so many rounds, an image is blocked.
const BLOCK_EVERY: u64 = 4;

/// Repeats each change until it is acknowledged.
pub(super) struct ReleaseStream<'a> {
    client: Client,
    judges: &'a OutsideJudges,
    seed: u64,
    content_bytes: Cell<u64>,
    is_over: Cell<bool>,
}

impl<'a> ReleaseStream<'a> {
    pub(super) fn new(source: &Cluster, judges: &'a OutsideJudges, seed: u64) -> Self {
        Self { client: source.client(), judges, seed, content_bytes: Cell::new(0), is_over: Cell::new(false) }
    }

    /// The size of all images so far, without indexes and signatures.
    pub(super) fn content_bytes(&self) -> u64 {
        self.content_bytes.get()
    }

    /// Runs the rounds from 1 on, until [`ReleaseStream::stop`].
    pub(super) async fn run(&self) -> Result<()> {
        let rounds = async {
            for number in (1..).take_while(|_| !self.is_over.get()) {
                self.round(number).await?;
            }
            Ok(())
        };
        tokio::try_join!(rounds, self.move_tags()).map(drop)
    }

    pub(super) fn stop(&self) {
        self.is_over.set(true);
    }

    /// One change of each kind.
    pub(super) async fn round(&self, number: u64) -> Result<()> {
        let random = &mut random(self.seed, 1, number);
        let candidate = format!("candidate-{number}");
        let web = self.push(WEB, &candidate, &Image::mixed(random)).await?;
        let mistake = self.push(APP, &format!("mistake-{number}"), &Image::mixed(random)).await?;
        let app = self.signed_index(random).await?;
        self.transact(json!([
            {"repository": APP, "tag": format!("{SIGNED}{number}"), "digest": app},
            {"repository": APP, "tag": "live", "digest": app},
            {"repository": WEB, "tag": "live", "digest": web.digest},
        ]))
        .await?;
        if number % BLOCK_EVERY == 1 {
            self.block(&self.push(WEB, &format!("{BLOCKED}{number}"), &Image::mixed(random)).await?).await?;
        }
        self.delete(WEB, &candidate).await?;
        self.delete(APP, &mistake.digest).await
    }

    /// Pushes an image with one layer of this size.
    pub(super) async fn push_large(&self, number: u64, size_bytes: u64) -> Result<Pushed> {
        let image = Image::random(&mut random(self.seed, 2, number), &[usize::try_from(size_bytes)?]);
        self.push("prod/model", &format!("v{number}"), &image).await
    }

    /// Keeps the source changing while a round waits for cosign.
    async fn move_tags(&self) -> Result<()> {
        let mut random = random(self.seed, 5, 0);
        while !self.is_over.get() {
            let next = self.push(WEB, "next", &Image::random(&mut random, &[])).await?;
            let changes = ["east", "west"].map(|tag| json!({"repository": WEB, "tag": tag, "digest": next.digest}));
            self.transact(json!(changes)).await?;
        }
        Ok(())
    }

    async fn signed_index(&self, random: &mut StdRng) -> Result<String> {
        let mut platforms = Vec::new();
        for architecture in ["amd64", "arm64"] {
            let image = Image::mixed(random);
            self.push(APP, &image.digest, &image).await?;
            let mut entry = descriptor(OCI_MANIFEST, &image.manifest);
            entry["platform"] = json!({"os": "linux", "architecture": architecture});
            platforms.push(entry);
        }
        let index =
            Bytes::from(json!({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": platforms}).to_string());
        let digest = sha256(&index);
        let put =
            async || Ok(self.client.put_manifest(APP, &digest, OCI_INDEX, index.clone()).await?.expect(&[201])?);
        change("an index is pushed", put).await?;
        change("cosign signs", async || self.judges.sign(self.client.next_url(), APP, &digest).await).await?;
        Ok(digest)
    }

    async fn push(&self, repository: &str, reference: &str, image: &Image) -> Result<Pushed> {
        self.content_bytes.set(self.content_bytes() + image.blob_bytes() + image.manifest.len() as u64);
        change("a push", async || Ok(self.client.push(repository, reference, image, Way::Post).await?)).await
    }

    async fn transact(&self, changes: Value) -> Result<()> {
        let body = Bytes::from(json!({"changes": changes}).to_string());
        let headers = [("content-type", "application/json")];
        change("a transaction", async || {
            self.client.send(Method::POST, "/api/v1/transactions", &headers, body.clone()).await?.expect(&[200])?;
            Ok(())
        })
        .await
    }

    async fn block(&self, pushed: &Pushed) -> Result<()> {
        let image = format!("{}@{}", pushed.repository, pushed.digest);
        change("a block", async || {
            let url = self.client.next_url();
            let (is_done, output) =
                flotilla(&["block", &image, "--reason", &pushed.tag, "--yes", "--url", url]).await?;
            ensure!(is_done, "{output}");
            Ok(())
        })
        .await
    }

    async fn delete(&self, repository: &str, reference: &str) -> Result<()> {
        let path = format!("/v2/{repository}/manifests/{reference}");
        // An attempt that got no answer may have deleted it.
        change("a deletion", async || Ok(self.client.delete(&path).await?.expect(&[202, 404])?)).await.map(drop)
    }
}

async fn change<T>(what: &str, attempt: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    let result = with_retries(TIMEOUT, what, attempt).await?;
    tokio::time::sleep(PACE).await;
    Ok(result)
}
