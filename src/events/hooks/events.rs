//! Reads the events that a hook has not sent yet.

use std::ops::Range;
use std::time::Duration;

use flotilla_raft::{
    Change, Changed, Cursor, DocumentKind, DocumentName, DocumentVersion, Place, Provenance, Registry, RepositoryName,
    Tag, actor,
};
use flotilla_storage::{Digest, StorageError};

use crate::documents::block::Block;
use crate::documents::hook::{EventType, Hook};
use crate::documents::in_force::InForce;
use crate::documents::settings::Settings;
use crate::events::watch::BATCH_MAX;

/// Something that a hook reports.
#[derive(Debug, Clone)]
pub(super) struct HookEvent {
    pub(super) place: Place,
    pub(super) kind: EventType,
    pub(super) about: About,
    pub(super) actor: String,
    /// When the change was made, as the time since the Unix epoch.
    pub(super) time: Duration,
    pub(super) provenance: Provenance,
}

/// What an event concerns.
#[derive(Debug, Clone)]
pub(super) enum About {
    /// A change of a tag. `digest` is `None` if the tag was deleted, and `previous` is `None` if the tag is new.
    Tag { repository: RepositoryName, tag: Tag, digest: Option<Digest>, previous: Option<Digest> },
    /// A change of a block. `block` is `None` if the block was lifted.
    Block { name: String, block: Option<Box<Block>> },
}

impl HookEvent {
    /// Creates an event. A copied change is reported under the account that originally made it.
    fn new(place: Place, kind: EventType, about: About, actor: &str, time_ms: u64, provenance: Provenance) -> Self {
        let actor = actor::original(actor).to_owned();
        Self { place, kind, about, actor, time: Duration::from_millis(time_ms), provenance }
    }

    /// Whether the event passes the filters of a hook. Without `settings`, no repository counts as cached.
    fn passes(&self, hook: &Hook, settings: Option<&Settings>) -> bool {
        let is_covered = match &self.about {
            About::Tag { repository, tag, .. } => {
                let is_cached = |settings: &Settings| {
                    settings.upstreams.iter().any(|upstream| upstream.remote(repository).is_some())
                };
                hook.covers(repository, tag) && (hook.includes_cache || !settings.is_some_and(is_cached))
            }
            About::Block { .. } => true,
        };
        let is_announced = match self.provenance {
            Provenance::Own => true,
            Provenance::Copied(_) | Provenance::Compared => hook.includes_copies,
            Provenance::FirstComparison => false,
        };
        is_covered && is_announced && hook.events.contains(&self.kind)
    }
}

/// The earlier versions of a document.
struct Superseded<T> {
    versions: Vec<SupersededVersion<T>>,
}

/// A version of a document that a newer version has replaced.
struct SupersededVersion<T> {
    /// The revisions at which the version was in force.
    revisions: Range<u64>,
    /// `None` if the document was deleted, or if the version is unreadable or forgotten.
    content: Option<T>,
}

impl<T> Superseded<T> {
    /// Reads the earlier versions of a document that were in force at any of `revisions`.
    fn read(
        registry: &Registry,
        name: &DocumentName,
        revisions: &Range<u64>,
        parse: fn(&str) -> Option<T>,
    ) -> Result<Self, StorageError> {
        let mut versions = Vec::new();
        let mut until = registry.document_version(name, None)?.map_or(0, |(began, _)| began);
        while until > revisions.start {
            let (began, text) = match registry.document_version(name, Some(until))? {
                Some((began, version)) => (began, version.text),
                None => (0, None),
            };
            if began < revisions.end {
                let content = text.as_deref().and_then(parse);
                versions.push(SupersededVersion { revisions: began..until, content });
            }
            until = began;
        }
        Ok(Self { versions })
    }

    /// The version that was in force at a revision; `None` if that is the current version.
    fn at(&self, revision: u64) -> Option<&SupersededVersion<T>> {
        self.versions.iter().find(|version| version.revisions.contains(&revision))
    }
}

/// The next events of a hook.
pub(super) struct Pending {
    /// The stored cursor; `None` if the hook has been deleted.
    pub(super) stored: Option<Cursor>,
    pub(super) events: Vec<HookEvent>,
    /// The place up to which `events` is complete.
    pub(super) end: Place,
    /// Whether there were any changes, including changes that the hook does not want.
    pub(super) has_changes: bool,
    /// Whether further changes follow after `end`.
    pub(super) has_more: bool,
    /// The changes up to this revision have been forgotten.
    pub(super) floor: u64,
    /// Changes of blocks up to this revision may have been forgotten; 0 if the hook does not want them.
    pub(super) blocks_floor: u64,
}

/// Reads the events of a hook that follow `after`, or that follow the stored cursor if that is further ahead. This node
/// must have applied the revision `applied`. Does blocking I/O.
pub(super) fn pending(
    registry: &Registry,
    documents: &InForce,
    name: &DocumentName,
    hook: &Hook,
    after: Place,
    applied: u64,
) -> Result<Pending, StorageError> {
    let stored = registry.cursor(name)?;
    let after = stored.as_ref().map_or(after, |stored| after.max(stored.place));
    let mut changes = registry.changes(after, BATCH_MAX)?;
    changes.retain(|(place, _)| place.revision <= applied);
    let has_more = changes.len() == BATCH_MAX;
    let end = match changes.last() {
        Some((last, _)) if has_more => after.max(*last),
        _ => after.max(Place::after(applied)),
    };

    let has_blocks = Place::after(registry.kind_revision(DocumentKind::Block)?) > after;
    let has_changes = has_blocks || !changes.is_empty();
    let mut events = if has_blocks { block_events(registry, after, end)? } else { Vec::new() };
    for (place, Change { what, repository, tag, digest, previous, actor, time_ms, notes }) in changes {
        let Some(tag) = tag else { continue };
        let kind = if what == Changed::TagPut { EventType::TagPut } else { EventType::TagDelete };
        let about = About::Tag { repository, tag, digest, previous };
        events.push(HookEvent::new(place, kind, about, &actor, time_ms, notes.provenance));
    }

    events.retain(|event| event.passes(hook, None));
    if !events.is_empty() {
        // Each event is also judged by the documents that were in force at its revision. Otherwise, a new upstream
        // would drop a push that is waiting, and a wider filter would send old changes that follow the stored cursor.
        let revisions = after.revision..end.revision + 1;
        let earlier_hooks = Superseded::read(registry, name, &revisions, |text| Hook::parse(text).ok())?;
        let settings_name = DocumentName::default_of(DocumentKind::Settings);
        let earlier_settings =
            Superseded::read(registry, &settings_name, &revisions, |text| Settings::parse(text).ok())?;
        let current_settings = documents.settings(registry).ok();
        events.retain(|event| {
            let settings = match earlier_settings.at(event.place.revision) {
                Some(version) => version.content.as_ref(),
                None => current_settings.as_deref(),
            };
            let earlier_hook = earlier_hooks.at(event.place.revision).and_then(|version| version.content.as_ref());
            event.passes(hook, settings) && earlier_hook.is_none_or(|earlier| event.passes(earlier, settings))
        });
    }
    events.sort_by_key(|event| event.place);

    // The floors are read last, because changes may have been forgotten in the meantime.
    let floor = registry.changes_floor()?;
    let wants_blocks = hook.events.contains(&EventType::BlockPut) || hook.events.contains(&EventType::BlockDelete);
    let blocks_floor = if wants_blocks { registry.blocks_floor()? } else { 0 };
    Ok(Pending { stored, events, end, has_changes, has_more, floor, blocks_floor })
}

/// Reads the changes of blocks between two places. A revision that changes blocks changes no tags, so its events are
/// numbered from 0, in the order of the blocks' names.
fn block_events(registry: &Registry, after: Place, end: Place) -> Result<Vec<HookEvent>, StorageError> {
    let mut events: Vec<HookEvent> = Vec::new();
    for name in registry.document_names_of(DocumentKind::Block)? {
        let mut before = end.revision.checked_add(1);
        while let Some((revision, version)) = registry.document_version(&name, before)?
            && Place::after(revision) > after
        {
            let DocumentVersion { text, time_ms, actor, provenance } = version;
            before = Some(revision);
            let number = events.iter().filter(|event| event.place.revision == revision).count() as u32;
            let kind = if text.is_some() { EventType::BlockPut } else { EventType::BlockDelete };
            let block = text.and_then(|text| Block::parse(&text).ok()).map(Box::new);
            let about = About::Block { name: name.name().to_owned(), block };
            events.push(HookEvent::new(Place { revision, number }, kind, about, &actor, time_ms, provenance));
        }
    }
    events.retain(|event| after < event.place && event.place <= end);
    Ok(events)
}
