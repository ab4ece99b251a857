//! What an import could not copy.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::sync::Arc;

use anyhow::anyhow;
use flotilla_storage::Digest;
use parking_lot::Mutex;

use super::console::Console;
use crate::client::api::GaveUp;
use crate::values::text::counted;

/// Collects what could not be copied. Clones share it.
///
/// An error with the context [`GaveUp`] concerns everything that is left, because one of the registries is away. All others
/// concern one image or list.
#[derive(Clone, Default)]
pub(super) struct Missing(Arc<Mutex<Noted>>);

#[derive(Default)]
struct Noted {
    /// A line for each image or list that has a reason of its own.
    lines: Vec<String>,
    /// A line for each image whose signatures could not be listed.
    unknown: BTreeMap<String, String>,
    /// A line for each image that the registry accepted although a part of it is lost.
    incomplete: BTreeSet<String>,
    /// Images without some blobs, which the exported registry probably never had.
    doubtful: BTreeSet<String>,
    /// Why nothing else can be copied.
    end: Option<String>,
    /// The line for the first one that was affected by the end, and the number of others.
    left: Option<(String, usize)>,
}

impl Missing {
    /// Notes that something was not copied.
    pub(super) fn note(&self, name: impl Display, error: &anyhow::Error) {
        let mut noted = self.0.lock();
        let line = format!("{name} was not imported: {error:#}");
        match &mut noted.left {
            _ if !error.is::<GaveUp>() => noted.lines.push(line),
            Some((_, others)) => *others += 1,
            none => *none = Some((line, 0)),
        }
    }

    /// Notes that an image may have signatures that were not copied.
    pub(super) fn note_unknown_signatures(&self, image: &str, error: &anyhow::Error) {
        let line = || format!("the signatures of {image} are unknown: {error:#}");
        self.0.lock().unknown.entry(image.to_owned()).or_insert_with(line);
    }

    /// Notes that an image was imported without a part that its source should have.
    pub(super) fn note_incomplete(&self, image: String, source: impl Display, part: &Digest) {
        self.0.lock().incomplete.insert(format!("{image} is incomplete: neither {source} nor the registry has {part}"));
    }

    /// Notes that an image lacks blobs which need not be lost. That is no failure.
    pub(super) fn note_doubtful(&self, image: String) {
        self.0.lock().doubtful.insert(image);
    }

    /// Returns what was found, or notes that it was not copied.
    pub(super) fn or_note<T>(&self, name: impl Display, found: anyhow::Result<T>) -> Option<T> {
        found.map_err(|error| self.note(name, &error)).ok()
    }

    /// From now on, nothing else can be copied.
    pub(super) fn end(&self, reason: &anyhow::Error) {
        self.0.lock().end.get_or_insert_with(|| reason.root_cause().to_string());
    }

    pub(super) fn check_end(&self) -> anyhow::Result<()> {
        self.0.lock().end.as_ref().map_or(Ok(()), |reason| Err(anyhow!("{reason}").context(GaveUp::AtOnce)))
    }

    /// Whether something was left out because the source or the registry was away.
    pub(super) fn has_given_up(&self) -> bool {
        self.0.lock().left.is_some()
    }

    pub(super) fn is_empty(&self) -> bool {
        let noted = self.0.lock();
        noted.lines.is_empty() && noted.unknown.is_empty() && noted.incomplete.is_empty() && noted.left.is_none()
    }

    /// Reports what was not copied.
    pub(super) fn report(&self, console: &dyn Console) {
        let noted = self.0.lock();
        if let Some(first) = noted.doubtful.first() {
            console.warn(&format!(
                "warning: the archive lacks blobs of {}, such as {first}. A cache only has the blobs that were pulled",
                counted(noted.doubtful.len(), "image")
            ));
        }
        noted.lines.iter().chain(&noted.incomplete).chain(noted.unknown.values()).for_each(|line| console.warn(line));
        if let Some((first, others)) = &noted.left {
            console.warn(first);
            if *others > 0 {
                console.warn(&format!("not imported for the same reason: {}", counted(*others, "more image")));
            }
        }
    }
}
