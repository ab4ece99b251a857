//! The rules by which nodes apply commands. They come from the settings, which `raft/` never parses: the node that
//! validates the document sends the rules with it.

mod glob;
mod quota;

use std::collections::{BTreeMap, BTreeSet};

use flotilla_storage::planted::Bug;
use serde::{Deserialize, Serialize};

use crate::names::{RepositoryName, Tag};
pub use glob::{GlobError, GlobMatcher, glob, regex};
use quota::QuotaIndex;
pub use quota::{BELOW, QUOTA_DEPTH, Quota};

/// How long changes and earlier versions of tags are kept by default, in milliseconds: a week.
const HISTORY_MS: u64 = 7 * 24 * 60 * 60 * 1000;

/// How long something must be unused before it is garbage by default, in milliseconds: a day.
const GARBAGE_GRACE_MS: u64 = 24 * 60 * 60 * 1000;

/// How long a push may take where a quota is reached, in milliseconds: an hour. After that, its unused blobs may be
/// removed to make room.
pub const PUSH_MS: u64 = 60 * 60 * 1000;

/// The rules as they are sent and stored. Patterns are globs: `*` matches within one segment of a name, `**` matches
/// any number of segments. In each list, the first rule that matches applies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RuleSet {
    /// Tags that can be created, but then neither moved nor removed.
    pub immutable_tags: Vec<ImmutableTags>,
    /// Which manifests may name content that is not in their repository.
    pub missing_content: Vec<MissingContentRule>,
    /// Which manifests are deleted automatically when no tag points at them. Manifests that no rule covers stay.
    pub collect_untagged: Vec<CollectUntagged>,
    /// How long changes and earlier versions of tags are kept, with the manifests that they name, in milliseconds.
    pub history_ms: u64,
    /// How long a blob must have been neither named nor touched before it is garbage, in milliseconds.
    pub garbage_grace_ms: u64,
    /// How many nodes keep the blobs of some repositories. Overrides `replicas` in the configuration of the nodes.
    pub replicas: Vec<ReplicasRule>,
    /// Whether a node that lost its disk, and returns with a new id and its old name, replaces the old id
    /// automatically.
    pub replace_lost_nodes: bool,
}

impl Default for RuleSet {
    fn default() -> Self {
        Self {
            immutable_tags: Vec::new(),
            missing_content: Vec::new(),
            collect_untagged: Vec::new(),
            history_ms: HISTORY_MS,
            garbage_grace_ms: GARBAGE_GRACE_MS,
            replicas: Vec::new(),
            replace_lost_nodes: false,
        }
    }
}

/// One rule about immutable tags.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ImmutableTags {
    /// The name of the rule, for error messages.
    pub name: String,
    /// The pattern for the repositories that the rule covers.
    pub repositories: String,
    /// The pattern for the tags that are immutable.
    pub tags: String,
}

/// One rule about manifests that name missing content.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MissingContentRule {
    /// The pattern for the repositories that the rule covers.
    pub repositories: String,
    /// What may be missing.
    pub mode: MissingContent,
}

/// What a manifest may name although it is not in the repository.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MissingContent {
    /// Nothing may be missing: a client that can pull the manifest can pull all its content.
    #[default]
    Reject,
    /// Children of an index may be missing, for mirrors that only copy some platforms.
    Children,
    /// Any content may be missing.
    All,
}

/// One rule about untagged manifests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CollectUntagged {
    /// The pattern for the repositories that the rule covers.
    pub repositories: String,
    /// How long a manifest must have been untagged before it is deleted, in milliseconds. The settings must have been
    /// in force for as long.
    pub after_ms: u64,
}

/// How many nodes keep the blobs of some repositories.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReplicasRule {
    /// The pattern for the repositories that the rule covers.
    pub repositories: String,
    /// The number of copies. A majority of them is durable before a push is acknowledged.
    pub replicas: usize,
}

/// The rules about space, from the retention documents. The state machine follows them from level 2 on.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpaceRules {
    /// Repositories whose manifests are deleted when no tag points at them.
    pub retained: Vec<Retained>,
    /// Limits for the size of repositories.
    pub quotas: Vec<Quota>,
}

/// Repositories whose manifests are deleted when no tag points at them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retained {
    /// The pattern for the repositories that the rule covers. From [`crate::level::SELECTED_TAGS`] on, patterns for tags
    /// may follow, each after a zero byte. The rule then only deletes manifests whose last tag matched one of them.
    pub repositories: String,
    /// How long deleted manifests are kept for history, in milliseconds, if that is less than elsewhere.
    pub history_ms: Option<u64>,
}

impl Retained {
    /// The [`Self::history_ms`] of a rule that leaves the history to the other rules, from [`crate::level::TEAMS`] on.
    /// No document can have this value.
    pub const NO_SAY: u64 = 0;

    /// A rule for the manifests whose last tag matched one of `tags`, or for all if there are none.
    pub fn new(repositories: &str, tags: &[GlobMatcher], history_ms: Option<u64>) -> Self {
        let mut patterns = vec![repositories];
        patterns.extend(tags.iter().map(GlobMatcher::as_str));
        Self { repositories: patterns.join("\0"), history_ms }
    }

    /// A rule that keeps the others from shortening the history. It deletes nothing, because `-` is not a valid tag.
    pub fn full_history(repositories: &str) -> Self {
        Self { repositories: format!("{repositories}\0-"), history_ms: Some(u64::MAX) }
    }

    /// The pattern for the repositories that the rule covers.
    pub fn pattern(&self) -> &str {
        self.repositories.split('\0').next().unwrap_or_default()
    }

    fn tag_patterns(&self) -> impl Iterator<Item = &str> {
        self.repositories.split('\0').skip(1)
    }
}

/// The patterns of [`SpaceRules::retained`] that are newer than the others, each with the time since which it is in
/// force, in milliseconds since the Unix epoch.
pub(crate) type LaterPatterns = BTreeMap<String, u64>;

/// An invalid pattern, with its position in the rules.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidRules(String);

/// Rules with their patterns compiled.
#[derive(Debug, Clone)]
pub struct Rules {
    immutable_tags: Vec<CompiledImmutableTags>,
    missing_content: Vec<RepositoryRule<MissingContent>>,
    /// Each value is a [`CollectUntagged::after_ms`].
    collect_untagged: Vec<RepositoryRule<u64>>,
    history_ms: u64,
    garbage_grace_ms: u64,
    since_ms: u64,
    revision: u64,
    replicas: Vec<RepositoryRule<usize>>,
    /// Whether a node that lost its disk replaces its old id automatically.
    pub replace_lost_nodes: bool,
    retained: Vec<RepositoryRule<RetainedTerms>>,
    quotas: QuotaIndex,
}

/// A rule about immutable tags, with its patterns compiled.
#[derive(Debug, Clone)]
struct CompiledImmutableTags {
    name: String,
    repositories: GlobMatcher,
    tags: GlobMatcher,
}

/// What a [`Retained`] says about its repositories.
#[derive(Debug, Clone)]
struct RetainedTerms {
    /// The [`Retained::repositories`].
    key: String,
    /// Empty if the rule does not select tags.
    tags: Vec<GlobMatcher>,
    history_ms: Option<u64>,
    /// Since when the rule is in force, in milliseconds since the Unix epoch.
    since_ms: u64,
}

impl RetainedTerms {
    fn selects(&self, tag: &Tag) -> bool {
        self.tags.iter().any(|pattern| pattern.is_match(tag.as_str()))
    }
}

/// A compiled rule that sets a value for the repositories that match a pattern.
#[derive(Debug, Clone)]
struct RepositoryRule<T> {
    repositories: GlobMatcher,
    value: T,
}

impl Default for Rules {
    fn default() -> Self {
        Self {
            immutable_tags: Vec::new(),
            missing_content: Vec::new(),
            collect_untagged: Vec::new(),
            history_ms: HISTORY_MS,
            garbage_grace_ms: GARBAGE_GRACE_MS,
            since_ms: 0,
            revision: 0,
            replicas: Vec::new(),
            replace_lost_nodes: false,
            retained: Vec::new(),
            quotas: QuotaIndex::default(),
        }
    }
}

impl Rules {
    /// Compiles the patterns of a rule set. The error names the first field that is not a valid pattern.
    pub fn new(set: &RuleSet) -> Result<Self, InvalidRules> {
        let immutable_tags = compile_list("immutable_tags", &set.immutable_tags, |place, rule| {
            let repositories = compile_pattern(place, "repositories", &rule.repositories)?;
            let tags = compile_pattern(place, "tags", &rule.tags)?;
            Ok(CompiledImmutableTags { name: rule.name.clone(), repositories, tags })
        })?;
        let missing_content = compile_list("missing_content", &set.missing_content, |place, rule| {
            compile_rule(place, &rule.repositories, rule.mode)
        })?;
        let collect_untagged = compile_list("collect_untagged", &set.collect_untagged, |place, rule| {
            compile_rule(place, &rule.repositories, rule.after_ms)
        })?;
        let replicas = compile_list("replicas", &set.replicas, |place, rule| {
            compile_rule(place, &rule.repositories, rule.replicas)
        })?;
        Ok(Self {
            immutable_tags,
            missing_content,
            collect_untagged,
            history_ms: set.history_ms,
            garbage_grace_ms: set.garbage_grace_ms,
            replicas,
            replace_lost_nodes: set.replace_lost_nodes,
            ..Self::default()
        })
    }

    /// Adds the rules about space, which have been in force since `since_ms`, in milliseconds since the Unix epoch. The
    /// error names the first field that is not a valid pattern.
    pub fn with_space(self, space: &SpaceRules, since_ms: u64) -> Result<Self, InvalidRules> {
        let retained = compile_list("rules", &space.retained, |place, rule| {
            let tags = rule.tag_patterns().map(|pattern| compile_pattern(place, "tags", pattern));
            let terms = RetainedTerms {
                key: rule.repositories.clone(),
                tags: tags.collect::<Result<_, _>>()?,
                history_ms: rule.history_ms,
                since_ms,
            };
            compile_rule(place, rule.pattern(), terms)
        })?;
        Ok(Self { retained, quotas: QuotaIndex::of(&space.quotas), ..self })
    }

    /// Sets the times of the rules about space that came later than the others.
    pub(crate) fn with_later_patterns(mut self, later: &LaterPatterns) -> Self {
        for rule in &mut self.retained {
            if let Some(&since_ms) = later.get(&rule.value.key) {
                rule.value.since_ms = since_ms;
            }
        }
        self
    }

    /// Sets the revision and the time (in milliseconds since the Unix epoch) since which these rules are in force.
    pub(crate) fn in_force_since(self, revision: u64, since_ms: u64) -> Self {
        Self { since_ms, revision, ..self }
    }

    /// The revision at which the rules were set; 0 if the cluster has no settings.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// When the rules were set, in milliseconds since the Unix epoch; 0 if the cluster has no settings.
    pub fn since_ms(&self) -> u64 {
        self.since_ms
    }

    /// Whether untagged manifests of any repository are deleted automatically.
    pub fn collects_untagged(&self) -> bool {
        !self.collect_untagged.is_empty() || !self.retained.is_empty()
    }

    /// The patterns of all rules that delete untagged manifests, each with the tags that it selects.
    pub(crate) fn untagged_patterns(&self) -> BTreeSet<&str> {
        let of_settings = self.collect_untagged.iter().map(|rule| rule.repositories.as_str());
        of_settings.chain(self.retained.iter().map(|rule| rule.value.key.as_str())).collect()
    }

    /// When a manifest that has been untagged since `since_ms` is deleted, in milliseconds since the Unix epoch; `None`
    /// if it stays.
    pub fn untagged_due_ms(&self, repository: &RepositoryName, since_ms: u64, last_tag: Option<&Tag>) -> Option<u64> {
        if let Some(after_ms) = values_for(&self.collect_untagged, repository).next() {
            return Some(since_ms.max(self.since_ms).saturating_add(after_ms));
        }
        let applies = |terms: &&RetainedTerms| terms.tags.is_empty() || last_tag.is_some_and(|tag| terms.selects(tag));
        let retained_ms = self.retained_in(repository).filter(applies).map(|terms| terms.since_ms).max()?;
        Some(since_ms.max(retained_ms).saturating_add(self.garbage_grace_ms))
    }

    /// How long a manifest in a repository must be untagged before it is deleted, in milliseconds; `None` if all stay.
    pub fn untagged_after_ms(&self, repository: &RepositoryName) -> Option<u64> {
        let by_retention = || self.retained_in(repository).next().map(|_| self.garbage_grace_ms);
        values_for(&self.collect_untagged, repository).next().or_else(by_retention)
    }

    /// How long a pull keeps a manifest without a tag from being deleted, in milliseconds.
    pub fn pull_keeps_ms(&self, repository: &RepositoryName) -> u64 {
        self.history_ms.max(self.untagged_after_ms(repository).unwrap_or(0))
    }

    /// By how much the rules for a repository shorten [`Rules::history_ms`] for deleted manifests, in milliseconds. If
    /// several rules cover the repository, the longest time applies.
    pub(crate) fn history_reduction_ms(&self, repository: &RepositoryName) -> u64 {
        let deciding = self.retained_in(repository).filter(|terms| terms.tags.is_empty() || terms.history_ms.is_some());
        let times_ms = deciding.map(|terms| terms.history_ms.unwrap_or(u64::MAX));
        let kept_ms = times_ms.filter(|time_ms| *time_ms != Retained::NO_SAY).max();
        kept_ms.map_or(0, |kept_ms| self.history_ms.saturating_sub(kept_ms))
    }

    /// How long the deleted manifests of a repository are kept, in milliseconds.
    pub fn history_in_ms(&self, repository: &RepositoryName) -> u64 {
        self.history_ms - self.history_reduction_ms(repository)
    }

    /// Whether a rule that the owners of a team may have written covers a repository.
    pub(crate) fn is_retained_by_team(&self, repository: &RepositoryName) -> bool {
        self.retained_in(repository).any(|terms| terms.history_ms == Some(Retained::NO_SAY))
    }

    /// Whether a rule with patterns for tags selects this one.
    pub(crate) fn selects(&self, repository: &RepositoryName, tag: &Tag) -> bool {
        self.retained_in(repository).any(|terms| terms.selects(tag))
    }

    fn retained_in(&self, repository: &RepositoryName) -> impl Iterator<Item = &RetainedTerms> {
        self.retained.iter().filter(|rule| rule.repositories.is_match(repository.as_str())).map(|rule| &rule.value)
    }

    /// All quotas.
    pub fn all_quotas(&self) -> &[Quota] {
        &self.quotas.all
    }

    /// The quotas that cover a repository.
    pub fn quotas(&self, repository: &RepositoryName) -> impl Iterator<Item = &Quota> {
        self.quotas.covering(repository)
    }

    /// How long changes and earlier versions of tags are kept, with the manifests that they name, in milliseconds.
    pub fn history_ms(&self) -> u64 {
        self.history_ms
    }

    /// How long something must be unused before it is garbage, in milliseconds.
    pub fn garbage_grace_ms(&self) -> u64 {
        if Bug::CollectWithoutGrace.is_planted() { 0 } else { self.garbage_grace_ms }
    }

    /// The name of the first rule that makes a tag immutable.
    pub fn immutable(&self, repository: &RepositoryName, tag: &Tag) -> Option<&str> {
        self.immutable_by(repository, tag).next().map(|rule| rule.name.as_str())
    }

    /// The name of the first rule that forbids moving a tag, from level 5 on.
    ///
    /// cosign adds a signature or an attestation by moving a tag. So such a tag may move although it is
    /// [immutable](Rules::immutable), unless the pattern of the rule is aimed at such tags.
    pub fn forbids_move(&self, repository: &RepositoryName, tag: &Tag) -> Option<&str> {
        let is_signature = is_cosign_tag(tag);
        for rule in self.immutable_by(repository, tag) {
            if !is_signature || aims_at_cosign_tags(rule.tags.as_str()) {
                return Some(rule.name.as_str());
            }
        }
        None
    }

    /// The names of the rules that make tags of a repository immutable, with their patterns for tags.
    pub fn immutable_in<'a>(&'a self, repository: &RepositoryName) -> impl Iterator<Item = (&'a str, &'a str)> {
        let covering = self.immutable_tags.iter().filter(|rule| rule.repositories.is_match(repository.as_str()));
        covering.map(|rule| (rule.name.as_str(), rule.tags.as_str()))
    }

    /// The rules that make a tag immutable, in order.
    fn immutable_by<'a>(
        &'a self,
        repository: &RepositoryName,
        tag: &Tag,
    ) -> impl Iterator<Item = &'a CompiledImmutableTags> {
        let covering = self.immutable_tags.iter().filter(|rule| rule.repositories.is_match(repository.as_str()));
        covering.filter(|rule| rule.tags.is_match(tag.as_str()))
    }

    /// How many nodes keep the blobs of a repository; `None` if no rule covers it.
    pub fn replicas(&self, repository: &RepositoryName) -> Option<usize> {
        values_for(&self.replicas, repository).next()
    }

    /// Whether any rule sets the number of copies.
    pub fn sets_replicas(&self) -> bool {
        !self.replicas.is_empty()
    }

    /// The lowest number of copies that any rule sets.
    pub fn fewest_replicas(&self) -> Option<usize> {
        self.replicas.iter().map(|rule| rule.value).min()
    }

    /// Which content the manifests of a repository may name although it is missing.
    pub fn missing_content(&self, repository: &RepositoryName) -> MissingContent {
        values_for(&self.missing_content, repository).next().unwrap_or_default()
    }
}

/// The values of the rules that cover a repository, in order.
fn values_for<T: Copy>(rules: &[RepositoryRule<T>], repository: &RepositoryName) -> impl Iterator<Item = T> {
    let covering = rules.iter().filter(|rule| rule.repositories.is_match(repository.as_str()));
    covering.map(|rule| rule.value)
}

/// Whether cosign keeps signatures or attestations under this tag: `sha256-<hex>.sig` or `sha256-<hex>.att`.
fn is_cosign_tag(tag: &Tag) -> bool {
    const SHA256_HEX_DIGITS: usize = 64;

    let Some(rest) = tag.as_str().strip_prefix("sha256-") else { return false };
    let Some((hex, suffix)) = rest.split_once('.') else { return false };
    let is_digest = hex.len() == SHA256_HEX_DIGITS && hex.bytes().all(|digit| digit.is_ascii_hexdigit());
    is_digest && matches!(suffix, "sig" | "att")
}

/// Whether a pattern for tags mentions a part of cosign's tags, and so does not just match them by accident.
fn aims_at_cosign_tags(pattern: &str) -> bool {
    ["sha256", "sig", "att"].iter().any(|word| pattern.contains(word))
}

/// Compiles the items of a list. `compile` gets the place of each item, such as `replicas[2]`, for its error messages.
fn compile_list<T, C>(
    list: &str,
    items: &[T],
    compile: impl Fn(&str, &T) -> Result<C, InvalidRules>,
) -> Result<Vec<C>, InvalidRules> {
    items.iter().enumerate().map(|(number, item)| compile(&format!("{list}[{number}]"), item)).collect()
}

fn compile_rule<T>(place: &str, repositories: &str, value: T) -> Result<RepositoryRule<T>, InvalidRules> {
    let repositories = compile_pattern(place, "repositories", repositories)?;
    Ok(RepositoryRule { repositories, value })
}

fn compile_pattern(place: &str, field: &str, pattern: &str) -> Result<GlobMatcher, InvalidRules> {
    glob(pattern).map_err(|error| InvalidRules(format!("{place}.{field}: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_are_found_by_repository_and_tag() {
        let rules = r#"{"immutable_tags":[{"name":"releases","repositories":"prod/**","tags":"v*"}],
            "replicas":[{"repositories":"mirror/**","replicas":1},{"repositories":"**/kept","replicas":5}],
            "missing_content":[{"repositories":"mirror/one/**","mode":"children"},{"repositories":"mirror/**","mode":"all"}]}"#;
        let rules = Rules::new(&serde_json::from_str(rules).expect("rules")).expect("patterns");
        let name = |text: &str| text.parse::<RepositoryName>().expect("a name");
        let tag = |text: &str| text.parse::<Tag>().expect("a tag");
        assert_eq!(rules.immutable(&name("prod/a/b"), &tag("v1")), Some("releases"));
        assert_eq!(rules.immutable(&name("prod/a"), &tag("latest")), None);
        assert_eq!(rules.immutable(&name("dev/a"), &tag("v1")), None);
        assert_eq!(rules.missing_content(&name("mirror/one/x")), MissingContent::Children);
        assert_eq!(rules.missing_content(&name("mirror/two")), MissingContent::All);
        assert_eq!((rules.replicas(&name("mirror/kept")), rules.replicas(&name("a/kept"))), (Some(1), Some(5)));
        assert_eq!(rules.replicas(&name("own")), None);
        assert_eq!(rules.missing_content(&name("own")), MissingContent::Reject);
    }

    #[test]
    fn patterns_keep_to_segments() {
        let matches = |pattern: &str, name: &str| glob(pattern).expect("a glob").is_match(name);
        assert!(matches("team/*", "team/app") && !matches("team/*", "team/app/x"));
        assert!(matches("team/**", "team/app/x") && matches("**", "a"));
    }
}
