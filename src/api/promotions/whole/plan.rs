//! Which repositories a promotion of everything copies, what they hold, and whether it may.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use flotilla_raft::rules::{BELOW, MissingContent, Rules};
use flotilla_raft::{ManifestRecord, Refusal, RepositoryName, Tag, TagRecord, paging};
use flotilla_storage::{Digest, StorageError};

use super::NAMED_MAX;
use crate::api::documents::refused;
use crate::api::image_names::denied;
use crate::api::promotions::Promotion;
use crate::documents::access::Permission;
use crate::http::error::{Code, HttpError, blocking_http};
use crate::node::Node;
use crate::process::progress::{Amount, ProgressBar};
use crate::registry::image::OmittedPart;
use crate::registry::view::{Repository, View};
use crate::values::name;
use crate::values::text::first_of;

/// The most repositories, and the most manifests, of one request.
const REPOSITORIES_MAX: usize = 1000;
const MANIFESTS_MAX: usize = 100_000;

/// How many tags or manifests are read at a time.
const PAGE: usize = 500;

/// A repository, and where it goes. The client may do that.
pub(super) struct RepositoryRoute {
    pub(super) source: Repository,
    pub(super) target: Repository,
}

/// Everything that one repository is to get.
pub(super) struct RepositoryPlan {
    pub(super) route: RepositoryRoute,
    /// Each comes before the indexes that list it, and otherwise they are in the order of their pushes.
    pub(super) manifests: Vec<PlannedManifest>,
    /// In the order of their pushes.
    pub(super) tags: Vec<Tag>,
    /// The untagged images that a rule deletes in the target, each with the manifests below it.
    pub(super) condemned: Vec<BTreeSet<Digest>>,
    /// The sizes of the blobs and manifests of all other images, in bytes.
    pub(super) sizes: BTreeMap<Digest, u64>,
    pub(super) warnings: Vec<String>,
}

/// A manifest that is to be copied.
pub(super) struct PlannedManifest {
    pub(super) digest: Digest,
    pub(super) subject: Option<Digest>,
    /// The blobs that it names, and that the source holds.
    pub(super) blobs: Vec<Digest>,
    /// How many levels of manifests lie below it.
    pub(super) depth: usize,
    /// Whether the target has it already, and no tag in the source keeps it. It then keeps the age that it has in the
    /// target, where somebody may just have pushed it.
    pub(super) keeps_own_age: bool,
    /// The time and the revision of its push.
    pushed: (u64, u64),
}

/// The repositories that some pairs of names stand for, and the warnings about them. Does blocking I/O.
pub(super) fn routes(view: &View, pairs: &[Promotion]) -> Result<(Vec<RepositoryRoute>, Vec<String>), HttpError> {
    let client = view.client();
    let mut names = Vec::new();
    let mut warnings = Vec::new();
    for Promotion { source, target } in pairs {
        let (Some(from), Some(to)) = (source.strip_suffix(BELOW), target.strip_suffix(BELOW)) else {
            names.push((whole_name(source)?, whole_name(target)?));
            continue;
        };
        let from = whole_name(from)?;
        let to = whole_name(to)?;
        let below = format!("{from}/");
        if format!("{to}/").starts_with(&below) {
            return Err(refused(format_args!("{target} lies within {source}: choose a path outside it")));
        }
        let count_before = names.len();
        for repository in view.repositories_in(from.as_str())? {
            if let Some(rest) = repository.name().as_str().strip_prefix(&below) {
                names.push((repository.name().clone(), whole_name(&format!("{to}/{rest}"))?));
            }
        }
        if names.len() == count_before {
            return Err(HttpError::not_found(
                Code::NameUnknown,
                format!("no repository that you may pull matches {source}"),
            ));
        }
        if !client.may(Permission::Admin, None) && !client.teams().paths().contains(&from) {
            warnings.push(format!("{source} only stands for the repositories that you may pull"));
        }
        if view.repository(from.clone()).map_or(Ok(false), |own| own.exists())?
            && pairs.iter().all(|pair| pair.source != from.as_str())
        {
            warnings
                .push(format!("the repository {from} itself is not part of {source}: add `{from} {to}` to copy it"));
        }
    }
    Ok((open(view, names)?, warnings))
}

/// Reads the name of a repository or a path.
fn whole_name(text: &str) -> Result<RepositoryName, HttpError> {
    if text.contains(['*', ':', '@']) {
        return Err(refused(format_args!(
            "{text:.300}: name two repositories without tags, or two paths such as 'old/**' 'new/**'"
        )));
    }
    name::repository(text).map_err(|reason| refused(format_args!("{text:.300}: {reason}")))
}

fn open(view: &View, names: Vec<(RepositoryName, RepositoryName)>) -> Result<Vec<RepositoryRoute>, HttpError> {
    if names.len() > REPOSITORIES_MAX {
        return Err(refused(format_args!(
            "these are more than {REPOSITORIES_MAX} repositories: copy one path after the other"
        )));
    }
    let client = view.client();
    let sources = BTreeSet::from_iter(names.iter().map(|(source, _)| source));
    let mut targets = BTreeSet::new();
    let mut routes = Vec::new();
    for (from, to) in &names {
        let source = view.repository(from.clone()).ok_or_else(|| denied(client, Permission::Pull, from))?;
        let target = match view.repository(to.clone()) {
            Some(target) if client.may(Permission::Manage, Some(to)) => target,
            _ => return Err(denied(client, Permission::Manage, to)),
        };
        if !source.exists()? {
            let message = format!("there is no repository {from}; for all below a path, write '{from}{BELOW}'");
            return Err(HttpError::not_found(Code::NameUnknown, message));
        }
        if sources.contains(to) || !targets.insert(to) {
            return Err(refused(format_args!("{to} is a target, so it cannot also be a source or another target")));
        }
        if from.holds_scans() || to.holds_scans() {
            return Err(refused("the results of the scanner cannot be copied. They apply in every repository"));
        }
        routes.push(RepositoryRoute { source, target });
    }
    Ok(routes)
}

/// All tags of a repository. Does blocking I/O.
pub(super) fn tags_of(repository: &Repository) -> Result<Vec<(Tag, TagRecord)>, StorageError> {
    paging::rows(|last: Option<&(Tag, TagRecord)>| repository.tag_records(last.map(|(tag, _)| tag), PAGE)).collect()
}

impl RepositoryPlan {
    /// Reads and checks the content of all sources.
    pub(super) async fn of_all(node: &Node, routes: Vec<RepositoryRoute>) -> Result<Vec<Self>, HttpError> {
        let progress = ProgressBar::start("checked", Amount::Count(routes.len() as u64, "source"));
        let mut plans = Vec::new();
        let mut manifests_left = MANIFESTS_MAX;
        for route in routes {
            let source = &route.source;
            if node.fetcher.is_cached(source.name())? {
                return Err(HttpError::conflict(format!(
                    "{source} is a cache, and only has what was pulled: promote single images, or use `flotilla import`"
                )));
            }
            node.fetcher.check_push(route.target.name())?;
            node.second_sites.check_change(route.target.name())?;
            let rules = node.consensus.rules();
            let plan = blocking_http(move || Self::of(route, &rules, manifests_left)).await?;
            manifests_left = manifests_left.saturating_sub(plan.manifests.len());
            plans.push(plan);
            progress.add(1);
        }
        Ok(plans)
    }

    fn of(route: RepositoryRoute, rules: &Rules, manifests_max: usize) -> Result<Self, HttpError> {
        let source = route.source.clone();
        if source.is_registry_restoring()? {
            return Err(HttpError::conflict("the registry is being restored: copy repositories when that has ended"));
        }
        // Tags first: a tag that is pushed meanwhile would name a manifest that the plan lacks.
        let tags = tags_of(&source)?;
        let mut plan = Self {
            route,
            manifests: Vec::new(),
            tags: Vec::new(),
            condemned: Vec::new(),
            sizes: BTreeMap::new(),
            warnings: Vec::new(),
        };
        let mut blocked = Vec::new();
        let mut deleted = Vec::new();
        let mut entries = HashMap::new();
        let read = |last: Option<&(Digest, Option<ManifestRecord>)>| {
            source.manifests_at(u64::MAX, last.map(|(digest, _)| digest), PAGE)
        };
        for row in paging::rows(read) {
            let (digest, Some(record)) = row? else { continue };
            if source.images().has_blocked(digest)? {
                blocked.push(digest.to_string());
            } else if plan.has_deleted(digest, &record)? {
                deleted.push(digest.to_string());
            } else if plan.manifests.len() < manifests_max {
                entries.insert(digest, source.images().entries(&record)?);
                plan.add_manifest(rules, digest, record)?;
            } else {
                return Err(refused(format_args!(
                    "with {source}, these are more than {MANIFESTS_MAX} manifests: copy fewer repositories at a time"
                )));
            }
        }
        for manifest in &mut plan.manifests {
            manifest.depth = depth_of(&manifest.digest, &entries);
        }
        plan.manifests.sort_by_key(|manifest| (manifest.depth, manifest.pushed));
        plan.warn("these images are blocked, and are left out with their tags", &blocked);
        plan.warn("the target has deleted these images, so they are left out with their tags", &deleted);
        plan.add_tags(rules, tags.into_iter().filter(|(_, record)| entries.contains_key(&record.digest)).collect())?;
        plan.set_condemned_apart(rules)?;
        Ok(plan)
    }

    /// Adds a warning about some tags or images, if there are any.
    fn warn(&mut self, fate: &str, names: &[String]) {
        if !names.is_empty() {
            self.warnings.push(format!("{}: {fate}: {}", self.route.source, first_of(names, NAMED_MAX)));
        }
    }

    /// Whether the target has deleted a manifest, or one below it, after the source got it. Deletions by retention do not
    /// count, because it could not know what has been tagged or pulled in the source since the last copy.
    fn has_deleted(&self, digest: Digest, record: &ManifestRecord) -> Result<bool, StorageError> {
        let RepositoryRoute { source, target } = &self.route;
        for part in source.images().digests(digest)? {
            if let Some(former) = target.former_manifest(&part)?
                && former.deleted_at > record.revision
                && !target.is_change_by_retention(former.deleted_at)?
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Finds the images that will share the allowance of deleted ones, and takes what only they need out of the sizes.
    fn set_condemned_apart(&mut self, rules: &Rules) -> Result<(), StorageError> {
        let RepositoryRoute { source, target } = &self.route;
        let images = source.images();
        let mut staying = BTreeSet::new();
        for PlannedManifest { digest, subject, .. } in &self.manifests {
            let is_tagged = !source.tags_of(digest, None, 1)?.is_empty();
            if !is_tagged && images.is_listed(digest)? {
                continue;
            }
            let last_tag = source.last_tag(digest)?;
            let is_covered = last_tag.is_some() && rules.untagged_due_ms(target.name(), 0, last_tag.as_ref()).is_some();
            if is_covered && !is_tagged && subject.is_none() {
                self.condemned.push(BTreeSet::from_iter(images.digests(*digest)?));
            } else {
                staying.extend(images.digests(*digest)?);
            }
        }
        let blobs = self.manifests.iter().filter(|one| staying.contains(&one.digest)).flat_map(|one| &one.blobs);
        let blobs = BTreeSet::from_iter(blobs);
        self.sizes.retain(|digest, _| staying.contains(digest) || blobs.contains(digest));
        Ok(())
    }

    fn add_manifest(&mut self, rules: &Rules, digest: Digest, record: ManifestRecord) -> Result<(), HttpError> {
        let RepositoryRoute { source, target } = &self.route;
        let allowed = rules.missing_content(target.name());
        let parts = source.images().parts([digest].into_iter().chain(record.manifests.iter().copied()))?;
        for gap in parts.gaps {
            let (OmittedPart::Blob(part) | OmittedPart::Manifest(part)) = gap;
            let is_allowed = match gap {
                OmittedPart::Blob(_) => allowed == MissingContent::All,
                OmittedPart::Manifest(_) => allowed != MissingContent::Reject,
            };
            if !is_allowed {
                return Err(HttpError::conflict(format!(
                    "{source}@{digest} lacks {part}: push that or delete the image, or let `missing_content` cover {target}"
                )));
            }
        }

        let mut blobs = Vec::new();
        for blob in [&record.blobs, &record.either, &record.mentions].into_iter().flatten() {
            if let Some(link) = source.link(blob)? {
                self.sizes.insert(*blob, link.size);
                blobs.push(*blob);
            }
        }
        self.sizes.insert(digest, record.size);
        let pushed = (record.time_ms, record.revision);
        let keeps_own_age = target.manifest(&digest)?.is_some() && source.tags_of(&digest, None, 1)?.is_empty();
        self.manifests.push(PlannedManifest {
            digest,
            subject: record.subject,
            blobs,
            depth: 0,
            keeps_own_age,
            pushed,
        });
        Ok(())
    }

    /// Whether a tag of the target is still what the source had when it was copied. An undo in the source brings back an
    /// older push, which must replace such a tag although it is not newer.
    fn is_copied(&self, tag: &Tag, present: &TagRecord) -> Result<bool, StorageError> {
        let version = self.route.source.tag_at(tag, present.revision)?;
        Ok(version.is_some_and(|(began, version)| present.is_copy_of(began, &version)))
    }

    /// Adds the tags, unless the target has changed them later than the source, or has signatures of its own under them.
    fn add_tags(&mut self, rules: &Rules, mut tags: Vec<(Tag, TagRecord)>) -> Result<(), HttpError> {
        let RepositoryRoute { source, target } = &self.route;
        tags.sort_by_key(|(_, record)| (record.time_ms, record.pushed_revision()));
        let deleted_at = target.deletion()?.map_or(0, |deletion| deletion.ended);
        let mut moved = Vec::new();
        let mut kept = Vec::new();
        let mut attached = Vec::new();
        for (tag, record) in tags {
            let Some(present) = target.tag(&tag)? else {
                let last_change = target.tag_history(&tag, None, 1)?.pop();
                if let Some((revision, _)) = last_change
                    && revision > record.revision.max(deleted_at)
                    && !target.is_change_by_retention(revision)?
                {
                    kept.push(tag.to_string());
                } else {
                    self.tags.push(tag);
                }
                continue;
            };
            if present.digest == record.digest {
                self.tags.push(tag);
            } else if tag.companion_of().is_some() && source.manifest(&present.digest)?.is_none() {
                attached.push(tag.to_string());
            } else if !record.is_newer_than(&present) && !self.is_copied(&tag, &present)? {
                kept.push(tag.to_string());
            } else if let Some(rule) = rules.forbids_move(target.name(), &tag) {
                let rule = rule.to_owned();
                return Err(Refusal::TagImmutable { repository: target.name().clone(), tag, rule }.into());
            } else {
                moved.push(tag.to_string());
                self.tags.push(tag);
            }
        }
        self.warn("these tags replace older images in the target", &moved);
        self.warn("these tags are left out, because they have changed more recently in the target", &kept);
        self.warn(
            "the target keeps its own attachments under these tags; promote their images singly to merge both",
            &attached,
        );
        Ok(())
    }
}

/// How many levels of manifests lie below one. `entries` has what each manifest lists.
fn depth_of(digest: &Digest, entries: &HashMap<Digest, Vec<Digest>>) -> usize {
    let mut depth = 0;
    let mut level = BTreeSet::from([digest]);
    loop {
        level = level.into_iter().filter_map(|digest| entries.get(digest)).flatten().collect();
        if level.is_empty() {
            return depth;
        }
        depth += 1;
    }
}
