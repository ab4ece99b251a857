//! The parts of the settings that concern images: the names of this registry, its aliases, and immutable tags.

use std::collections::BTreeMap;
use std::sync::Arc;

use flotilla_raft::rules::Rules;
use flotilla_raft::{RepositoryName, Tag};

use super::registry_names::RegistryNames;
use super::scan_settings::ScanSettings;
use super::settings::Settings;
use super::upstreams::Upstream;

/// The settings that decisions need.
#[derive(Debug, Default)]
pub(crate) struct ImageRules {
    rules: Rules,
    pub(crate) names: RegistryNames,
    /// Pairs of prefixes that end with a slash: images of another registry, and repositories of this one.
    aliases: Vec<(String, String)>,
    workloads: BTreeMap<String, String>,
    pub(crate) scanning: ScanSettings,
    upstreams: Arc<[Upstream]>,
}

impl ImageRules {
    /// Reads the settings document.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        Settings::parse(text)
            .map(|settings| Self::of(&settings, &RegistryNames::default()))
            .map_err(|error| error.to_string())
    }

    /// `configured` are the names of this registry that the settings need not list.
    pub(super) fn of(settings: &Settings, configured: &RegistryNames) -> Self {
        let prefix = |text: &str| text.trim_end_matches("**").to_owned();
        let fetched = settings.upstreams.iter().map(Upstream::alias);
        let aliases = settings.aliases.iter().cloned().chain(fetched);
        Self {
            // `Settings::parse` has compiled them before.
            rules: Rules::new(&settings.rules()).unwrap_or_default(),
            aliases: aliases.map(|alias| (prefix(&alias.images), prefix(&alias.repositories))).collect(),
            names: configured.after(&settings.registry_names),
            workloads: settings.workloads.clone(),
            scanning: settings.scanning(),
            upstreams: settings.upstreams.clone(),
        }
    }

    /// Whether a repository has an upstream.
    pub(crate) fn is_cached(&self, repository: &RepositoryName) -> bool {
        self.upstreams.iter().any(|upstream| upstream.remote(repository).is_some())
    }

    /// Whether the upstream of a repository holds new images back. Without a repository, whether any upstream does.
    pub(crate) fn has_cooldown(&self, repository: Option<&RepositoryName>) -> bool {
        let mut cooling = self.upstreams.iter().filter(|upstream| !upstream.min_age.is_zero());
        cooling.any(|upstream| repository.is_none_or(|repository| upstream.remote(repository).is_some()))
    }

    /// Whether a rule makes this tag immutable.
    pub(crate) fn is_immutable(&self, repository: &RepositoryName, tag: &Tag) -> bool {
        self.rules.forbids_move(repository, tag).is_some()
    }

    /// The repository of this registry that contains an image, if there is one: by a name of this registry, or else by
    /// an alias.
    pub(crate) fn repository_of(&self, registry: &str, repository: &RepositoryName) -> Option<RepositoryName> {
        if self.names.contains(registry) {
            return Some(repository.clone());
        }
        let name = format!("{registry}/{repository}");
        let here = self.aliases.iter().find_map(|(theirs, ours)| Some(format!("{ours}{}", name.strip_prefix(theirs)?)));
        here?.parse().ok()
    }

    /// All names that images can use for a repository of this registry: with each name of the registry, and with each
    /// alias.
    pub(crate) fn names_of(&self, repository: &RepositoryName) -> impl Iterator<Item = String> {
        let by_name = self.names.all().map(move |registry| format!("{registry}/{repository}"));
        let aliased = self.aliases.iter().filter_map(move |(theirs, ours)| {
            Some(format!("{theirs}{}", repository.as_str().strip_prefix(ours.as_str())?))
        });
        by_name.chain(aliased)
    }

    /// As [`Self::names_of`], but with only one of the names that policies treat as one.
    pub(crate) fn distinct_names_of(&self, repository: &RepositoryName) -> Vec<String> {
        let mut names = Vec::from_iter(self.names_of(repository));
        let exact = self.names.exact().len();
        if exact > 1 {
            names.drain(1..exact);
        }
        names
    }

    /// The place of the pod template in a custom resource, as a JSON pointer.
    pub(crate) fn pod_template(&self, group: &str, resource: &str) -> Option<&str> {
        self.workloads.get(&format!("{group}/{resource}")).map(String::as_str)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn images_are_found_here_by_name_and_alias() {
        let settings = r#"{"registry_names":["reg.example","[::1]:5000"],
            "aliases":[{"images":"docker.io/**","repositories":"mirror/docker.io/**"}],
            "workloads":{"argoproj.io/rollouts":"/spec/template"}}"#;
        let configured = RegistryNames::default().after(&["reg.ns.svc:5000".to_owned()]);
        let rules = ImageRules::of(&Settings::parse(settings).unwrap(), &configured);
        let here = |registry: &str, repository: &str| {
            rules.repository_of(registry, &repository.parse().unwrap()).map(|found| found.as_str().to_owned())
        };
        assert_eq!(here("reg.example", "a/b").as_deref(), Some("a/b"));
        assert_eq!(here("[::1]:5000", "a").as_deref(), Some("a"));
        assert_eq!(here("reg.ns.svc:5000", "a").as_deref(), Some("a"));
        assert_eq!(here("docker.io", "library/nginx").as_deref(), Some("mirror/docker.io/library/nginx"));
        assert_eq!(here("docker.io.evil.example", "library/nginx"), None);
        assert_eq!(rules.pod_template("argoproj.io", "rollouts"), Some("/spec/template"));
    }
}
