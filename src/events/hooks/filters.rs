//! Compares the filters of a hook with the tags that exist. A hook that never gets an event never fails, so nothing else would
//! show a mistake in them.

use flotilla_raft::{Registry, RepositoryName};
use flotilla_storage::StorageError;

use crate::documents::Document;
use crate::documents::content::DocumentContent;
use crate::documents::hook::Hook;
use crate::documents::in_force::InForce;

/// The most repositories, and the most tags, that are read for one hook. With more, there is no warning.
const ROWS_MAX: usize = 10_000;

/// The warning about a document, if it is a hook whose filters no tag passes. Does blocking I/O.
pub(crate) fn filter_warning(
    document: &Document,
    registry: &Registry,
    documents: &InForce,
) -> Result<Option<String>, StorageError> {
    let DocumentContent::Hook(hook) = &document.content else { return Ok(None) };
    filter_mismatch(hook, registry, documents)
}

/// Why no existing tag passes the filters of a hook; `None` if one does, or if there is none to compare. Does blocking I/O.
pub(crate) fn filter_mismatch(
    hook: &Hook,
    registry: &Registry,
    documents: &InForce,
) -> Result<Option<String>, StorageError> {
    if !hook.filters_tags() {
        return Ok(None);
    }
    let mut repositories = registry.repositories(None, ROWS_MAX)?;
    let Some(first) = repositories.first().cloned() else { return Ok(None) };
    if repositories.len() == ROWS_MAX {
        return Ok(None);
    }

    repositories.retain(|repository| hook.matches_repository(repository));
    if repositories.is_empty() {
        return Ok(Some(format!(
            "repositories: no repository matches yet. A pattern must match a whole name, such as {first}: compare it with \
             `flotilla repository list`"
        )));
    }
    if !hook.includes_cache
        && let Ok(settings) = documents.settings(registry)
    {
        repositories.retain(|repository| settings.upstreams.iter().all(|it| it.remote(repository).is_none()));
        if repositories.is_empty() {
            return Ok(Some("only repositories of upstreams match so far: for their events, set `cache: true`".into()));
        }
    }
    tag_mismatch(hook, registry, &repositories)
}

fn tag_mismatch(
    hook: &Hook,
    registry: &Registry,
    repositories: &[RepositoryName],
) -> Result<Option<String>, StorageError> {
    let mut example = None;
    let mut matches_signature = false;
    let mut rows_left = ROWS_MAX;
    for repository in repositories {
        let tags = registry.tags(repository, None, rows_left)?;
        if tags.len() >= rows_left || tags.iter().any(|tag| hook.covers(repository, tag)) {
            return Ok(None);
        }
        rows_left -= tags.len();
        matches_signature |= tags.iter().any(|tag| hook.matches_tag(tag));
        if let Some(tag) = tags.last() {
            example = Some(format!("{tag} in {repository}"));
        }
    }
    if matches_signature {
        return Ok(Some("only tags of signatures match so far: for their events, set `signatures: true`".into()));
    }
    Ok(example.map(|example| format!("tags: no tag matches yet. A pattern must match a whole tag, such as {example}")))
}
