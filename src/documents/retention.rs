//! The documents `retention/NAME`: which tags are kept, and how large repositories may become. They delete nothing in
//! repositories that no rule covers.

pub(crate) mod form;
mod keeping;

use std::time::Duration;

use bytesize::ByteSize;
use flotilla_raft::RepositoryName;
use flotilla_raft::rules::{GlobMatcher, QUOTA_DEPTH, Quota, Retained, SpaceRules};
use flotilla_raft::second_site::FollowScope;
use serde::Deserialize;

use super::delegation::{self, Delegation, Part};
use super::retention_copy::CopyReach;
#[cfg(test)]
use super::stand_ins;
use super::teams::{Paths, Team, Teams};
use super::{InvalidDocument, check_time, yaml};
use crate::values::patterns::{self, Names, compile_pattern};
use crate::values::syntax::{or_empty, present};
use crate::values::timestamp;
use crate::values::{duration, size};

pub(crate) use keeping::{CountedUnit, RetentionPolicy, TagRule};

/// The maximum number of quotas: two for each delegation.
const QUOTAS_MAX: usize = 2000;

/// The maximum number of rules, and of tag patterns in one of them.
pub(crate) const LIST_MAX: usize = 100;

/// The most tags of a repository that a rule can keep because they are the newest.
const NEWEST_MAX: usize = 10_000;

/// Which tags are kept, and how large repositories may become.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(super) struct Written {
    #[serde(rename = "kind")]
    #[cfg_attr(test, schema(ignore))]
    _kind: serde::de::IgnoredAny,
    /// Leave this out for the default document. A named one only has effect within the paths that `delegations` gives it.
    #[cfg_attr(test, schema(value_type = Option<stand_ins::Name>))]
    name: Option<String>,
    /// Only in the default document: the named documents, with their paths.
    delegations: Option<Vec<Delegation>>,
    /// Which tags to keep. A tag is deleted if some rules select it, and none of these keeps it.
    /// Each rule needs at least one of the `keep_` fields.
    #[serde(default, deserialize_with = "or_empty")]
    rules: Vec<WrittenRule>,
    /// How many scans of each image to keep. These rules delete no tags, and nothing but scans.
    scans: Option<Vec<WrittenScanRule>>,
    /// Only in the default document: limits for the size of repositories.
    #[serde(default, deserialize_with = "or_empty")]
    quotas: Vec<WrittenQuota>,
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct WrittenRule {
    /// The repositories that the rule covers.
    #[cfg_attr(test, schema(value_type = stand_ins::Glob))]
    repositories: String,
    /// Only decide about the tags that match this pattern, or one in this list; default: all. Of the images without a tag,
    /// the rule then only deletes those whose last tag matched.
    #[serde(default, deserialize_with = "one_or_several")]
    #[cfg_attr(test, schema(schema_with = tags_schema))]
    tags: Option<Vec<String>>,
    /// What `keep_newest` counts; default: `tags`. With `images`, the newest images keep all their selected tags.
    #[serde(default, deserialize_with = "present")]
    #[cfg_attr(test, schema(inline))]
    count: Option<CountedUnit>,
    /// Keep this many tags in each repository: those that were pushed or moved last.
    #[serde(default)]
    #[cfg_attr(test, schema(default = usize::default))]
    keep_newest: usize,
    /// Keep tags for this long after they were last pushed or moved.
    #[serde(default, deserialize_with = "optional_duration")]
    #[cfg_attr(test, schema(value_type = Option<stand_ins::DurationText>))]
    keep_for: Option<Duration>,
    /// Keep tags for this long after their image was last pulled.
    #[serde(default, deserialize_with = "optional_duration")]
    #[cfg_attr(test, schema(value_type = Option<stand_ins::DurationText>))]
    keep_pulled: Option<Duration>,
    /// Keep the tags that match one of these patterns.
    #[serde(default)]
    #[cfg_attr(test, schema(value_type = Vec<stand_ins::Glob>))]
    keep_tags: Vec<String>,
    /// How long deleted images can be restored, if that is less than `history` in the settings.
    #[serde(default, deserialize_with = "optional_duration")]
    #[cfg_attr(test, schema(value_type = Option<stand_ins::DurationText>))]
    history: Option<Duration>,
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct WrittenScanRule {
    /// The repositories that the rule covers.
    #[cfg_attr(test, schema(value_type = stand_ins::Glob))]
    repositories: String,
    /// Keep this many scans of each image by each signer, tool and platform. If several rules cover a repository, the
    /// highest number counts.
    #[cfg_attr(test, schema(minimum = 1))]
    keep_newest: usize,
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct WrittenQuota {
    /// The repository with this name and all below it together, as in a delegation.
    #[serde(default, deserialize_with = "present")]
    path: Option<String>,
    /// Instead of `path`: only one repository, or with `PATH/**` only those below a path.
    repositories: Option<String>,
    /// Their maximum size. Beyond it, pushes are refused.
    #[serde(deserialize_with = "size::deserialize")]
    #[cfg_attr(test, schema(value_type = stand_ins::SizeText))]
    limit: ByteSize,
}

/// Reads a text, or a list of them. An empty field must not select all tags, so it is refused.
fn one_or_several<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Option<Vec<String>>, D::Error> {
    struct TagsVisitor;

    impl<'de> serde::de::Visitor<'de> for TagsVisitor {
        type Value = Vec<String>;

        fn expecting(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            out.write_str("a pattern in quotes, such as \"pr-*\", or a list of them")
        }

        fn visit_str<E>(self, pattern: &str) -> Result<Self::Value, E> {
            Ok(vec![pattern.to_owned()])
        }

        // Asking for texts keeps `1.10` and `on` as they are written.
        fn visit_seq<A: serde::de::SeqAccess<'de>>(self, patterns: A) -> Result<Self::Value, A::Error> {
            Vec::deserialize(serde::de::value::SeqAccessDeserializer::new(patterns))
        }
    }

    deserializer.deserialize_any(TagsVisitor).map(Some)
}

#[cfg(test)]
fn tags_schema() -> utoipa::openapi::OneOfBuilder {
    use utoipa::PartialSchema;
    let description = "Only decide about the tags that match this pattern, or one in this list; default: all.";
    utoipa::openapi::OneOfBuilder::new()
        .item(String::schema())
        .item(Vec::<String>::schema())
        .description(Some(description))
}

fn optional_duration<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Option<Duration>, D::Error> {
    duration::deserialize(deserializer).map(Some)
}

/// The rules of a document, or those in force of all of them.
#[derive(Debug, Clone, Default)]
pub(crate) struct RetentionRules {
    rules: Vec<TagRule>,
    /// How many scans are kept in which repositories; `None` if the document does not have the field.
    scans: Option<Vec<(GlobMatcher, usize)>>,
    /// The rules that every node must apply in the same way.
    pub(crate) space: SpaceRules,
    pub(super) part: Part,
    /// The paths outside which nothing is looked at; `None` for no such limit.
    within: Option<Paths>,
    /// The paths in which nothing is looked at.
    except: Paths,
    /// If the document is a copy from another site: the repositories for which it may delete.
    copy: Option<CopyReach>,
    /// The teams whose copies wait for an administrator. Their paths are in `except`.
    pub(crate) paused: Vec<Team>,
    /// Tags that were imported after this time, in milliseconds since the Unix epoch, are left alone.
    imports_until_ms: Option<u64>,
}

impl RetentionRules {
    /// Parses a stored document. A pattern for tags that can match nothing, which earlier releases accepted, keeps what it
    /// was probably meant for.
    ///
    /// # Errors
    /// It is invalid. The message contains the position.
    pub(crate) fn parse(text: &str) -> Result<Self, InvalidDocument> {
        Self::read(text, false)
    }

    /// Parses a document. If it `is_new`, each pattern must be able to match something.
    ///
    /// # Errors
    /// It is invalid. The message contains the position.
    pub(super) fn read(text: &str, is_new: bool) -> Result<Self, InvalidDocument> {
        let Written { name, delegations, rules, scans, quotas, .. } = yaml(text)?;
        if let Some(number) = delegations.iter().flatten().position(|delegation| delegation.owners.is_some()) {
            return Err(InvalidDocument(format!(
                "delegations[{number}].owners: name them in the access document, whose entry then also delegates retention"
            )));
        }
        let part = Part::new(name, delegations)?;
        if part.name.is_some() && !quotas.is_empty() {
            return Err(InvalidDocument("quotas: only the document without a name can have them".into()));
        }
        for (list, count, limit) in [
            ("rules", rules.len(), LIST_MAX),
            ("scans", scans.iter().flatten().count(), LIST_MAX),
            ("quotas", quotas.len(), QUOTAS_MAX),
        ] {
            if count > limit {
                return Err(InvalidDocument(format!("{list}: at most {limit} are allowed")));
            }
        }
        let rules = rules.into_iter().enumerate().map(|(number, rule)| {
            rule.compiled(is_new).map_err(|reason| InvalidDocument(format!("rules[{number}].{reason}")))
        });
        let quotas = quotas.into_iter().enumerate().map(|(number, quota)| {
            quota.checked().map_err(|reason| InvalidDocument(format!("quotas[{number}].{reason}")))
        });
        let (rules, retained) = rules.collect::<Result<_, _>>()?;
        let scan_rule = |(number, rule): (usize, WrittenScanRule)| {
            rule.compiled().map_err(|reason| InvalidDocument(format!("scans[{number}].{reason}")))
        };
        let scans = scans.map(|scans| scans.into_iter().enumerate().map(scan_rule).collect()).transpose()?;
        let space = SpaceRules { retained, quotas: quotas.collect::<Result<_, _>>()? };
        Ok(Self { rules, scans, space, part, copy: CopyReach::in_text(text), ..Self::default() })
    }

    /// The rules of the default document, and then those of the others within their paths. `teams` are those of the
    /// access document.
    pub(super) fn merged(documents: &[&Self], teams: &Teams) -> Self {
        let default = documents.iter().find(|document| document.part.name.is_none());
        let mut merged = default.map(|default| Self::clone(default)).unwrap_or_default();
        let listed = std::mem::take(&mut merged.part).teams;
        let teams = delegation::of_retention(&listed, teams);
        let shortest_ms = merged.space.retained.iter().filter_map(|retained| retained.history_ms).min();
        let mut extra = Vec::new();
        for document in documents {
            let Self { rules, scans, space, part, copy, .. } = document;
            let Some(team) = part.name.as_deref().and_then(|name| teams.get(name)) else { continue };
            let patterns = document.patterns();
            let in_paths = patterns.iter().map(|(_, pattern)| pattern.as_str()).filter(|it| team.paths.covers(it));
            if copy.as_ref().is_some_and(|reach| !reach.allows(in_paths)) {
                merged.paused.push(team.clone());
                team.paths.iter().for_each(|path| merged.except.insert(path));
                extra.extend(team.paths.patterns().iter().map(|pattern| Retained::full_history(pattern)));
                continue;
            }

            for rule in scans.iter().flatten().filter(|(pattern, _)| team.paths.covers(pattern.as_str())) {
                merged.scans.get_or_insert_default().push(rule.clone());
            }
            for (rule, retained) in rules.iter().zip(&space.retained) {
                if !team.paths.covers(retained.pattern()) {
                    continue;
                }
                // The longest history counts, so an owner's rule would override what an administrator has written. A
                // document that counted before its team had owners keeps its say, or that step would erase images.
                let mut has_say = retained.history_ms.is_some() || listed.get(&team.name).is_some();
                let mut history_ms = retained.history_ms;
                if copy.is_some() {
                    // A copy can only undo a shorter history, or the other site could erase the history of this one.
                    has_say &= shortest_ms.is_some_and(|shortest_ms| history_ms.is_none_or(|own| own > shortest_ms));
                    history_ms = None;
                }
                if !has_say {
                    history_ms = Some(Retained::NO_SAY);
                }
                merged.rules.push(rule.clone());
                merged.space.retained.push(Retained { history_ms, ..retained.clone() });
                // By this, apply knows where owners decide what is deleted.
                if has_say && team.owners.is_some() {
                    extra.push(Retained::new(retained.pattern(), &rule.selected, Some(Retained::NO_SAY)));
                }
            }
        }
        merged.space.retained.extend(extra);
        merged
    }

    /// Whether the document is a copy from another site.
    pub(super) fn is_copy(&self) -> bool {
        self.copy.is_some()
    }

    /// The number of rules for tags that a plan with these rules looks at.
    pub(crate) fn count(&self) -> usize {
        self.rules.iter().filter(|rule| self.looks_at(rule.repositories.as_str())).count()
    }

    /// Whether any of the rules that [`Self::count`] counts has `keep_pulled`.
    pub(crate) fn keeps_pulled(&self) -> bool {
        self.rules.iter().any(|rule| rule.keep_pulled.is_some() && self.looks_at(rule.repositories.as_str()))
    }

    /// The same rules, for a plan that only looks at some paths.
    pub(crate) fn within(self, paths: Paths) -> Self {
        Self { within: Some(paths), ..self }
    }

    /// Whether a plan with these rules only looks at some paths.
    pub(crate) fn is_within_paths(&self) -> bool {
        self.within.is_some()
    }

    /// The same rules, for a run that leaves some paths alone, and the tags that were imported after a time.
    pub(crate) fn except(mut self, paths: Paths, imports_until_ms: u64) -> Self {
        paths.iter().for_each(|path| self.except.insert(path));
        Self { imports_until_ms: Some(imports_until_ms), ..self }
    }

    /// Whether any rule decides about tags.
    pub(crate) fn limits_tags(&self) -> bool {
        !self.rules.is_empty()
    }

    /// Whether a plan or a run with these rules looks at a repository, or at all that a pattern matches.
    pub(crate) fn looks_at(&self, pattern: &str) -> bool {
        self.within.as_ref().is_none_or(|paths| paths.covers(pattern)) && !self.except.covers(pattern)
    }

    /// Whether a rule may cover a repository in a scope.
    pub(crate) fn may_reach(&self, scope: &FollowScope) -> bool {
        self.patterns().iter().any(|(_, pattern)| match pattern.split_once(['*', '?', '{', '[']) {
            Some((fixed, _)) if scope.0.iter().any(|followed| followed.starts_with(fixed)) => true,
            _ => scope.covers(pattern),
        })
    }

    /// The patterns for repositories, each after its place.
    pub(crate) fn patterns(&self) -> Vec<(String, String)> {
        let rules = Vec::from_iter(self.space.retained.iter().map(|rule| rule.pattern().to_owned()));
        let rules = super::numbered("rules", &rules, |pattern| pattern);
        let scans = Vec::from_iter(self.scans.iter().flatten().map(|(pattern, _)| pattern.as_str().to_owned()));
        let scans = super::numbered("scans", &scans, |pattern| pattern);
        let mut all = [rules, scans].concat();
        for (number, quota) in self.space.quotas.iter().enumerate() {
            match quota.folder() {
                Some(path) if quota.covers_own_name() => {
                    all.extend(
                        [path.to_owned(), format!("{path}/**")].map(|it| (format!("quotas[{number}].path"), it)),
                    );
                }
                _ => all.push((format!("quotas[{number}].repositories"), quota.repositories.clone())),
            }
        }
        all
    }

    /// The rules whose patterns are within some paths: each pattern, and what is kept there in full sentences.
    pub(crate) fn in_words(&self, paths: &Paths) -> Vec<(String, String)> {
        let mut described = Vec::new();
        for (rule, retained) in self.rules.iter().zip(&self.space.retained) {
            let mut words = rule.in_words();
            if let Some(history_ms) = retained.history_ms.filter(|time_ms| *time_ms != Retained::NO_SAY) {
                let history = timestamp::duration(Duration::from_millis(history_ms));
                words.push_str(&format!(" Deleted images can be restored for up to {history}."));
            }
            described.push((retained.pattern().to_owned(), words));
        }
        for (pattern, newest) in self.scans.iter().flatten() {
            let scans = if *newest == 1 { "scan".to_owned() } else { format!("{newest} scans") };
            described.push((pattern.as_str().to_owned(), format!("Keeps the newest {scans} of each image.")));
        }
        described.retain(|(pattern, _)| paths.covers(pattern));
        described
    }

    /// Whether any rule deletes scans.
    pub(crate) fn limits_scans(&self) -> bool {
        self.scans.as_ref().is_some_and(|scans| !scans.is_empty())
    }

    /// How many scans of an image are kept in a repository; `None` for all.
    pub(crate) fn kept_scans(&self, repository: &RepositoryName) -> Option<usize> {
        if !self.looks_at(repository.as_str()) {
            return None;
        }
        let covering = self.scans.iter().flatten().filter(|(pattern, _)| pattern.is_match(repository.as_str()));
        covering.map(|(_, newest)| *newest).max()
    }

    /// What is kept in a repository; `None` if no rule covers it, so that everything stays.
    pub(crate) fn kept(&self, repository: &RepositoryName) -> Option<RetentionPolicy<'_>> {
        let rules = self.rules.iter().filter(|rule| rule.repositories.is_match(repository.as_str()));
        RetentionPolicy::by(rules.collect(), self.imports_until_ms)
    }
}

impl WrittenScanRule {
    fn compiled(self) -> Result<(GlobMatcher, usize), String> {
        if !(1..=NEWEST_MAX).contains(&self.keep_newest) {
            return Err(format!("keep_newest: expected 1 to {NEWEST_MAX}"));
        }
        let pattern = patterns::compile(Names::Repositories, &self.repositories, true);
        Ok((pattern.map_err(|reason| format!("repositories: {reason}"))?, self.keep_newest))
    }
}

impl WrittenQuota {
    fn checked(self) -> Result<Quota, String> {
        let Self { path, repositories, limit } = self;
        let repositories = match (path, repositories) {
            (Some(path), None) => {
                delegation::check_path(&path)?;
                return Ok(Quota::for_path(&path, limit.as_u64()));
            }
            (None, Some(repositories)) => repositories,
            _ => return Err("path: a quota needs either this or `repositories`".to_owned()),
        };
        let path = repositories.strip_suffix("/**").unwrap_or(&repositories);
        let is_name = path.parse::<RepositoryName>().is_ok();
        if !is_name || (path != repositories && path.split('/').count() > QUOTA_DEPTH) {
            return Err(format!(
                "repositories: {repositories:?} must be the name of a repository, or a path of at most {QUOTA_DEPTH} \
                 segments followed by /**. `path` takes any path"
            ));
        }
        Ok(Quota { repositories, bytes: limit.as_u64() })
    }
}

impl WrittenRule {
    fn compiled(self, is_new: bool) -> Result<(TagRule, Retained), String> {
        let Self { repositories, tags, count, keep_newest, keep_for, keep_pulled, keep_tags, history } = self;
        if tags.is_some() && history.is_some() {
            return Err("history: this applies to whole repositories, so a rule with `tags` cannot have it".to_owned());
        }
        if count.is_some() && keep_newest == 0 {
            return Err("count: this only says what keep_newest counts; set that, or remove it".to_owned());
        }
        let selected = tags.as_deref().map(selection).transpose()?.unwrap_or_default();
        let history_ms = history.map(|history| u64::try_from(history.as_millis()).unwrap_or(u64::MAX));
        let retained = Retained::new(&repositories, &selected, history_ms);
        if retained.pattern() != repositories {
            return Err("repositories: remove the control characters".to_owned());
        }

        if keep_newest == 0 && keep_for.is_none() && keep_pulled.is_none() && keep_tags.is_empty() {
            return Err(
                "keep_newest: this rule would keep nothing; set keep_newest, keep_for, keep_pulled or keep_tags"
                    .to_owned(),
            );
        }
        for (place, time) in [("keep_for", keep_for), ("keep_pulled", keep_pulled), ("history", history)] {
            time.map_or(Ok(()), |time| check_time(place, time)).map_err(|error| error.to_string())?;
        }
        if keep_newest > NEWEST_MAX {
            return Err(format!("keep_newest: at most {NEWEST_MAX} are allowed"));
        }
        if keep_tags.len() > LIST_MAX {
            return Err(format!("keep_tags: at most {LIST_MAX} are allowed"));
        }
        let tags: Result<Vec<_>, String> = match is_new {
            true => keep_tags.iter().map(|pattern| patterns::compile(Names::Tags, pattern.trim(), true)).collect(),
            false => keep_tags.iter().flat_map(|pattern| patterns::listed(pattern)).map(kept).collect(),
        };
        let tags = tags.map_err(|reason| format!("keep_tags: {reason}"))?;
        let repositories = patterns::compile(Names::Repositories, &repositories, is_new)
            .map_err(|reason| format!("repositories: {reason}"))?;
        let unit = count.unwrap_or_default();
        Ok((TagRule { repositories, selected, unit, newest: keep_newest, keep_for, keep_pulled, tags }, retained))
    }
}

/// Compiles the `tags` of a rule.
fn selection(tags: &[String]) -> Result<Vec<GlobMatcher>, String> {
    if !(1..=LIST_MAX).contains(&tags.len()) || tags.iter().any(|pattern| pattern.contains('\0')) {
        return Err(format!(
            "tags: name 1 to {LIST_MAX} patterns such as pr-*, or remove the field to select all tags"
        ));
    }
    let compiled = tags.iter().map(|pattern| patterns::compile(Names::Tags, pattern.trim(), true));
    compiled.collect::<Result<_, _>>().map_err(|reason| format!("tags: {reason}"))
}

/// Compiles a stored pattern for tags to keep. If it can match nothing, nobody knows which tags it should protect. Then it
/// keeps all, because deleted ones would be lost.
fn kept(pattern: &str) -> Result<GlobMatcher, String> {
    let pattern = if patterns::check(Names::Tags, pattern).is_ok() { pattern } else { "*" };
    compile_pattern(pattern)
}

#[cfg(test)]
mod tests;
