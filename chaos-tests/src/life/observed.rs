//! A registry together with its model: requests that tell the model what they have seen, and check their answers.

use anyhow::{Context as _, Result};

use super::inventory::Inventory;
use super::model::Model;
use super::names::{Architecture, Manifest, Reference};
use super::rules::{Rule, admitted, blocked};
use super::world::{Pull, Review, World};
use crate::cluster::Cluster;

/// A registry and the model of it.
pub(super) struct Life {
    pub(super) world: World,
    pub(super) model: Model,
    /// The site that follows the registry.
    pub(super) standby: Option<Cluster>,
    /// How many steps have begun.
    pub(super) steps: usize,
    /// The last export: where it is, and the model at that time.
    pub(super) backup: Option<(String, Model)>,
}

impl Life {
    /// Brings the model up to date with what the registry holds.
    pub(super) async fn look(&mut self) -> Result<()> {
        let held = Inventory::read(&self.world.registry.client, &self.model.held).await?;
        self.model.observe(held);
        Ok(())
    }

    /// Pulls an image, and records that.
    pub(super) async fn pull(&mut self, name: Reference, architecture: Architecture) -> Result<Pull> {
        let pull = self.world.registry.pull(name, architecture).await?;
        self.note_pull(name, &pull.served)?;
        Ok(pull)
    }

    /// Records a request for a name, and the manifests that were served.
    pub(super) fn note_pull(&mut self, name: Reference, served: &[Manifest]) -> Result<()> {
        let Model { now, held, past, .. } = &mut self.model;
        let requested = held.resolve(name).into_iter().chain(served.first().copied()).flat_map(Manifest::tree);
        past.requested.extend(requested.map(|manifest| ((name.repository, manifest), *now)));
        past.pulled.extend(served.iter().map(|manifest| ((name.repository, *manifest), *now)));
        blocked::check_served(&self.model, name, served).context(Rule::Blocked)
    }

    /// Asks the webhooks, and checks their decision.
    pub(super) async fn review(&mut self, name: Reference) -> Result<Review> {
        if name.repository.is_cached() {
            self.world.expire_answers().await;
        }
        let review = self.world.registry.review(name).await?;
        if name.repository.is_cached() {
            self.look().await?;
        }
        blocked::check_review(&self.model, name, &review).context(Rule::Blocked)?;
        admitted::check(&self.model, name, &review).context(Rule::Admitted)?;
        Ok(review)
    }

    pub(super) fn switch_upstream(&mut self, is_on: bool) {
        if self.model.upstream.is_off == is_on {
            self.model.upstream.is_off = !is_on;
            self.world.set_upstream(&self.model.upstream);
        }
    }
}
