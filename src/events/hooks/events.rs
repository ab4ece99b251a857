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
    /// Since the Unix epoch.
    pub(super) time: Duration,
    pub(super) provenance: Provenance,
}

/// What an event concerns.
#[derive(Debug, Clone)]
pub(super) enum About {
    /// `digest` is `None` if the tag was deleted, and `previous` if it is new.
    Tag { repository: RepositoryName, tag: Tag, digest: Option<Digest>, previous: Option<Digest> },
    /// `block` is `None` if it was lifted.
    Block { name: String, block: Option<Box<Block>> },
}

impl HookEvent {
    /// A copied change is announced under the account that has first made it.
    fn new(place: Place, kind: EventType, about: About, actor: &str, time_ms: u64, provenance: Provenance) -> Self {
        let actor = actor::original(actor).to_owned();
        Self { place, kind, about, actor, time: Duration::from_millis(time_ms), provenance }
    }

    /// Whether a hook wants it. Without settings, no repository belongs to the cache.
    fn passes(&self, hook: &Hook, settings: Option<&Settings>) -> bool {
        let is_covered = match &self.about {
            About::Tag { repository, tag, .. } => {
                let mut upstreams = settings.iter().flat_map(|settings| settings.upstreams.iter());
                hook.covers(repository, tag)
                    && (hook.includes_cache || !upstreams.any(|upstream| upstream.remote(repository).is_some()))
            }
            About::Block { .. } => true,
        };
        let is_announced = match self.provenance {
            Provenance::Own => true,
            Provenance::Copied(_) | Provenance::Compared => hook.includes_copies(),
            Provenance::FirstComparison => false,
        };
        is_covered && is_announced && hook.events.contains(&self.kind)
    }
}

/// The earlier versions of a document, with the revisions at which each was in force. `None` stands for one that is deleted,
/// unreadable or forgotten.
struct Superseded<T>(Vec<(Range<u64>, Option<T>)>);

impl<T> Superseded<T> {
    fn read(
        registry: &Registry,
        name: &DocumentName,
        revisions: &Range<u64>,
        parse: fn(&str) -> Option<T>,
    ) -> Result<Self, StorageError> {
        let mut versions = Vec::new();
        let mut until = registry.document_version(name, None)?.map_or(0, |(began, _)| began);
        while until > revisions.start {
            let version = registry.document_version(name, Some(until))?;
            let (began, text) = version.map_or((0, None), |(began, version)| (began, version.text));
            if began < revisions.end {
                versions.push((began..until, text.as_deref().and_then(parse)));
            }
            until = began;
        }
        Ok(Self(versions))
    }

    /// `None` if the current version was in force already.
    fn at(&self, revision: u64) -> Option<Option<&T>> {
        self.0.iter().find(|(revisions, _)| revisions.contains(&revision)).map(|(_, content)| content.as_ref())
    }
}

/// The next events of a hook.
pub(super) struct Pending {
    /// The stored cursor; `None` if the hook has been deleted.
    pub(super) stored: Option<Cursor>,
    pub(super) events: Vec<HookEvent>,
    /// There are no other events up to here.
    pub(super) end: Place,
    /// Whether there were any changes, wanted or not.
    pub(super) has_changes: bool,
    /// Whether further changes follow.
    pub(super) has_more: bool,
    /// The changes up to this revision have been forgotten.
    pub(super) floor: u64,
    /// Changes of blocks up to this revision may have been forgotten; 0 if the hook does not want them.
    pub(super) blocks_floor: u64,
}

/// The events after a place, or after the stored cursor if that is further. `applied` must have been applied. Does blocking I/O.
pub(super) fn pending(
    registry: &Registry,
    documents: &InForce,
    (name, hook): (&DocumentName, &Hook),
    after: Place,
    applied: u64,
) -> Result<Pending, StorageError> {
    let stored = registry.cursor(name)?;
    let after = stored.as_ref().map_or(after, |stored| after.max(stored.place));
    let mut changes = registry.changes(after, BATCH_MAX)?;
    changes.retain(|(place, _)| place.revision <= applied);
    let last = changes.last().map(|(place, _)| *place).filter(|_| changes.len() == BATCH_MAX);
    let end = last.unwrap_or(Place::after(applied)).max(after);
    let has_blocks = Place::after(registry.kind_revision(DocumentKind::Block)?) > after;
    let has_changes = has_blocks || !changes.is_empty();
    let mut events = if has_blocks { of_blocks(registry, after, end)? } else { Vec::new() };
    for (place, Change { what, repository, tag, digest, previous, actor, time_ms, notes }) in changes {
        let Some(tag) = tag else { continue };
        let kind = if what == Changed::TagPut { EventType::TagPut } else { EventType::TagDelete };
        let about = About::Tag { repository, tag, digest, previous };
        events.push(HookEvent::new(place, kind, about, &actor, time_ms, notes.provenance));
    }
    events.retain(|event| event.passes(hook, None));
    if !events.is_empty() {
        // What an event is follows from the documents of its time. Otherwise, a new upstream would drop a push that is waiting,
        // and a wider filter would send whatever lies behind the stored cursor.
        let revisions = after.revision..end.revision + 1;
        let hooks = Superseded::read(registry, name, &revisions, |text| Hook::parse(text).ok())?;
        let settings = DocumentName::default_of(DocumentKind::Settings);
        let settings = Superseded::read(registry, &settings, &revisions, |text| Settings::parse(text).ok())?;
        let current = documents.settings(registry).ok();
        events.retain(|event| {
            let then = settings.at(event.place.revision).unwrap_or(current.as_deref());
            event.passes(hook, then)
                && hooks.at(event.place.revision).flatten().is_none_or(|hook| event.passes(hook, then))
        });
    }
    events.sort_by_key(|event| event.place);
    // Read last, because changes may have been forgotten in the meantime.
    let floor = registry.changes_floor()?;
    let wants_blocks = hook.events.contains(&EventType::BlockPut) || hook.events.contains(&EventType::BlockDelete);
    let blocks_floor = if wants_blocks { registry.blocks_floor()? } else { 0 };
    Ok(Pending { stored, events, end, has_changes, has_more: last.is_some(), floor, blocks_floor })
}

/// The changes of blocks between two places. Their revisions change no tags, so they are numbered from 0, by name.
fn of_blocks(registry: &Registry, after: Place, end: Place) -> Result<Vec<HookEvent>, StorageError> {
    let mut events: Vec<HookEvent> = Vec::new();
    for name in registry.document_names()?.into_iter().filter(|name| name.kind() == DocumentKind::Block) {
        let mut before = end.revision.checked_add(1);
        while let Some((revision, DocumentVersion { text, time_ms, actor, provenance })) =
            registry.document_version(&name, before)?.filter(|(revision, _)| Place::after(*revision) > after)
        {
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
