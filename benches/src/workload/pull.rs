//! Pulls of small images and of large layers.

use std::sync::Arc;

use anyhow::Result;
use async_trait::async_trait;
use registry_client::image::Image;

use super::{
    Case, Plan, Unit,
    fixture::{self, Fixture},
};
use crate::{
    measure::{Tally, drive},
    registry::Registry,
};

const SMALL_IMAGES: usize = 100;

struct Pull {
    plan: Arc<Plan>,
    name: &'static str,
    unit: Unit,
    clients: usize,
    default_count: u64,
    fixture: Arc<Fixture>,
}

/// Pulls of small images by 1, 8 and 32 clients.
pub(crate) fn small(plan: &Arc<Plan>) -> Vec<Box<dyn Case>> {
    let fixture = Fixture::small(plan, "pull-small", SMALL_IMAGES);
    let case = |clients| Pull {
        plan: plan.clone(),
        name: "pull-small",
        unit: Unit::Operation,
        clients,
        default_count: if clients == 1 { 500 } else { 2000 },
        fixture: fixture.clone(),
    };
    plan.concurrencies(&[1, 8, 32]).into_iter().map(|clients| Box::new(case(clients)) as Box<dyn Case>).collect()
}

/// Pulls of one large layer by 1 and 16 clients.
pub(crate) fn large(plan: &Arc<Plan>) -> Vec<Box<dyn Case>> {
    let blob = plan.generator("pull-large").large_blob(plan.args.large_mib << 20);
    let fixture = Fixture::of(plan.repository("pull-large"), vec![Image::of_layers(vec![blob])]);
    let case = |clients: usize| Pull {
        plan: plan.clone(),
        name: "pull-large",
        unit: Unit::Byte,
        clients,
        default_count: clients.max(4) as u64,
        fixture: fixture.clone(),
    };
    plan.concurrencies(&[1, 16]).into_iter().map(|clients| Box::new(case(clients)) as Box<dyn Case>).collect()
}

#[async_trait]
impl Case for Pull {
    fn name(&self) -> String {
        format!("{}/c{}", self.name, self.clients)
    }

    fn unit(&self) -> Unit {
        self.unit
    }

    fn repositories(&self) -> Vec<String> {
        vec![self.fixture.repository.clone()]
    }

    async fn prepare(&self, registry: &Arc<Registry>) -> Result<()> {
        self.fixture.prepare(&self.plan, registry).await.map(drop)
    }

    async fn round(&self, registry: &Arc<Registry>, _round: u32) -> Result<Tally> {
        self.fixture.verify(registry).await?;
        let fixture = self.fixture.clone();
        let target = registry.clone();
        let hash = self.plan.hash_inline();
        drive(registry, self.plan.load(self.clients, self.default_count), move |_, index| {
            let fixture = fixture.clone();
            let session = target.session();
            async move {
                let number = index % fixture.images.len() as u64;
                let image = &fixture.images[number as usize];
                let repository = &fixture.repository;
                session.get_manifest(repository, &fixture::tag(number), &image.digest).await?;
                let mut bytes = 0;
                for blob in &image.blobs {
                    bytes += session.pull_blob(repository, blob, hash).await?;
                }
                Ok(bytes)
            }
        })
        .await
    }
}
