//! Names what an import would bring back although it was deleted, and the documents that it would replace.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use anyhow::Context as _;
use flotilla_raft::{DocumentKind, DocumentName, Sharing};
use reqwest::Method;

use super::opening::ImportPlan;
use super::options::Import;
use super::present::Present;
use super::source::{ImportSource, name_of};
use crate::api::deleted_images::{ASKED_MAX, AbsentImage, AbsentImages, DeletedAnswers};
use crate::api::documents::DocumentVersions;
use crate::client::api::Failure;
use crate::client::documents::texts_at;
use crate::documents::retention_copy::bare;
use crate::tools::backup::console::Console;
use crate::tools::backup::layout::{CLUSTER, WantedImage, time_ms};

/// How many names a warning has.
const NAMED_MAX: usize = 20;

impl Import {
    /// Takes deleted things out of the plan, or names them and asks. If the export `is_own_history`, the registry has had
    /// everything in it. Returns the documents that the import replaces.
    pub(super) async fn review(
        &self,
        plan: &mut ImportPlan,
        registry: &Present,
        is_own_history: bool,
    ) -> anyhow::Result<Vec<String>> {
        let images = self.deleted_images(plan, registry, is_own_history).await?;
        let (documents, replaced) = self.compare_documents(plan).await?;
        let mut deleted = Vec::from_iter(documents.iter().map(ToString::to_string));
        deleted.extend(names(images.iter().map(|position| &plan.images[*position])));

        if self.skip_deleted {
            warn(self.console, "these are left out, because they were deleted here", &deleted);
            deleted.clear();
            let kept = std::mem::take(&mut plan.images).into_iter().enumerate();
            plan.images = kept.filter(|(position, _)| !images.contains(position)).map(|(_, image)| image).collect();
            plan.documents.remove(&documents);
        }
        warn(self.console, "this brings back what was deleted here, unless you use --skip-deleted", &deleted);
        warn_of_all(self.console, "this replaces these documents, whichever repositories are imported", &replaced);
        if !self.dry_run
            && deleted.len() + replaced.len() > 0
            && let Some(confirm) = self.confirm
        {
            confirm().await?;
        }
        Ok(replaced)
    }

    /// Names the documents that a restore replaces, unless Git declares them. Nobody is asked: that is what a restore is for.
    pub(super) async fn name_replaced(&self, plan: &ImportPlan) -> anyhow::Result<Vec<String>> {
        let (_, replaced) = self.compare_documents(plan).await?;
        warn_of_all(self.console, "the restore replaces these documents, unless Git declares them", &replaced);
        Ok(replaced)
    }

    /// The positions of the deleted tags and manifests in the plan.
    async fn deleted_images(
        &self,
        plan: &ImportPlan,
        registry: &Present,
        is_own_history: bool,
    ) -> anyhow::Result<BTreeSet<usize>> {
        let mut absent = Vec::new();
        for (position, image) in plan.images.iter().enumerate() {
            if let Some(image) = absent_image(&plan.source, registry, image) {
                absent.push((position, image));
            }
        }
        if is_own_history {
            return Ok(absent.into_iter().map(|(position, _)| position).collect());
        }
        let cluster = plan.source.annotation(CLUSTER).and_then(|cluster| cluster.parse().ok());
        let mut deleted = BTreeSet::new();
        for part in absent.chunks(ASKED_MAX) {
            let backup = plan.source.export.as_ref().map(|export| export.id.clone());
            let asked = AbsentImages { cluster, backup, images: part.iter().map(|(_, image)| image.clone()).collect() };
            let answers = self.ask_deleted(&asked).await?;
            deleted.extend(part.iter().zip(answers.deleted).filter(|(_, is)| *is).map(|((position, _), _)| *position));
        }
        // Another tag would bring a deleted manifest back with it.
        let key = |(to, image): &WantedImage| Some((to.repository.clone(), image.as_ref()?.digest));
        let manifests = deleted.iter().map(|position| &plan.images[*position]).filter(|(to, _)| to.tag.is_none());
        let manifests = HashSet::<_>::from_iter(manifests.map(key));
        deleted.extend((0..plan.images.len()).filter(|position| manifests.contains(&key(&plan.images[*position]))));
        Ok(deleted)
    }

    /// Asks the registry which of these images were deleted there.
    pub(super) async fn ask_deleted(&self, asked: &AbsentImages) -> anyhow::Result<DeletedAnswers> {
        let answers =
            self.node.json_with_retries(Method::POST, "/api/v1/images/deleted", |request| request.json(asked), &[]);
        answers.await?.context("the node has not said which images were deleted")
    }

    /// The documents and blocks of the plan that were deleted here, and the documents that would be replaced.
    async fn compare_documents(&self, plan: &ImportPlan) -> anyhow::Result<(BTreeSet<DocumentName>, Vec<String>)> {
        let mut deleted = BTreeSet::new();
        let mut replaced = Vec::new();
        let mut wanted =
            Vec::from_iter(plan.documents.blocks_of(&plan.images).into_iter().map(|(document, _)| document));
        wanted.extend(&plan.documents.others);
        if self.everything {
            wanted.extend(&plan.documents.blocks);
        }
        if wanted.is_empty() {
            return Ok((deleted, replaced));
        }
        let DocumentVersions { revision, versions } = match self.node.page("/api/v1/documents").await {
            Ok((listed, _)) => listed,
            // This user cannot apply them either, and will be told so.
            Err(Failure::Final(_)) => return Ok((deleted, replaced)),
            Err(Failure::Temporary(error)) => return Err(error),
        };
        let in_force = BTreeSet::from_iter(versions.into_iter().map(|version| version.document));
        let wanted = BTreeMap::from_iter(wanted.iter().map(|document| (&document.name, &document.text)));
        let mut compared = Vec::new();
        for &name in wanted.keys() {
            if !in_force.contains(name) {
                // A block that is newer than its lifting here was made again.
                let made_ms =
                    if name.kind() == DocumentKind::Block { plan.documents.block_ms(name.name()) } else { None };
                if self.deleted_ms(name).await? > made_ms {
                    deleted.insert(name.clone());
                }
            } else if name.sharing() != Sharing::GrowOnly {
                compared.push(name.clone());
            }
        }
        for (name, current) in texts_at(&self.node, compared, revision).await? {
            if bare(&current) != bare(wanted[&name]) {
                replaced.push(name.to_string());
            }
        }
        Ok((deleted, replaced))
    }

    /// When a document that is not in force was deleted, in milliseconds since the Unix epoch.
    async fn deleted_ms(&self, name: &DocumentName) -> anyhow::Result<Option<u64>> {
        match self.node.page::<DocumentVersions>(&format!("/api/v1/documents/{name}/history")).await {
            Ok((history, _)) => Ok(history.versions.first().and_then(|version| time_ms(&version.time))),
            Err(Failure::Final(_)) => Ok(None),
            Err(Failure::Temporary(error)) => Err(error).with_context(|| format!("cannot read the history of {name}")),
        }
    }
}

/// Describes a tag or manifest if the registry lacks it, unless a cache may have evicted it.
fn absent_image(source: &ImportSource, registry: &Present, (to, image): &WantedImage) -> Option<AbsentImage> {
    let repository = to.repository.clone();
    let lacks_tag = to.tag.clone().is_some_and(|tag| !registry.tags.contains_key(&(repository.clone(), tag)));
    let Some(image) = image else {
        return lacks_tag.then(|| AbsentImage { repository, tag: to.tag.clone(), digest: None, time_ms: None });
    };
    let key = (repository, image.digest);
    let is_cached = source.export.as_ref().is_some_and(|export| export.inventory.was_fetched(&key, false));
    if is_cached || (!lacks_tag && registry.lists(&key)) {
        return None;
    }
    let time_ms = image.pushed_ms().max(source.pushed_ms(&key));
    Some(AbsentImage { repository: key.0, tag: to.tag.clone(), digest: Some(image.digest), time_ms })
}

/// The names of the tags among some images, and then those of the manifests that have none of these tags.
fn names<'a>(images: impl Iterator<Item = &'a WantedImage>) -> Vec<String> {
    let mut names = Vec::new();
    let mut manifests = BTreeSet::new();
    let mut tagged = BTreeSet::new();
    for (to, image) in images {
        let key = image.as_ref().map(|image| (to.repository.clone(), image.digest));
        if let Some(tag) = &to.tag {
            names.push(format!("{}:{tag}", to.repository));
            tagged.extend(key);
        } else {
            manifests.extend(key);
        }
    }
    names.extend(manifests.difference(&tagged).map(|key| name_of(key, &[])));
    names
}

/// Reports warnings with all of some names.
fn warn_of_all(console: &dyn Console, what: &str, names: &[String]) {
    names.chunks(NAMED_MAX).for_each(|some| warn(console, what, some));
}

/// Reports a warning with the first of some names, if there are any.
pub(super) fn warn(console: &dyn Console, what: &str, names: &[String]) {
    let (named, rest) = names.split_at(names.len().min(NAMED_MAX));
    let more = if rest.is_empty() { String::new() } else { format!(", and {} more", rest.len()) };
    if !named.is_empty() {
        console.warn(&format!("warning: {what}: {}{more}", named.join(", ")));
    }
}
