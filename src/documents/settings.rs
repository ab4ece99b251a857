//! The document `settings/default`: the settings of the whole registry.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_raft::rules::{CollectUntagged, ImmutableTags, MissingContentRule, ReplicasRule, RuleSet, Rules};
use flotilla_raft::{RepositoryName, level};
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::alias::{Alias, check_alias};
use super::invalid;
use super::protection::{Protection, by_field};
use super::registry_names::RegistryNames;
use super::scan_settings::ScanSettings;
#[cfg(test)]
use super::stand_ins;
use super::upstreams::{Named, Upstream, registry_in};
use super::{InvalidDocument, check_time, numbered, yaml};
use crate::values::duration;
use crate::values::name::check_no_scheme;
use crate::values::patterns::{self, Names};
use crate::values::registry_host::{self, host_of, registry_of};
use crate::values::syntax::{or_empty, present};

/// The maximum number of copies of a blob.
const REPLICAS_MAX: usize = 7;

/// The maximum number of rules in each list.
const RULES_MAX: usize = 1000;

/// The maximum number of names of this registry. Policies compare each of its images under all of them.
const REGISTRY_NAMES_MAX: usize = 32;

/// The settings of the whole registry. In each list of rules, the first one that matches applies.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Settings {
    /// Every document has this field. The caller has already checked it.
    #[serde(rename = "kind")]
    #[cfg_attr(test, schema(ignore))]
    _kind: IgnoredAny,
    /// Tags that can be created, but not moved or deleted.
    #[serde(deserialize_with = "or_empty")]
    #[cfg_attr(test, schema(value_type = Vec<stand_ins::ImmutableTags>))]
    immutable_tags: Vec<ImmutableTags>,
    /// Where manifests may refer to content that is not in their repository. Elsewhere, such manifests are rejected.
    #[serde(deserialize_with = "or_empty")]
    #[cfg_attr(test, schema(value_type = Vec<stand_ins::MissingContentRule>))]
    missing_content: Vec<MissingContentRule>,
    /// Where manifests are deleted when no tag points at them. Elsewhere they are kept, unless a retention rule covers
    /// the repository.
    #[serde(deserialize_with = "or_empty")]
    #[cfg_attr(test, schema(default = json!([])))]
    collect_untagged: Vec<Untagged>,
    /// How long to keep changes, earlier versions of tags, and deleted images.
    #[serde(deserialize_with = "duration::deserialize")]
    #[cfg_attr(test, schema(value_type = stand_ins::DurationText))]
    #[cfg_attr(test, schema(default = json!(crate::values::timestamp::duration(Settings::default().history))))]
    history: Duration,
    /// How long a blob must be unused before it is deleted. After uploading its first blob, a client has this long to
    /// push the manifest.
    #[serde(deserialize_with = "duration::deserialize")]
    #[cfg_attr(test, schema(value_type = stand_ins::DurationText))]
    #[cfg_attr(test, schema(default = json!(crate::values::timestamp::duration(Settings::default().garbage_grace))))]
    garbage_grace: Duration,
    /// The number of copies of blobs in some repositories, instead of `replicas` in the configuration of the nodes. A
    /// blob in several repositories gets the highest number.
    #[serde(deserialize_with = "or_empty")]
    #[cfg_attr(test, schema(value_type = Vec<stand_ins::ReplicasRule>))]
    replicas: Vec<ReplicasRule>,
    /// Whether a node that returns with an empty disk takes over its old place without `flotilla node replace`. Only
    /// use this where no two machines can have the same name. Nodes with `kubernetes_release`, which the Helm chart
    /// sets, always do this.
    replace_lost_nodes: bool,
    /// The names of this registry in image references, besides `domain` and those of the Helm chart: `host` or `host:port`.
    #[serde(deserialize_with = "or_empty")]
    pub(crate) registry_names: Vec<String>,
    /// Images of other registries that this one holds copies of, for worker nodes that use it as a mirror.
    #[serde(deserialize_with = "or_empty")]
    #[cfg_attr(test, schema(default = json!([])))]
    pub(crate) aliases: Vec<Alias>,
    /// Other registries, whose images are fetched and kept when a client pulls them.
    #[serde(deserialize_with = "or_empty")]
    #[cfg_attr(test, schema(value_type = Vec<super::upstreams::WrittenUpstream>, default = json!([])))]
    pub(crate) upstreams: Arc<[Upstream]>,
    /// Custom Kubernetes resources that contain a pod template: `GROUP/RESOURCE`, with the JSON pointer to the
    /// template.
    #[serde(deserialize_with = "or_empty")]
    pub(crate) workloads: BTreeMap<String, String>,
    /// Whether people can change tags, repositories, robots and members in the web UI, as far as their permissions
    /// allow.
    #[serde(deserialize_with = "present")]
    #[cfg_attr(test, schema(value_type = bool, default = json!(true)))]
    page_actions: Option<bool>,
    /// Settings for the vulnerability scanner.
    #[serde(deserialize_with = "present")]
    #[cfg_attr(test, schema(default = json!(null)))]
    scanning: Option<ScanSettings>,
}

/// A rule for manifests without a tag.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct Untagged {
    /// The repositories that the rule covers.
    #[cfg_attr(test, schema(value_type = stand_ins::Glob))]
    repositories: String,
    /// How long a manifest must have had no tag. The settings must have been active for that long, too.
    #[serde(deserialize_with = "duration::deserialize")]
    #[cfg_attr(test, schema(value_type = stand_ins::DurationText))]
    after: Duration,
}

impl Default for Settings {
    fn default() -> Self {
        let rules = RuleSet::default();
        Self {
            _kind: IgnoredAny,
            immutable_tags: Vec::new(),
            missing_content: Vec::new(),
            collect_untagged: Vec::new(),
            history: Duration::from_millis(rules.history_ms),
            garbage_grace: Duration::from_millis(rules.garbage_grace_ms),
            replicas: Vec::new(),
            replace_lost_nodes: false,
            registry_names: Vec::new(),
            aliases: Vec::new(),
            upstreams: Arc::default(),
            workloads: BTreeMap::new(),
            page_actions: None,
            scanning: None,
        }
    }
}

impl Settings {
    /// Reads a stored document.
    pub(crate) fn parse(text: &str) -> Result<Self, InvalidDocument> {
        let settings: Self = yaml(text)?;
        Rules::new(&settings.rules()).map_err(|invalid| InvalidDocument(invalid.to_string()))?;
        Ok(settings)
    }

    /// The level of the state from which on all nodes understand the settings.
    pub(super) fn level(&self) -> u32 {
        self.upstreams.iter().map(Upstream::level).fold(level::FLOOR, u32::max)
    }

    /// The fields that protect something.
    pub(super) fn protection() -> Protection {
        by_field! {
            immutable_tags: true,
            missing_content: false,
            collect_untagged: false,
            history: false,
            garbage_grace: false,
            replicas: false,
            replace_lost_nodes: false,
            registry_names: false,
            aliases: false,
            upstreams: false,
            workloads: false,
            page_actions: false,
            scanning: false,
        }
    }

    /// The settings for the scanner.
    pub(crate) fn scanning(&self) -> ScanSettings {
        self.scanning.clone().unwrap_or_default()
    }

    /// Whether the web pages may change anything.
    pub(crate) fn allows_page_actions(&self) -> bool {
        self.page_actions.unwrap_or(true)
    }

    /// Checks a new document: numbers must be within their limits, names must be written as in image references, and
    /// each pattern must be able to match something. Documents that are already in force are not checked, because a
    /// later release may be stricter. If one of them is restored, it `is_new` no longer, and may have patterns that match
    /// nothing.
    ///
    /// # Errors
    /// The first invalid field, with a correction.
    pub(super) fn check(&self, is_new: bool) -> Result<(), InvalidDocument> {
        for (count, limit, name) in [
            (self.immutable_tags.len(), RULES_MAX, "immutable_tags"),
            (self.missing_content.len(), RULES_MAX, "missing_content"),
            (self.collect_untagged.len(), RULES_MAX, "collect_untagged"),
            (self.replicas.len(), RULES_MAX, "replicas"),
            (self.registry_names.len(), REGISTRY_NAMES_MAX, "registry_names"),
            (self.aliases.len(), RULES_MAX, "aliases"),
            (self.upstreams.len(), RULES_MAX, "upstreams"),
            (self.workloads.len(), RULES_MAX, "workloads"),
        ] {
            if count > limit {
                return Err(invalid(name, format_args!("has {count} entries; at most {limit} are allowed")));
            }
        }
        self.scanning().check(is_new)?;
        check_time("history", self.history)?;
        check_time("garbage_grace", self.garbage_grace)?;
        for (number, rule) in self.immutable_tags.iter().enumerate() {
            if rule.name.trim().is_empty() {
                return Err(invalid(format_args!("immutable_tags[{number}].name"), "is empty"));
            }
        }
        for (number, rule) in self.collect_untagged.iter().enumerate() {
            check_time(format_args!("collect_untagged[{number}].after"), rule.after)?;
        }
        for (number, rule) in self.replicas.iter().enumerate() {
            if !(1..=REPLICAS_MAX).contains(&rule.replicas) {
                let place = format_args!("replicas[{number}].replicas");
                return Err(invalid(place, format_args!("must be 1 to {REPLICAS_MAX}")));
            }
        }
        Rules::new(&self.rules()).map_err(|invalid| InvalidDocument(invalid.to_string()))?;
        self.check_patterns(is_new)?;
        for (number, name) in self.registry_names.iter().enumerate() {
            let canonical =
                check_no_scheme(name).and_then(|()| registry_host::canonical(name).map_err(|error| error.to_string()));
            let canonical = canonical.and_then(|canonical| match canonical == *name {
                true => Ok(()),
                false => Err(format!("write {name:?} as {canonical:?}")),
            });
            canonical.map_err(|reason| invalid(format_args!("registry_names[{number}]"), reason))?;
        }
        for (number, alias) in self.aliases.iter().enumerate() {
            check_alias(alias).map_err(|reason| InvalidDocument(format!("aliases[{number}].{reason}")))?;
        }
        for (number, upstream) in self.upstreams.iter().enumerate() {
            upstream.check(is_new).map_err(|reason| InvalidDocument(format!("upstreams[{number}].{reason}")))?;
            if let Some(other) = self.upstreams[..number].iter().position(|other| other.overlaps(upstream)) {
                let place = format_args!("upstreams[{number}].repositories");
                return Err(invalid(place, format_args!("overlap with those of upstreams[{other}]")));
            }
        }
        self.workloads.iter().try_for_each(|(resource, pointer)| check_workload(resource, pointer, is_new))
    }

    /// The patterns for repositories, each after its place.
    pub(super) fn patterns(&self) -> Vec<(String, String)> {
        [
            numbered("immutable_tags", &self.immutable_tags, |rule| &rule.repositories),
            numbered("missing_content", &self.missing_content, |rule| &rule.repositories),
            numbered("collect_untagged", &self.collect_untagged, |rule| &rule.repositories),
            numbered("replicas", &self.replicas, |rule| &rule.repositories),
        ]
        .concat()
    }

    fn check_patterns(&self, is_new: bool) -> Result<(), InvalidDocument> {
        for (place, pattern) in self.patterns() {
            patterns::compile(Names::Repositories, &pattern, is_new).map_err(|reason| invalid(place, reason))?;
        }
        if !is_new {
            return Ok(());
        }
        for (number, rule) in self.immutable_tags.iter().enumerate() {
            let place = format_args!("immutable_tags[{number}].tags");
            patterns::check(Names::Tags, &rule.tags).map_err(|reason| invalid(place, reason))?;
        }
        Ok(())
    }

    /// Where an image is. Container runtimes name its registry in `ns`.
    pub(super) fn named(&self, namespace: &str, repository: &RepositoryName, configured: &RegistryNames) -> Named {
        let Ok(registry) = registry_of(namespace) else { return Named::Elsewhere };
        let covering = self.upstreams.iter().filter_map(|upstream| {
            let local = upstream.local(&registry, repository)?;
            Some((upstream.images.len(), local))
        });
        // The most specific one.
        if let Some((_, local)) = covering.max_by_key(|(length, _)| *length) {
            return Named::Here(local);
        }
        let names = configured.after(&self.registry_names);
        let aliases = self.aliases.iter().filter(|alias| registry_in(&alias.images) == registry);
        let is_copy = |alias: &Alias| repository.as_str().starts_with(alias.repositories.trim_end_matches("**"));
        // Machines can be configured to ask for the copies by their own names, for example with `override_path`.
        if names.contains(&registry) || aliases.clone().any(is_copy) {
            return Named::Here(repository.clone());
        }
        if aliases.count() > 0 || self.upstreams.iter().any(|upstream| upstream.registry() == registry) {
            return Named::Elsewhere;
        }
        // Clients may use another port than images have.
        match names.has_host(host_of(&registry)) {
            true => Named::Here(repository.clone()),
            false => Named::Unknown { registry, has_names: !names.is_empty() },
        }
    }

    /// The rules that every node must apply in the same way.
    pub(crate) fn rules(&self) -> RuleSet {
        let untagged = self.collect_untagged.iter();
        let untagged =
            untagged.map(|rule| CollectUntagged { repositories: rule.repositories.clone(), after_ms: ms(rule.after) });
        RuleSet {
            immutable_tags: self.immutable_tags.clone(),
            missing_content: self.upstreams.iter().map(Upstream::rule).chain(self.missing_content.clone()).collect(),
            collect_untagged: untagged.collect(),
            history_ms: ms(self.history),
            garbage_grace_ms: ms(self.garbage_grace),
            replicas: self.replicas.clone(),
            replace_lost_nodes: self.replace_lost_nodes,
        }
    }
}

fn ms(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Checks `GROUP/RESOURCE` and the JSON pointer (RFC 6901) to the pod template.
fn check_workload(resource: &str, pointer: &str, is_new: bool) -> Result<(), InvalidDocument> {
    let is_part = |part: &str| !part.is_empty() && !part.contains(['*', ' ']);
    if resource.split('/').count() != 2 || !resource.split('/').all(is_part) {
        return Err(invalid("workloads", format_args!("{resource:?} is not GROUP/RESOURCE")));
    }
    let lower = resource.to_lowercase();
    if is_new && lower != resource {
        let plural = if lower.ends_with('s') { "" } else { "s" };
        let advice = format!("write the resource as `kubectl api-resources` lists it, such as {lower}{plural}");
        return Err(invalid("workloads", format_args!("{resource:?} matches nothing: {advice}")));
    }
    let mut escapes = pointer.split('~').skip(1);
    if !pointer.starts_with('/') || pointer.ends_with('/') || !escapes.all(|rest| rest.starts_with(['0', '1'])) {
        return Err(invalid(format_args!("workloads.{resource}"), format_args!("{pointer:?} is not a JSON pointer")));
    }
    match pointer.strip_suffix("/spec") {
        Some(whole) if whole.ends_with("/template") => Err(invalid(
            format_args!("workloads.{resource}"),
            format_args!("must point to the template, not to its spec: use {whole:?}"),
        )),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(document: &str) -> Settings {
        serde_json::from_str(document).expect("settings")
    }

    fn refusal(document: &str) -> String {
        settings(document).check(true).expect_err("refused").to_string()
    }

    #[test]
    fn a_document_that_cannot_mean_what_it_says_is_refused_with_its_place() {
        for (odd, place) in [
            (
                r#"{"immutable_tags":[{"name":"a","repositories":"prod**","tags":"v*"}]}"#,
                "immutable_tags[0].repositories",
            ),
            (
                r#"{"replicas":[{"repositories":"a/**","replicas":1},{"repositories":"**b","replicas":1}]}"#,
                "replicas[1]",
            ),
            (
                r#"{"aliases":[{"images":"index.docker.io/**","repositories":"m/**"}]}"#,
                "write index.docker.io as docker.io",
            ),
            (r#"{"aliases":[{"images":"Quay.io/**","repositories":"m/**"}]}"#, "aliases[0].images"),
            (r#"{"aliases":[{"images":"quay.io:443/**","repositories":"m/**"}]}"#, "write quay.io:443 as quay.io"),
            (r#"{"aliases":[{"images":"quay.io/**","repositories":"Mirror/**"}]}"#, "aliases[0].repositories"),
            (r#"{"aliases":[{"images":"quay.io/A/**","repositories":"m/**"}]}"#, "aliases[0].images"),
            (r#"{"registry_names":["Reg.example"]}"#, "registry_names[0]"),
            (r#"{"registry_names":["reg.example:443"]}"#, "registry_names[0]"),
            (r#"{"registry_names":["reg/x"]}"#, "registry_names[0]"),
            (r#"{"aliases":[{"images":"docker.io","repositories":"m/**"}]}"#, "aliases[0].images"),
            (
                r#"{"immutable_tags":[{"name":"a","repositories":"Prod/**","tags":"v*"}]}"#,
                r#"immutable_tags[0].repositories: "Prod/**" matches nothing"#,
            ),
            (r#"{"immutable_tags":[{"name":"a","repositories":"a","tags":"rel, v*"}]}"#, r#"write "{rel,v*}""#),
            (r#"{"workloads":{"rollouts":"/spec"}}"#, "workloads"),
            (r#"{"workloads":{"a/rollouts":"spec"}}"#, "workloads.a/rollouts"),
        ] {
            let refused = refusal(odd);
            assert!(refused.contains(place), "{odd}: {refused}");
        }
        let good = r#"{"aliases":[{"images":"docker.io/**","repositories":"m/**"},{"images":"quay.io/a/**","repositories":"q/**"}]}"#;
        assert_eq!(settings(good).check(true), Ok(()));
    }

    #[test]
    fn an_image_that_no_upstream_covers_is_never_a_local_one() {
        let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        let in_force = |registry_names| Settings {
            upstreams: [yaml(r#"{"images": "quay.io/team/**", "repositories": "quay/**"}"#).expect("an upstream")]
                .into(),
            aliases: vec![yaml(r#"{"images": "docker.io/**", "repositories": "mirror/**"}"#).expect("an alias")],
            registry_names,
            ..Settings::default()
        };
        let here = |name: &str| Named::Here(name.parse().expect("a name"));
        let named = |namespace: &str, repository: &str| {
            in_force(names(&["reg.example"])).named(
                namespace,
                &repository.parse().expect("a name"),
                &RegistryNames::default(),
            )
        };
        assert_eq!(named("quay.io", "team/app"), here("quay/app"));
        assert_eq!(named("Quay.io:443", "team/app"), here("quay/app"));
        assert_eq!(named("quay.io", "x/y"), Named::Elsewhere);
        assert_eq!(named("docker.io", "library/nginx"), Named::Elsewhere);
        assert_eq!(named("docker.io", "mirror/library/nginx"), here("mirror/library/nginx"));
        assert_eq!(named("reg.example", "x/y"), here("x/y"));
        assert_eq!(named("reg.example:5000", "x/y"), here("x/y"));
        assert_eq!(named("not a name", "x/y"), Named::Elsewhere);
        for (known, has_names) in [(&["reg.example"][..], true), (&[], false)] {
            let unknown = Named::Unknown { registry: "ghcr.io".to_owned(), has_names };
            assert_eq!(
                in_force(names(known)).named("ghcr.io", &"x/y".parse().expect("a name"), &RegistryNames::default()),
                unknown
            );
        }
    }

    #[test]
    fn actions_are_on_unless_they_are_turned_off() {
        assert!(settings("{}").allows_page_actions() && !settings(r#"{"page_actions":false}"#).allows_page_actions());
    }

    #[test]
    fn what_is_out_of_its_limits_is_refused_with_its_place() {
        let bad = r#"{"immutable_tags":[{"name":"x","repositories":"a","tags":"[z"}]}"#;
        assert!(refusal(bad).starts_with("immutable_tags[0].tags: "), "{}", refusal(bad));
        assert!(refusal(r#"{"immutable_tags":[{"name":" ","repositories":"a","tags":"b"}]}"#).contains("[0].name"));
        assert!(refusal(r#"{"replicas":[{"repositories":"a","replicas":8}]}"#).starts_with("replicas[0].replicas: "));
        assert!(refusal(r#"{"garbage_grace":"0s"}"#).starts_with("garbage_grace: "));
    }
}
