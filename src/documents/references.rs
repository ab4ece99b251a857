//! Compares what a document refers to with what the other documents define.

use std::collections::BTreeSet;

use flotilla_raft::actor::ANONYMOUS;
use flotilla_raft::{Actor, DocumentKind, DocumentName, Registry, RepositoryName};
use flotilla_storage::StorageError;

use super::issuer::issuer_of_group;
use super::named_files::NamedFile;
use crate::values::name::looks_like_host;
use crate::values::registry_host::host_of;

/// The most warnings about one document.
pub(super) const WARNINGS_MAX: usize = 20;

/// The most patterns of one document that are compared with the repositories.
const LOOKUPS_MAX: usize = 1000;

/// How many repositories of a folder are compared with a pattern that ends with a single star.
const SAMPLE_MAX: usize = 20;

/// What precedes the name that a warning suggests.
const SUGGESTION: &str = "; did you mean ";

/// What one document defines and uses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct References {
    /// `user:NAME`, `robot:NAME`, `group:NAME`, `issuer:NAME`, `signer:NAME`, and `registry:NAME` for each name of this registry,
    /// `login:NAME`, `groups-claim:NAME` and `email:NAME` for each issuer with `login`, with `groups_claim` and with
    /// `username: email`, `cache:PATTERN` for each upstream, `path:DOCUMENT:PATH` for each delegation, and
    /// `private:DOCUMENT` for each one with owners that lacks `public: true`.
    defines: Vec<String>,
    /// The clients in access rules and the signers in policies, each after its place.
    pub(super) clients: Vec<(String, String)>,
    /// The patterns for repositories, each after its place.
    pub(super) repositories: Vec<(String, String)>,
    /// The full name of the document, if it only has effect within the paths that it is given.
    pub(super) delegated: Option<String>,
    /// The files that every node needs for it.
    pub(crate) files: Vec<NamedFile>,
}

impl References {
    pub(super) fn define<'a>(&mut self, what: &str, names: impl IntoIterator<Item = &'a String>) {
        self.defines.extend(names.into_iter().map(|name| format!("{what}:{name}")));
    }

    /// Warnings about patterns that name a folder or its first level, and so match none of its repositories. Does blocking I/O.
    pub(crate) fn folders(&self, registry: &Registry) -> Result<Vec<String>, StorageError> {
        let mut warnings = Vec::new();
        let names =
            self.repositories.iter().filter_map(|(place, it)| Some((place, it.parse::<RepositoryName>().ok()?)));
        for (place, name) in names.take(LOOKUPS_MAX) {
            // A whole path is written as two patterns: in one access rule, or in two retention rules.
            let all_below = format!("{name}/**");
            let is_retention = self.clients.is_empty();
            if self
                .repositories
                .iter()
                .any(|(other, pattern)| *pattern == all_below && (is_retention || other == place))
            {
                continue;
            }
            if let Some(below) = repositories_in(registry, &format!("{name}/"), 1)?.pop()
                && registry.tags(&name, None, 1)?.is_empty()
            {
                warnings.push(format!("{place}: {name} does not match {below}; for all below it, write {name}/**"));
            }
        }
        for (place, pattern) in self.repositories.iter().take(LOOKUPS_MAX) {
            let Some(folder) = pattern.strip_suffix('*').filter(|it| it.is_empty() || it.ends_with('/')) else {
                continue;
            };
            let below = repositories_in(registry, folder, SAMPLE_MAX)?;
            if let Some(first) = below.first()
                && below.len() < SAMPLE_MAX
                && below.iter().all(|name| name.as_str()[folder.len()..].contains('/'))
            {
                warnings.push(format!(
                    "{place}: {pattern:?} does not match {first}, because * stops at a slash; for all levels, write \"{folder}**\""
                ));
            }
        }
        warnings.truncate(WARNINGS_MAX);
        Ok(warnings)
    }

    /// A warning for each rule that names users of an issuer that is being deleted.
    pub(super) fn losing_issuer(&self, issuer: &str) -> Vec<String> {
        let mut warnings = Vec::new();
        for (place, client) in &self.clients {
            if issuer_in(client) == Some(issuer) {
                warnings.push(format!("{place}: {}", about_deleted_issuer(issuer)));
            }
        }
        warnings.dedup();
        warnings
    }

    /// The patterns that begin with a name of this registry. They are valid, but nobody has such repositories.
    fn with_registry(&self, is_own: impl Fn(&str) -> bool) -> impl Iterator<Item = String> {
        self.repositories.iter().filter_map(move |(place, pattern)| {
            let choices =
                pattern.strip_prefix('{').map_or(vec![pattern.as_str()], |rest| rest.split([',', '}']).collect());
            let mut split = choices.into_iter().filter_map(|choice| choice.split_once('/'));
            let (_, path) = split.find(|(first, _)| looks_like_host(first) && is_own(first))?;
            Some(format!("{place}: leave out the name of this registry: write {path:?}"))
        })
    }
}

/// What a set of documents defines.
pub(crate) struct Defined(BTreeSet<String>);

impl Defined {
    pub(crate) fn by<'a>(documents: impl IntoIterator<Item = &'a References>) -> Self {
        Self(documents.into_iter().flat_map(|references| references.defines.clone()).collect())
    }

    /// What is defined with this prefix, without it.
    fn after(&self, prefix: String) -> impl Iterator<Item = &str> {
        self.0.range(prefix.clone()..).map_while(move |defined| defined.strip_prefix(prefix.as_str()))
    }

    /// Remembers the issuers that the same change deletes, so that the warnings can say so.
    pub(super) fn note_deleted(&mut self, deleted: &[DocumentName]) {
        for issuer in deleted.iter().filter(|name| name.kind() == DocumentKind::Issuer) {
            self.0.insert(format!("deleted:issuer:{}", issuer.name()));
        }
    }

    /// The first reference that can have no effect.
    pub(crate) fn flaw(&self, references: &References) -> Option<String> {
        references.with_registry(|name| self.0.contains(&format!("registry:{name}"))).next()
    }

    /// The references that have no effect for now. `hosts` are names of this registry that the settings may lack.
    pub(crate) fn warnings(&self, references: &References, hosts: &[String]) -> Vec<String> {
        let clients =
            references.clients.iter().filter_map(|(place, client)| Some(format!("{place}: {}", self.missing(client)?)));
        let listed = || self.after("registry:".to_owned()).map(host_of);
        let is_own = |name: &str| {
            hosts.iter().map(String::as_str).chain(listed()).any(|host| host == name)
                && !self.0.contains(&format!("registry:{name}"))
        };
        references
            .with_registry(is_own)
            .chain(self.outside_paths(references))
            .chain(self.without_public(references))
            .chain(clients)
            .take(WARNINGS_MAX)
            .collect()
    }

    /// The clients in the rules of an owner's document that do not exist. Unlike [`Self::warnings`], this suggests no
    /// names, which may be those of other teams.
    pub(crate) fn warnings_for_owner(&self, references: &References) -> Vec<String> {
        let mut warnings = Vec::new();
        for (place, client) in &references.clients {
            let Some(missing) = self.missing(client) else { continue };
            let without_advice = missing.split(SUGGESTION).next().unwrap_or_default();
            warnings.push(format!("{place}: {without_advice}"));
        }
        warnings.truncate(WARNINGS_MAX);
        warnings
    }

    /// Warnings about patterns that seem to begin with a host which is not known as a name of this registry. A repository may
    /// have such a name, so there is none if one does. Does blocking I/O.
    pub(crate) fn unknown_hosts(
        &self,
        references: &References,
        hosts: &[String],
        registry: &Registry,
    ) -> Result<Vec<String>, StorageError> {
        let mut known = Vec::from_iter(hosts.iter().map(String::as_str));
        // Copies of images often begin with these, and nobody takes them for this registry.
        known.extend(["docker.io", "ghcr.io", "quay.io", "gcr.io", "registry.k8s.io"]);
        known.extend(self.after("registry:".to_owned()).map(host_of));
        known.extend(self.after("cache:".to_owned()).filter_map(|pattern| pattern.split('/').next()));
        let mut warnings = Vec::new();
        for (place, pattern) in references.repositories.iter().take(LOOKUPS_MAX) {
            let Some((host, _)) = pattern.split_once('/') else { continue };
            let is_unknown = looks_like_host(host) && host.parse::<RepositoryName>().is_ok() && !known.contains(&host);
            if is_unknown && repositories_in(registry, &format!("{host}/"), 1)?.is_empty() {
                warnings.push(format!(
                    "{place}: no repository begins with {host}/ yet. If that is the name of this registry, leave it out"
                ));
            }
        }
        warnings.truncate(WARNINGS_MAX);
        Ok(warnings)
    }

    /// Whether a document names an account, a group or a signer that these documents define, but `others` do not.
    pub(super) fn has_needed(&self, references: &References, others: &Self) -> bool {
        references.clients.iter().any(|(_, client)| others.missing(client).is_some() && self.missing(client).is_none())
    }

    /// Why the document of a team, or some of its patterns, have no effect.
    pub(super) fn outside_paths(&self, references: &References) -> Vec<String> {
        let Some(document) = &references.delegated else { return Vec::new() };
        let paths = Vec::from_iter(self.after(format!("path:{document}:")));
        let Some(first) = paths.first() else {
            return vec!["it has no effect until the default document lists it in `delegations`".to_owned()];
        };
        let outside = references.repositories.iter().filter(|(_, it)| !paths.iter().any(|path| is_within(it, path)));
        outside
            .map(|(place, it)| format!("{place}: {it:?} has no effect, because it does not begin with {first}/"))
            .collect()
    }

    /// Why `anonymous` has no effect in the document of a team, if it is there.
    pub(super) fn without_public(&self, references: &References) -> Option<String> {
        let document = references.delegated.as_ref()?;
        let (place, _) = references.clients.iter().find(|(_, client)| client == ANONYMOUS)?;
        self.0.contains(&format!("private:{document}")).then(|| {
            format!("{place}: anonymous has no effect, because the delegation has `owners`, but not `public: true`")
        })
    }

    /// Why an issuer that exists can give nobody this name or this group.
    fn impossible(&self, client: &str) -> Option<String> {
        let issuer = issuer_in(client)?;
        match Actor::parse(client) {
            Actor::Group(group) if !self.0.contains(&format!("groups-claim:{issuer}")) => {
                Some(format!("nobody can be in the group {group} until issuer/{issuer} has a `groups_claim`"))
            }
            Actor::User(user) if !user.contains('@') && self.0.contains(&format!("email:{issuer}")) => {
                Some(format!("nobody can be {user} because issuer/{issuer} names people by their e-mail addresses"))
            }
            _ => None,
        }
    }

    fn missing(&self, client: &str) -> Option<String> {
        let actor = Actor::parse(client);
        if let Actor::ServiceAccount(_) = actor {
            return None;
        }
        let (kind, name) = match issuer_in(client) {
            Some(issuer) => ("issuer", issuer),
            None => client.split_once(':')?,
        };
        let wanted = format!("{kind}:{name}");
        if self.0.contains(&wanted) {
            return self.impossible(client);
        }
        if self.0.contains(&format!("deleted:{wanted}")) {
            return Some(about_deleted_issuer(name));
        }

        // There may be thousands of robots, and the length rules most of them out.
        let is_close = |known: &&str| known.len().abs_diff(name.len()) <= 1 && strsim::osa_distance(known, name) == 1;
        let mut similar = self.after(format!("{kind}:")).find(is_close).map(|known| format!("{kind}:{known}"));
        if similar.is_none() && kind != "signer" && kind != "issuer" {
            let others = [Actor::Group(name), Actor::Robot(name), Actor::User(name)];
            similar = others.iter().map(Actor::to_string).find(|other| self.0.contains(other));
        }
        let advice = similar
            .map_or_else(String::new, |similar| format!("{SUGGESTION}{}?", similar.trim_start_matches("signer:")));
        Some(match kind {
            "group" => match self.after("groups-claim:".to_owned()).next() {
                Some(issuer) if advice.is_empty() => {
                    format!("nobody is in the group {name} yet; for a group of the issuer, write group:{issuer}/{name}")
                }
                _ => format!("nobody is in the group {name} yet{advice}"),
            },
            "user" if advice.is_empty() && self.after("email:".to_owned()).next().is_some() => {
                format!("there is no user {name} yet; name a person who logs in with an issuer by their e-mail address")
            }
            "user" if advice.is_empty() && self.after("login:".to_owned()).next().is_some() => {
                format!(
                    "there is no user {name} yet; for a person who logs in with an issuer, write user:ISSUER/{name}"
                )
            }
            "issuer" if advice.is_empty() => {
                format!("there is no issuer {name} yet; if it was renamed, write the new name into the rule")
            }
            _ => format!("there is no {kind} {name} yet{advice}"),
        })
    }
}

/// The issuer in the name of a user or a group.
fn issuer_in(client: &str) -> Option<&str> {
    match Actor::parse(client) {
        Actor::Group(group) => issuer_of_group(group),
        other => other.issuer(),
    }
}

fn about_deleted_issuer(issuer: &str) -> String {
    format!(
        "this rule names users of the issuer {issuer}, which is being deleted, so they lose their access. If the issuer \
         was renamed, write the new name into the rule"
    )
}

/// The first repositories whose names begin with `folder`. Does blocking I/O.
fn repositories_in(registry: &Registry, folder: &str, limit: usize) -> Result<Vec<RepositoryName>, StorageError> {
    let mut names = registry.repositories(Some(folder), limit)?;
    names.retain(|name| name.as_str().starts_with(folder));
    Ok(names)
}

/// Whether a pattern can only match a path and what is below it. A path has no character that is special in a pattern.
fn is_within(pattern: &str, path: &str) -> bool {
    pattern.strip_prefix(path).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule_for(clients: &[&str]) -> References {
        let clients = clients.iter().map(|client| ("rules[0].who".to_owned(), (*client).to_owned())).collect();
        References { clients, ..References::default() }
    }

    #[test]
    fn a_missing_user_may_belong_to_an_issuer_with_a_login() {
        let rule = rule_for(&["user:alice"]);
        let mut issuer = References::default();
        assert_eq!(Defined::by([&issuer]).warnings(&rule, &[]), ["rules[0].who: there is no user alice yet"]);
        issuer.define("login", [&"corp".to_owned()]);
        assert!(Defined::by([&issuer]).warnings(&rule, &[])[0].ends_with("write user:ISSUER/alice"));
    }

    #[test]
    fn a_rule_for_users_of_a_deleted_issuer_gets_a_warning() {
        let rule = rule_for(&["user:corp/alice", "user:corp/bob"]);
        let mut defined = Defined::by([&rule]);
        assert!(defined.warnings(&rule, &[])[0].contains("there is no issuer corp yet"));
        defined.note_deleted(&[DocumentName::new(DocumentKind::Issuer, "corp").unwrap()]);
        assert!(defined.warnings(&rule, &[])[0].contains("corp, which is being deleted"));
        assert_eq!(rule.losing_issuer("corp").len(), 1);
        assert!(rule.losing_issuer("co").is_empty());
    }
}
