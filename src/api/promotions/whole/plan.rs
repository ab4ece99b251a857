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
    /// The sizes of all blobs and manifests, in bytes.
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
        let target = view.repository(to.clone()).filter(|_| client.may(Permission::Manage, Some(to)));
        let target = target.ok_or_else(|| denied(client, Permission::Manage, to))?;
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
        let mut plan =
            Self { route, manifests: Vec::new(), tags: Vec::new(), sizes: BTreeMap::new(), warnings: Vec::new() };
        let mut blocked = 0;
        let mut entries = HashMap::new();
        let read = |last: Option<&(Digest, Option<ManifestRecord>)>| {
            source.manifests_at(u64::MAX, last.map(|(digest, _)| digest), PAGE)
        };
        for row in paging::rows(read) {
            let (digest, Some(record)) = row? else { continue };
            if source.images().has_blocked(digest)? {
                blocked += 1;
                continue;
            }
            if plan.manifests.len() == manifests_max {
                return Err(refused(format_args!(
                    "with {source}, these are more than {MANIFESTS_MAX} manifests: copy fewer repositories at a time"
                )));
            }
            entries.insert(digest, source.images().entries(&record)?);
            plan.add_manifest(rules, digest, record)?;
        }
        for manifest in &mut plan.manifests {
            manifest.depth = depth_of(&manifest.digest, &entries);
        }
        plan.manifests.sort_by_key(|manifest| (manifest.depth, manifest.pushed));
        if blocked > 0 {
            plan.warnings
                .push(format!("{blocked} of the manifests of {source} are blocked, and are left out with their tags"));
        }
        plan.add_tags(rules, tags.into_iter().filter(|(_, record)| entries.contains_key(&record.digest)).collect())?;
        Ok(plan)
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
        self.manifests.push(PlannedManifest { digest, subject: record.subject, blobs, depth: 0, pushed });
        Ok(())
    }

    /// Adds the tags, and warns of those that name another image in the target. The later push of the two stays.
    fn add_tags(&mut self, rules: &Rules, mut tags: Vec<(Tag, TagRecord)>) -> Result<(), HttpError> {
        let target = &self.route.target;
        tags.sort_by_key(|(_, record)| (record.time_ms, record.pushed_revision()));
        let mut moved = Vec::new();
        let mut kept = Vec::new();
        for (tag, record) in tags {
            match target.tag(&tag)?.filter(|present| present.digest != record.digest) {
                Some(present) if !record.is_newer_than(&present) => kept.push(tag.to_string()),
                Some(_) => {
                    if let Some(rule) = rules.forbids_move(target.name(), &tag) {
                        let rule = rule.to_owned();
                        return Err(Refusal::TagImmutable { repository: target.name().clone(), tag, rule }.into());
                    }
                    moved.push(tag.to_string());
                }
                None => {}
            }
            self.tags.push(tag);
        }
        for (tags, fate) in [(moved, "are older there, and move"), (kept, "are newer there, and stay")] {
            if !tags.is_empty() {
                let tags = first_of(&tags, NAMED_MAX);
                self.warnings.push(format!("these tags name other images in {target}. They {fate}: {tags}"));
            }
        }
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
