//! Pushes of small images and of large layers.

use std::sync::Arc;

use anyhow::{Context, Result};
use async_trait::async_trait;
use registry_client::Way;

use super::{Case, Plan, Unit, fixture};
use crate::{
    measure::{Tally, drive},
    registry::Registry,
};

const REPOSITORIES: u64 = 16;
const VERIFIED_IMAGES: usize = 16;

struct Small {
    plan: Arc<Plan>,
    clients: usize,
}

/// Pushes of small images by 1, 8 and 32 clients.
pub(crate) fn small(plan: &Arc<Plan>) -> Vec<Box<dyn Case>> {
    let case = |clients| Box::new(Small { plan: plan.clone(), clients }) as Box<dyn Case>;
    plan.concurrencies(&[1, 8, 32]).into_iter().map(case).collect()
}

impl Small {
    fn repository(&self, index: u64) -> String {
        self.plan.repository(&format!("push-small-{}", index % REPOSITORIES))
    }
}

#[async_trait]
impl Case for Small {
    fn name(&self) -> String {
        format!("push-small/c{}", self.clients)
    }

    fn unit(&self) -> Unit {
        Unit::Operation
    }

    fn repositories(&self) -> Vec<String> {
        (0..REPOSITORIES).map(|index| self.repository(index)).collect()
    }

    async fn round(&self, registry: &Arc<Registry>, round: u32) -> Result<Tally> {
        let load = self.plan.load(self.clients, if self.clients == 1 { 150 } else { 800 });
        let mut generator = self.plan.generator(&format!("{} {} {round}", self.name(), registry.label));
        let images: Arc<[_]> = (0..load.count).map(|_| generator.small_image()).collect();
        let repositories: Arc<[String]> = self.repositories().into();
        let tag = move |index: u64, clients: usize| format!("c{clients}-r{round}-{index}");
        let way = self.plan.args.upload.way();
        let clients = self.clients;
        let work = images.clone();
        let names = repositories.clone();
        let target = registry.clone();
        let tally = drive(registry, load, move |_, index| {
            let work = work.clone();
            let names = names.clone();
            let session = target.session();
            async move {
                let image = &work[index as usize];
                session.push_image(&names[(index % REPOSITORIES) as usize], &tag(index, clients), image, way).await?;
                Ok(image.blob_bytes())
            }
        })
        .await?;
        if tally.errors == 0 {
            let pushed = tally.operations.min(load.count) as usize;
            for index in (0..pushed).step_by(pushed.div_ceil(VERIFIED_IMAGES)) {
                let session = registry.session();
                let image = &images[index];
                let repository = &repositories[index % repositories.len()];
                session
                    .get_manifest(repository, &tag(index as u64, clients), &image.digest)
                    .await
                    .context("reading back an acknowledged push")?;
                for blob in &image.blobs {
                    session.pull_blob(repository, blob, true).await.context("reading back an acknowledged push")?;
                }
            }
        }
        Ok(tally)
    }
}

struct Large {
    plan: Arc<Plan>,
    chunked: bool,
}

/// Pushes of one large layer, in one PUT and in chunks.
pub(crate) fn large(plan: &Arc<Plan>) -> Vec<Box<dyn Case>> {
    [false, true].map(|chunked| Box::new(Large { plan: plan.clone(), chunked }) as Box<dyn Case>).into()
}

#[async_trait]
impl Case for Large {
    fn name(&self) -> String {
        format!("push-large/{}", if self.chunked { "chunked" } else { "monolithic" })
    }

    fn unit(&self) -> Unit {
        Unit::Byte
    }

    fn repositories(&self) -> Vec<String> {
        vec![self.plan.repository("push-large")]
    }

    async fn round(&self, registry: &Arc<Registry>, round: u32) -> Result<Tally> {
        let load = self.plan.load(1, 1);
        let mut generator = self.plan.generator(&format!("{} {} {round}", self.name(), registry.label));
        let blobs: Arc<[_]> = (0..load.count).map(|_| generator.large_blob(self.plan.args.large_mib << 20)).collect();
        let repository: Arc<str> = self.plan.repository("push-large").into();
        let way = if self.chunked { Way::Chunks(usize::try_from(self.plan.args.chunk_mib << 20)?) } else { Way::Put };
        let work = blobs.clone();
        let name = repository.clone();
        let target = registry.clone();
        let tally = drive(registry, load, move |_, index| {
            let work = work.clone();
            let name = name.clone();
            let session = target.session();
            async move {
                let blob = &work[index as usize];
                session.push_blob(&name, blob, way).await?;
                Ok(blob.size)
            }
        })
        .await?;
        if tally.errors == 0 {
            fixture::verify_blob(registry, &repository, &blobs[0])
                .await
                .context("reading back an acknowledged push")?;
        }
        Ok(tally)
    }
}
