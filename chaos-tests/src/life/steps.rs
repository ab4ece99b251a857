//! Performs each operation, tells the model about it, and applies the rules.

use anyhow::{Context as _, Result, ensure};
use reqwest::Method;
use serde_json::json;

use super::documents::{Documents, Switch};
use super::inventory::{Inventory, Listing};
use super::model::{Model, Past, Pod};
use super::names::{Architecture, Manifest, Reference, Repository, Tag};
use super::observed::Life;
use super::operation::{Actor, Operation, Scope};
use super::probes::{audited, blocked, clocks, forecasts, promoted, served, undo, withheld};
use super::rules::{self, Rule, restored};
use super::stand_ins::FILLER;
use super::world::{Review, World};
use crate::fixture::SOON;
use crate::wait::until_ok;

impl Life {
    pub(super) async fn start(nodes: usize, clocks: bool) -> Result<Self> {
        let mut life = Self {
            world: World::start(nodes, clocks).await?,
            model: Model::new(),
            standby: None,
            steps: 0,
            backup: None,
        };
        life.apply_rules().await?;
        Ok(life)
    }

    /// Performs an operation, and checks all rules.
    pub(super) async fn step(&mut self, operation: &Operation) -> Result<()> {
        self.steps += 1;
        // Retention has to ask for a new report by itself.
        if self.world.has_unreported_pod && operation.actor() != Actor::Retention {
            self.world.report().await?;
        }
        self.model.begin(operation, self.world.next_millisecond().await?);
        let before = self.model.clone();
        self.perform(operation).await?;
        let client = &self.world.registry.client;
        let mut held = Inventory::read(client, &self.model.held).await?;
        if matches!(operation, Operation::Collect | Operation::Evict | Operation::Delete(..))
            || operation.is_undo()
            || operation.deleted_repository().is_some()
        {
            held.verify_blobs(client).await?;
        }
        self.model.observe(held);
        rules::check(&before, operation, &self.model)?;
        withheld::try_everything(self, operation).await.context(Rule::Withheld)?;
        if !self.model.held.blocks.is_empty() {
            blocked::try_every_name(self).await.context(Rule::Blocked)?;
            // These requests can make a cached tag follow its upstream.
            self.look().await?;
        }
        self.world.note_requests();
        self.check_standby().await.context(Rule::Followed)
    }

    async fn perform(&mut self, operation: &Operation) -> Result<()> {
        match *operation {
            Operation::Push(repository, tag, manifest) => {
                self.push(repository, tag.or(manifest.own_tag()), manifest).await
            }
            Operation::Untag(repository, tag) => self.delete(Reference::by_tag(repository, tag)).await,
            Operation::Delete(repository, manifest) => self.delete(Reference::by_digest(repository, manifest)).await,
            Operation::Rollback(repository, tag) => self.rollback(repository, tag).await,
            Operation::Promote(source, target, tag) => promoted::promote(self, source, target, tag).await,
            Operation::Pull(name, architecture) => served::pull(self, name, architecture).await.map(drop),
            Operation::Upstream(is_on) => {
                self.switch_upstream(is_on);
                Ok(())
            }
            Operation::Start(name) => self.start_pod(name, false).await,
            Operation::StartRemote(name) if self.model.is_remote_on => self.start_pod(name, true).await,
            Operation::StartRemote(_) => Ok(()),
            Operation::Remote(state) => self.switch_remote(state).await,
            Operation::Bypass(name) => {
                let pod = self.model.upstream.resolve(name).map(|runs| Pod {
                    name,
                    spec: name,
                    runs: Some(runs),
                    is_remote: false,
                });
                self.model.pods.extend(pod);
                self.world.set_pods(&self.model.pods).await
            }
            Operation::Stop(name) => {
                self.model.pods.retain(|pod| pod.name != name || (pod.is_remote && !self.model.is_remote_on));
                self.world.set_pods(&self.model.pods).await?;
                self.world.report().await
            }
            Operation::Running => forecasts::running(self).await,
            Operation::Fetch => served::fetch(self).await,
            Operation::Block(name, scope) => self.block(name, scope).await,
            Operation::Unblock(name) => self.unblock(name).await,
            Operation::Set(Switch::Untagged, is_on) => {
                self.model.documents.collects_untagged = is_on;
                self.apply_rules().await
            }
            Operation::Set(Switch::Immutable, is_on) => {
                self.model.documents.has_immutable_tags = is_on;
                self.apply_rules().await
            }
            Operation::Retention(ref rule) => {
                self.model.documents.retention.clone_from(rule);
                self.apply_rules().await
            }
            Operation::Set(Switch::Signer, has_signer) => {
                let documents = Documents { has_signer, ..self.model.documents.clone() };
                forecasts::change(self, "signer/release", documents.signer(), documents).await
            }
            Operation::Policy(policy) => {
                let documents = Documents { policy, ..self.model.documents.clone() };
                forecasts::change(self, "policy/life", documents.policy(), documents).await
            }
            Operation::Retain => {
                self.model.past.first_retention.get_or_insert(self.model.now);
                self.world.outdate_answers();
                forecasts::retention(self).await
            }
            Operation::Collect => {
                self.world.outdate_answers();
                forecasts::collection(self).await
            }
            Operation::Evict => self.evict().await,
            Operation::Wait(days) => clocks::wait(self, days).await,
            Operation::Outage(days) => clocks::outage(self, days).await,
            Operation::ResetTime => clocks::reset(self).await.context(Rule::Dated),
            // An export refuses to replace a backup of images with an empty one.
            Operation::Export | Operation::Restore if self.is_emptied() => Ok(()),
            Operation::Export => self.export().await.map(drop).context(Rule::Restored),
            Operation::Import => self.import().await.context(Rule::Restored),
            Operation::Restore => {
                audited::check(self).await.context(Rule::Audited)?;
                self.restore().await.context(Rule::Restored)
            }
            Operation::Undo { by, steps, spared } => undo::recent(self, by, steps, spared).await,
            Operation::Follow => self.start_standby().await,
            Operation::Reverse => undo::reverse(self).await,
            Operation::DeleteRepository(name) => {
                withheld::delete_repository(self, name, false).await.context(Rule::Withheld)
            }
            Operation::EraseRepository(name) => {
                withheld::delete_repository(self, name, true).await.context(Rule::Withheld)
            }
            Operation::RestoreRepository(name) => undo::restore_repository(self, name).await,
        }
    }

    async fn push(&mut self, repository: Repository, tag: Option<Tag>, manifest: Manifest) -> Result<()> {
        let model = &mut self.model;
        let tree = manifest.tree();
        let parts = tree.iter().map(|part| (repository, *part));
        if repository.is_cached() {
            model.upstream.manifests.extend(parts);
            model.upstream.tags.extend(tag.map(|tag| ((repository, tag), manifest)));
            model.named.extend(tag.map(|tag| (repository, tag, manifest)));
            self.world.set_upstream(&model.upstream);
            return Ok(());
        }
        let moves = |tag: Tag| model.held.tag(repository, tag).is_some_and(|current| current != manifest);
        let is_refused = tag.is_some_and(|tag| model.documents.is_immutable(tag) && moves(tag));
        self.world.registry.push(repository, tag, manifest).await?.expect(&[if is_refused { 403 } else { 201 }])?;
        // A manifest that is pushed again counts as pulled.
        let repeated = parts.clone().filter(|place| model.held.manifests.contains(place));
        model.past.requested.extend(repeated.map(|place| (place, model.now)));
        model.past.needed.extend(parts.map(|place| (place, model.now)));
        model.past.blob_needed.extend(manifest.blobs().into_iter().map(|blob| ((repository, blob), model.now)));
        Ok(())
    }

    /// Deletes a tag or a manifest. Whether that was right is for the rules to say.
    async fn delete(&mut self, name: Reference) -> Result<()> {
        let Reference { repository, tag, manifest } = name;
        if !repository.is_cached() {
            let path = format!("/v2/{repository}/manifests/{}", name.in_request());
            self.world.registry.client.delete(&path).await?.expect(&[202, 403, 404, 405])?;
            return Ok(());
        }
        let upstream = &mut self.model.upstream;
        let lists = |index: &Manifest| manifest.is_some_and(|manifest| index.children().contains(&manifest));
        if !upstream.manifests.iter().any(|(of, index)| *of == repository && lists(index)) {
            upstream
                .tags
                .retain(|(of, one), named| *of != repository || (Some(*one) != tag && Some(*named) != manifest));
            upstream.manifests.retain(|(of, one)| *of != repository || Some(*one) != manifest);
        }
        self.world.set_upstream(upstream);
        Ok(())
    }

    async fn rollback(&mut self, repository: Repository, tag: Tag) -> Result<()> {
        let model = &self.model;
        let current = model.held.tag(repository, tag);
        let versions = model.past.versions.get(&(repository, tag));
        let earlier = versions.into_iter().flatten().rfind(|version| Some(version.manifest) != current);
        let Some(&version) = earlier.filter(|_| !repository.is_cached() && !model.documents.is_immutable(tag)) else {
            return Ok(());
        };
        let path = format!("/api/v1/repositories/{repository}/tags/{}/rollback", tag.text());
        let body = json!({"revision": version.revision}).to_string();
        let headers = [("content-type", "application/json")];
        let reply = self.world.registry.client.send(Method::POST, &path, &headers, body.into()).await?;
        let is_promised = model.is_within(Some(&version.since), model.documents.history())
            && model.held.keeps((repository, version.manifest))
            && !model.past.withheld_versions.contains(&version.revision)
            && !model.past.withheld.contains(&(repository, version.manifest));
        let reply = reply.expect(if is_promised { &[200] } else { &[200, 404, 410] }).context(Rule::Protected)?;
        if reply.status == 200 {
            self.look().await?;
            served::pull(self, Reference::by_tag(repository, tag), Architecture::Amd64).await?;
        }
        Ok(())
    }

    async fn start_pod(&mut self, name: Reference, is_remote: bool) -> Result<()> {
        let Review { spec, refusal: None } = forecasts::explain(self, name).await? else { return Ok(()) };
        let pull = served::pull(self, spec, Architecture::Amd64).await?;
        let runs = pull.served.first().copied().filter(|_| pull.failure.is_none());
        self.model.pods.push(Pod { name, spec, runs, is_remote });
        self.world.has_unreported_pod = is_remote;
        self.world.set_pods(&self.model.pods).await
    }

    async fn block(&mut self, name: Reference, scope: Scope) -> Result<()> {
        // The short name of a repository that does not exist means an image of Docker Hub.
        if name.repository.is_cached() || self.model.held.manifests.iter().any(|(of, _)| *of == name.repository) {
            forecasts::block(self, name, scope).await?;
        }
        Ok(())
    }

    async fn unblock(&mut self, name: Reference) -> Result<()> {
        if self.model.held.blocks.contains_key(&name.in_block()) {
            self.world.registry.run(&["unblock", &name.in_block()], "").await?;
            self.world.outdate_answers();
        }
        Ok(())
    }

    /// Applies the settings and the retention rules of the model.
    async fn apply_rules(&mut self) -> Result<()> {
        let documents = &self.model.documents;
        let text = format!("{}\n---\n{}", documents.settings(&self.world.upstream.url), documents.retention());
        self.world.registry.client.apply(&text).await?;
        self.model.past.rules_changed = self.model.now;
        self.world.outdate_answers();
        Ok(())
    }

    /// Pulls two images that are each larger than all others together, the second into a full quota. The first is newer than
    /// all others, so the cache evicts whatever it may before that one. It thus always finds room: otherwise, it would not try
    /// again for a minute.
    async fn evict(&mut self) -> Result<()> {
        const MARGIN_BYTES: usize = 8_000;
        // Earlier pulls would otherwise be reported together with that of the first image, and count as equally new.
        self.world.registry.plan_retention().await?;
        let size_bytes = self.cached_bytes().await? + 2 * MARGIN_BYTES;
        self.pull_filler(size_bytes).await?;
        let mut retention = self.model.documents.retention();
        let limit = format!("{}B", self.cached_bytes().await? + MARGIN_BYTES);
        retention["quotas"] = json!([{"path": "hub", "limit": limit}]);
        self.world.registry.client.apply(&retention.to_string()).await?;
        self.world.registry.plan_retention().await?;
        // Eviction spares what was pulled since the last report.
        self.world.report().await?;
        self.pull_filler(size_bytes).await.context(Rule::Deleted)?;
        self.apply_rules().await?;
        self.world
            .registry
            .client
            .delete(&format!("/api/v1/repositories/hub/{FILLER}?erase=true"))
            .await?
            .expect(&[200, 202, 204])?;
        Ok(())
    }

    async fn cached_bytes(&self) -> Result<usize> {
        let list = self.world.registry.client.get("/api/v1/repositories").await?.expect(&[200])?.json();
        let all = list["repositories"].as_array().into_iter().flatten();
        let cached = all.filter(|one| one["repository"].as_str().is_some_and(|name| name.starts_with("hub/")));
        Ok(cached.filter_map(|one| one["bytes"].as_u64()).sum::<u64>().try_into()?)
    }

    async fn pull_filler(&self, size_bytes: usize) -> Result<()> {
        let client = &self.world.registry.client;
        let repository = format!("hub/{FILLER}");
        let (manifest, layer) = self.world.upstream.add_filler(size_bytes);
        client.pull_manifest(&repository, &manifest, &manifest).await?;
        client.pull_blob(&repository, &layer).await?;
        until_ok(SOON, "the cache makes room for an image", async || {
            let listing = Listing::read(client).await?;
            ensure!(
                listing.manifests.iter().flat_map(|one| &one.blobs).any(|blob| blob.digest == layer),
                "it is not stored"
            );
            Ok(())
        })
        .await
    }

    fn is_emptied(&self) -> bool {
        self.model.held.manifests.is_empty()
            && self.backup.as_ref().is_some_and(|(_, backup)| !backup.held.manifests.is_empty())
    }

    /// Writes a backup, and returns where it is.
    async fn export(&mut self) -> Result<String> {
        let archive = self.world.archive();
        // The cache fetches attestations in the background, and the model must know exactly what the backup has.
        loop {
            let held = self.model.held.clone();
            self.world.registry.run(&["export", "--everything", &archive], "").await?;
            self.look().await?;
            if held == self.model.held {
                break;
            }
        }
        self.world.registry.run(&["export", "verify", &archive], "").await?;
        self.backup = Some((archive.clone(), self.model.clone()));
        Ok(archive)
    }

    async fn import(&mut self) -> Result<()> {
        let Some((archive, backup)) = self.backup.clone() else { return Ok(()) };
        let before = self.model.held.clone();
        let ended = self.world.registry.command(&["import", "--everything", "--yes", &archive], "").await?;
        self.model.documents = self.model.documents.after_import(&backup.documents);
        self.model.past.rules_changed = self.model.now;
        self.world.outdate_answers();
        self.look().await?;
        restored::check_import(&before, &backup.held, &self.model.held, &ended)
    }

    async fn restore(&mut self) -> Result<()> {
        let was_on = !self.model.upstream.is_off;
        self.switch_upstream(false);
        let archive = self.export().await?;
        if self.model.held.manifests.iter().any(|(repository, _)| repository.is_cached()) {
            // Without the settings, no upstream excuses the parts that a cached image lacks.
            let plain = self.world.another_registry().await?;
            plain.run(&["import", &archive], "").await?;
            restored::compare_images(&self.model, &plain).await.context("without the documents")?;
        }
        let copy = self.world.another_registry().await?;
        copy.run(&["import", "--everything", &archive], "").await?;
        let held = restored::compare(&self.model, &self.world.registry, &copy).await?;
        self.world.registry = copy;
        self.world.registry.plan_retention().await?;
        // The comparison has pulled every tag.
        let requested = held.manifests.iter().map(|place| (*place, self.model.now)).collect();
        self.model.past = Past { rules_changed: self.model.now, requested, ..Past::default() };
        self.model.held = Inventory::default();
        self.model.observe(held);
        self.switch_upstream(was_on);
        self.reconnect_standby().await?;
        self.reconnect_remote().await
    }
}
