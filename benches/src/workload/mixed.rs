//! Nine pulls of small images to one push.

use std::sync::Arc;

use anyhow::Result;
use async_trait::async_trait;

use super::{
    Case, Plan, Unit,
    fixture::{self, Fixture},
};
use crate::{
    measure::{Tally, drive},
    registry::Registry,
};

const PULLED_IMAGES: usize = 100;
const PUSH_EACH: u64 = 10;

struct Mixed {
    plan: Arc<Plan>,
    clients: usize,
    fixture: Arc<Fixture>,
}

/// The mix by 32 clients.
pub(crate) fn cases(plan: &Arc<Plan>) -> Vec<Box<dyn Case>> {
    let fixture = Fixture::small(plan, "mixed", PULLED_IMAGES);
    let case = |clients| Box::new(Mixed { plan: plan.clone(), clients, fixture: fixture.clone() }) as Box<dyn Case>;
    plan.concurrencies(&[32]).into_iter().map(case).collect()
}

#[async_trait]
impl Case for Mixed {
    fn name(&self) -> String {
        format!("mixed-90-10/c{}", self.clients)
    }

    fn unit(&self) -> Unit {
        Unit::Operation
    }

    fn repositories(&self) -> Vec<String> {
        vec![self.fixture.repository.clone()]
    }

    async fn prepare(&self, registry: &Arc<Registry>) -> Result<()> {
        self.fixture.prepare(&self.plan, registry).await.map(drop)
    }

    async fn round(&self, registry: &Arc<Registry>, round: u32) -> Result<Tally> {
        self.fixture.verify(registry).await?;
        let load = self.plan.load(self.clients, 2000);
        let mut generator = self.plan.generator(&format!("{} {} {round}", self.name(), registry.label));
        let pushes: Arc<[_]> = (0..load.count.div_ceil(PUSH_EACH)).map(|_| generator.small_image()).collect();
        let fixture = self.fixture.clone();
        let target = registry.clone();
        let way = self.plan.args.upload.way();
        let hash = self.plan.hash_inline();
        let clients = self.clients;
        drive(registry, load, move |_, index| {
            let fixture = fixture.clone();
            let pushes = pushes.clone();
            let session = target.session();
            async move {
                let repository = &fixture.repository;
                if index % PUSH_EACH == 0 {
                    let image = &pushes[(index / PUSH_EACH) as usize];
                    session.push_image(repository, &format!("c{clients}-r{round}-{index}"), image, way).await?;
                    return Ok(image.blob_bytes());
                }
                let number = index % fixture.images.len() as u64;
                let image = &fixture.images[number as usize];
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
