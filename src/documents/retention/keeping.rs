//! What the retention rules for a repository keep, and how to say that.

use std::time::Duration;

use flotilla_raft::Tag;
use flotilla_raft::rules::GlobMatcher;
use serde::Deserialize;

use crate::values::timestamp;

/// What `keep_newest` counts; default: `tags`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub(crate) enum CountedUnit {
    #[default]
    Tags,
    Images,
}

/// One of the `rules` of a retention document.
#[derive(Debug, Clone)]
pub(crate) struct TagRule {
    pub(super) repositories: GlobMatcher,
    /// The tags that it decides about; empty for all.
    pub(super) selected: Vec<GlobMatcher>,
    pub(crate) unit: CountedUnit,
    pub(crate) newest: usize,
    pub(super) keep_for: Option<Duration>,
    pub(super) keep_pulled: Option<Duration>,
    /// The tags that it keeps by their names.
    pub(super) tags: Vec<GlobMatcher>,
}

impl TagRule {
    /// Whether it decides about a tag.
    pub(crate) fn selects(&self, tag: &Tag) -> bool {
        self.selected.is_empty() || self.selected.iter().any(|pattern| pattern.is_match(tag.as_str()))
    }

    pub(super) fn in_words(&self) -> String {
        let mut kept = Vec::new();
        if self.newest > 0 {
            kept.push(self.newest_in_words());
        }
        if let Some(time) = self.keep_for {
            kept.push(format!("tags pushed in the last {}", timestamp::duration(time)));
        }
        if let Some(time) = self.keep_pulled {
            kept.push(format!("tags pulled in the last {}", timestamp::duration(time)));
        }
        if !self.tags.is_empty() {
            kept.push(format!("tags named {}", any_of(&self.tags)));
        }
        let kept = kept.join(", and ");
        if self.selected.is_empty() {
            return format!("Keeps {kept}.");
        }
        format!("Of the tags named {}, keeps {kept}.", any_of(&self.selected))
    }

    fn newest_in_words(&self) -> String {
        let unit = if self.unit == CountedUnit::Images { "image" } else { "tag" };
        match self.newest {
            1 => format!("the newest {unit}"),
            newest => format!("the newest {newest} {unit}s"),
        }
    }
}

/// What some rules keep together.
pub(crate) struct RetentionPolicy<'a> {
    /// At least one.
    pub(crate) rules: Vec<&'a TagRule>,
    /// Tags that were imported after this time, in milliseconds since the Unix epoch, stay and displace no other.
    pub(crate) imports_until_ms: Option<u64>,
}

impl<'a> RetentionPolicy<'a> {
    pub(super) fn by(rules: Vec<&'a TagRule>, imports_until_ms: Option<u64>) -> Option<Self> {
        if rules.is_empty() { None } else { Some(Self { rules, imports_until_ms }) }
    }

    /// The rules that decide about a tag; `None` if there are none, so that it stays.
    pub(crate) fn for_tag(&self, tag: &Tag) -> Option<Self> {
        Self::by(self.rules.iter().copied().filter(|rule| rule.selects(tag)).collect(), self.imports_until_ms)
    }

    /// For how long after a pull a manifest is kept.
    pub(crate) fn pulled(&self) -> Option<Duration> {
        self.rules.iter().filter_map(|rule| rule.keep_pulled).max()
    }

    /// Whether a rule keeps a tag because of its name or its age, which is the time since it last moved.
    pub(crate) fn keeps(&self, tag: &Tag, age: Duration) -> bool {
        self.rules.iter().any(|rule| {
            rule.keep_for.is_some_and(|keep_for| age < keep_for)
                || rule.tags.iter().any(|pattern| pattern.is_match(tag.as_str()))
        })
    }

    /// Why a tag is deleted that all of these rules select.
    pub(crate) fn reason(&self) -> String {
        let mut reasons = Vec::new();
        for rule in self.rules.iter().filter(|rule| rule.newest > 0) {
            let keeps_more = |other: &&TagRule| {
                other.unit == rule.unit
                    && other.newest > rule.newest
                    && any_of(&other.selected) == any_of(&rule.selected)
            };
            let among = if rule.newest == 1 { "" } else { "among " };
            let mut reason = format!("not {among}{}", rule.newest_in_words());
            if !rule.selected.is_empty() {
                reason.push_str(&format!(" of {}", any_of(&rule.selected)));
            }
            if !self.rules.iter().any(keeps_more) && !reasons.contains(&reason) {
                reasons.push(reason);
            }
        }
        if let Some(time) = self.rules.iter().filter_map(|rule| rule.keep_for).max() {
            reasons.push(format!("not pushed for {}", timestamp::duration(time)));
        }
        if let Some(time) = self.pulled() {
            reasons.push(format!("not pulled for {}", timestamp::duration(time)));
        }
        let names = any_of(self.rules.iter().flat_map(|rule| &rule.tags));
        if !names.is_empty() {
            reasons.push(format!("not named {names}"));
        }
        reasons.join(" and ")
    }

    /// Which tags are deleted, in full sentences.
    pub(crate) fn in_words(&self) -> String {
        if self.rules.iter().all(|rule| rule.selected.is_empty()) {
            return format!("Deletes tags that are {}.", self.reason());
        }
        let rules = Vec::from_iter(self.rules.iter().map(|rule| rule.in_words())).join(" ");
        format!("{rules} Deletes the other tags that these rules select.")
    }
}

fn any_of<'a>(patterns: impl IntoIterator<Item = &'a GlobMatcher>) -> String {
    Vec::from_iter(patterns.into_iter().map(GlobMatcher::as_str)).join(" or ")
}
