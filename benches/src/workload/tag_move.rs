//! Tags moved to new manifests, each tag by one client, so that the last write is known and can be checked.

use std::{
    collections::HashMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering},
    },
};

use anyhow::{Context, Result};
use async_trait::async_trait;

use super::{
    Case, Plan, Unit,
    fixture::{self, Fixture},
};
use crate::{
    measure::{Tally, drive},
    registry::Registry,
};

const TAGS: usize = 1024;
const CHECKED_TAGS: usize = 100;

struct TagMove {
    plan: Arc<Plan>,
    clients: usize,
    fixture: Arc<Fixture>,
}

/// Moves by 1, 32 and 128 clients.
pub(crate) fn cases(plan: &Arc<Plan>) -> Vec<Box<dyn Case>> {
    let fixture = Fixture::small(plan, "tag-move", 1);
    let case = |clients| Box::new(TagMove { plan: plan.clone(), clients, fixture: fixture.clone() }) as Box<dyn Case>;
    plan.concurrencies(&[1, 32, 128]).into_iter().map(case).collect()
}

#[async_trait]
impl Case for TagMove {
    fn name(&self) -> String {
        format!("tag-move/c{}", self.clients)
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
        let load = self.plan.load(self.clients, if self.clients == 1 { 500 } else { 4000 });
        let image = &self.fixture.images[0];
        let manifests: Arc<[_]> = (0..load.count)
            .map(|index| image.variant(&format!("{} {} {round} {index}", registry.label, self.clients)))
            .collect();
        let turns: Arc<[AtomicU64]> = (0..self.clients).map(|_| AtomicU64::new(0)).collect();
        let last: Arc<Mutex<HashMap<String, Option<String>>>> = Arc::default();
        let repository = self.fixture.repository.clone();
        let target = registry.clone();
        let outcome = last.clone();
        let clients = self.clients as u64;
        let tags_each = (TAGS / self.clients).max(1) as u64;
        let tally = drive(registry, load, move |client, index| {
            let turn = turns[client].fetch_add(1, Ordering::Relaxed) % tags_each;
            let tag = fixture::tag(client as u64 + clients * turn);
            let repository = repository.clone();
            let manifests = manifests.clone();
            let session = target.session();
            let outcome = outcome.clone();
            async move {
                let manifest = &manifests[index as usize];
                let result = session.put_manifest(&repository, &tag, manifest).await;
                // After a failure nobody knows where the tag points.
                let digest = result.is_ok().then(|| manifest.digest.clone());
                outcome.lock().expect("no holder of this lock panics").insert(tag, digest);
                result.map(|()| 0)
            }
        })
        .await?;
        let last = std::mem::take(&mut *last.lock().expect("no holder of this lock panics"));
        for (tag, digest) in last.iter().take(CHECKED_TAGS) {
            if let Some(digest) = digest {
                let session = registry.session();
                session
                    .get_manifest(&self.fixture.repository, tag, digest)
                    .await
                    .context("reading back an acknowledged tag")?;
            }
        }
        Ok(tally)
    }
}
