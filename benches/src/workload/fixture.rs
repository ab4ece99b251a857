//! Content that lies in a registry before the clock starts.

use std::{
    collections::HashSet,
    sync::{Arc, Mutex},
};

use anyhow::{Result, bail};
use registry_client::{Way, image::Image};

use super::Plan;
use crate::{
    content::Blob,
    measure::{Tally, drive},
    registry::Registry,
};

const PREPARING_CLIENTS: usize = 8;

/// Images pushed once to each registry; image `i` has the tag `v<i>`.
pub(crate) struct Fixture {
    /// Where they are.
    pub(crate) repository: String,
    /// The images.
    pub(crate) images: Vec<Image<Blob>>,
    done: Mutex<HashSet<String>>,
}

/// Tag of the image or manifest number `index`; sorts as the numbers do.
pub(crate) fn tag(index: u64) -> String {
    format!("v{index:08}")
}

impl Fixture {
    /// Small images for the repository `name`.
    pub(crate) fn small(plan: &Plan, name: &str, images: usize) -> Arc<Self> {
        let mut generator = plan.generator(name);
        Self::of(plan.repository(name), (0..images).map(|_| generator.small_image()).collect())
    }

    /// These images in `repository`.
    pub(crate) fn of(repository: String, images: Vec<Image<Blob>>) -> Arc<Self> {
        Arc::new(Self { repository, images, done: Mutex::default() })
    }

    /// Pushes the images unless this registry has them. Answers whether it did.
    pub(crate) async fn prepare(self: &Arc<Self>, plan: &Plan, registry: &Arc<Registry>) -> Result<bool> {
        if !self.done.lock().expect("no holder of this lock panics").insert(registry.label.clone()) {
            return Ok(false);
        }
        let fixture = self.clone();
        let target = registry.clone();
        let load = plan.unlimited(PREPARING_CLIENTS, self.images.len() as u64);
        let tally = drive(registry, load, move |_, index| {
            let fixture = fixture.clone();
            let session = target.session();
            async move {
                let image = &fixture.images[index as usize];
                session.push_image(&fixture.repository, &tag(index), image, Way::Put).await?;
                Ok(0)
            }
        })
        .await?;
        no_errors(&tally, "preparing")?;
        Ok(true)
    }

    /// Pulls every image from every node and hashes it.
    pub(crate) async fn verify(&self, registry: &Arc<Registry>) -> Result<()> {
        for session in registry.each_node() {
            for (index, image) in (0..).zip(&self.images) {
                session.get_manifest(&self.repository, &tag(index), &image.digest).await?;
                for blob in &image.blobs {
                    session.pull_blob(&self.repository, blob, true).await?;
                }
            }
        }
        Ok(())
    }
}

/// Pulls `blob` from every node and hashes it.
pub(crate) async fn verify_blob(registry: &Arc<Registry>, repository: &str, blob: &Blob) -> Result<()> {
    for session in registry.each_node() {
        session.pull_blob(repository, blob, true).await?;
    }
    Ok(())
}

/// Fails when anything that was not timed went wrong: what follows would measure nothing.
pub(crate) fn no_errors(tally: &Tally, what: &str) -> Result<()> {
    if tally.errors > 0 {
        bail!("{what}: {} requests failed, first: {:?}", tally.errors, tally.error_texts);
    }
    Ok(())
}
