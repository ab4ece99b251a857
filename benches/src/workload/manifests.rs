//! Single metadata reads: manifests by tag and by digest, HEAD, and blobs that are not there.

use std::sync::Arc;

use anyhow::Result;
use async_trait::async_trait;

use super::{
    Case, Plan, Unit,
    fixture::{self, Fixture},
};
use crate::{
    content::absent_digest,
    measure::{Tally, drive},
    registry::Registry,
};

const MANIFESTS: usize = 200;
const REQUESTS: u64 = 6000;

#[derive(Clone, Copy)]
enum Read {
    GetByTag,
    GetByDigest,
    HeadByTag,
    HeadAbsentBlob,
}

struct Manifests {
    plan: Arc<Plan>,
    read: Read,
    clients: usize,
    fixture: Arc<Fixture>,
}

/// GET by tag, GET by digest and HEAD by tag, by 32 clients.
pub(crate) fn get(plan: &Arc<Plan>) -> Vec<Box<dyn Case>> {
    let fixture = Fixture::small(plan, "manifest-get", MANIFESTS);
    reads(plan, &fixture, &[Read::GetByTag, Read::GetByDigest, Read::HeadByTag])
}

/// HEAD of absent blobs by 32 clients.
pub(crate) fn cold_blobs(plan: &Arc<Plan>) -> Vec<Box<dyn Case>> {
    // One image makes the repository exist.
    reads(plan, &Fixture::small(plan, "cold-blob", 1), &[Read::HeadAbsentBlob])
}

fn reads(plan: &Arc<Plan>, fixture: &Arc<Fixture>, kinds: &[Read]) -> Vec<Box<dyn Case>> {
    let clients = plan.concurrencies(&[32]);
    let case = |read, clients| {
        Box::new(Manifests { plan: plan.clone(), read, clients, fixture: fixture.clone() }) as Box<dyn Case>
    };
    kinds.iter().flat_map(|&read| clients.iter().map(move |&clients| case(read, clients))).collect()
}

#[async_trait]
impl Case for Manifests {
    fn name(&self) -> String {
        let read = match self.read {
            Read::GetByTag => "manifest-get/tag",
            Read::GetByDigest => "manifest-get/digest",
            Read::HeadByTag => "manifest-get/head",
            Read::HeadAbsentBlob => "cold-blob",
        };
        format!("{read}/c{}", self.clients)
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
        let load = self.plan.load(self.clients, REQUESTS);
        let absent: Arc<[String]> = match self.read {
            Read::HeadAbsentBlob => (0..load.count).map(|index| absent_digest(round.into(), index)).collect(),
            _ => Arc::default(),
        };
        let fixture = self.fixture.clone();
        let target = registry.clone();
        let read = self.read;
        drive(registry, load, move |_, index| {
            let fixture = fixture.clone();
            let session = target.session();
            let absent = absent.clone();
            async move {
                let repository = &fixture.repository;
                let number = index % fixture.images.len() as u64;
                let digest = &fixture.images[number as usize].digest;
                match read {
                    Read::GetByTag => {
                        session.get_manifest(repository, &fixture::tag(number), digest).await?;
                    }
                    Read::GetByDigest => {
                        session.get_manifest(repository, digest, digest).await?;
                    }
                    Read::HeadByTag => session.head_manifest(repository, &fixture::tag(number), digest).await?,
                    Read::HeadAbsentBlob => session.head_absent_blob(repository, &absent[index as usize]).await?,
                }
                Ok(0)
            }
        })
        .await
    }
}
