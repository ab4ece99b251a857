//! The documents `hook/NAME`: which events are posted where, and in which format.

use flotilla_raft::rules::GlobMatcher;
use flotilla_raft::{RepositoryName, Tag};
use reqwest::Url;
use serde::{Deserialize, Serialize};

use super::account::check_name;
use super::issuer::is_file_name;
#[cfg(test)]
use super::stand_ins;
use super::{InvalidDocument, authorities, yaml};
use crate::values::patterns::{self, Names};
use crate::values::url;

/// The maximum number of patterns in one list.
const LIST_MAX: usize = 100;

/// A URL to which the registry posts its events.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(super) struct WrittenHook {
    #[serde(rename = "kind")]
    #[cfg_attr(test, schema(ignore))]
    _kind: serde::de::IgnoredAny,
    /// The name of the hook.
    #[cfg_attr(test, schema(value_type = stand_ins::Name))]
    name: String,
    /// Where to post the events. Everyone with the permission `audit` can read it.
    url: Option<String>,
    /// Instead of `url`: the name of a file with the URL. This and the other files are in the directory `hooks` of
    /// `secrets_dir` on each node.
    url_file: Option<String>,
    /// The name of a file with the whole value of the header `Authorization`.
    authorization_file: Option<String>,
    /// The name of a file with the key that signs requests as Standard Webhooks: `whsec_`, then 24 to 64 bytes in Base64.
    signing_key_file: Option<String>,
    /// The CA certificate of the receiver in PEM format, if that is not publicly trusted.
    ca: Option<String>,
    /// The format of the requests.
    #[serde(default)]
    #[cfg_attr(test, schema(default = "cloudevents"))]
    format: HookFormat,
    /// The types of events to send; default: all, but only `tag.put` with the format `harbor`.
    events: Option<Vec<EventType>>,
    /// Only send events about tags in these repositories; default: all.
    #[cfg_attr(test, schema(value_type = Option<Vec<stand_ins::Glob>>))]
    repositories: Option<Vec<String>>,
    /// Only send events about these tags; default: all.
    #[cfg_attr(test, schema(value_type = Option<Vec<stand_ins::Glob>>))]
    tags: Option<Vec<String>>,
    /// Also send events about the tags of signatures and attestations, such as `sha256-….sig`.
    #[serde(default)]
    #[cfg_attr(test, schema(default = bool::default))]
    signatures: bool,
    /// Also send events about the repositories of upstreams.
    #[serde(default)]
    #[cfg_attr(test, schema(default = bool::default))]
    cache: bool,
    /// Also send events about the changes that this site copies from another one, with the ids that they have there; default: true.
    copies: Option<bool>,
    /// The host and port of this registry in the names of images; default: the first of its names.
    registry: Option<String>,
}

/// The format of a hook's requests.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub(crate) enum HookFormat {
    #[default]
    CloudEvents,
    Harbor,
    Slack,
}

/// What has happened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) enum EventType {
    #[serde(rename = "tag.put")]
    TagPut,
    #[serde(rename = "tag.delete")]
    TagDelete,
    #[serde(rename = "block.put")]
    BlockPut,
    #[serde(rename = "block.delete")]
    BlockDelete,
}

/// Where a hook posts its events.
#[derive(Debug)]
pub(crate) enum Destination {
    Url(Url),
    /// The name of the file with the URL.
    File(String),
}

/// A valid hook.
#[derive(Debug)]
pub(crate) struct Hook {
    pub(crate) name: String,
    pub(crate) destination: Destination,
    pub(crate) authorization_file: Option<String>,
    pub(crate) signing_key_file: Option<String>,
    pub(crate) ca: Option<String>,
    pub(crate) format: HookFormat,
    pub(crate) events: Vec<EventType>,
    pub(crate) includes_cache: bool,
    pub(crate) registry: Option<String>,
    includes_signatures: bool,
    /// Whether it wants the changes that this site copies from another one.
    pub(crate) includes_copies: bool,
    /// Empty for all, as `tags` is.
    repositories: Vec<GlobMatcher>,
    tags: Vec<GlobMatcher>,
}

impl Hook {
    /// Parses the document.
    ///
    /// # Errors
    /// It is invalid. The message contains the field.
    pub(crate) fn parse(text: &str) -> Result<Self, InvalidDocument> {
        yaml::<WrittenHook>(text)?.checked().map_err(InvalidDocument)
    }

    /// Whether its filters include a tag.
    pub(crate) fn covers(&self, repository: &RepositoryName, tag: &Tag) -> bool {
        self.matches_repository(repository)
            && self.matches_tag(tag)
            && (self.includes_signatures || tag.companion_of().is_none())
    }

    /// Whether `repositories` includes a repository.
    pub(crate) fn matches_repository(&self, repository: &RepositoryName) -> bool {
        self.repositories.is_empty() || self.repositories.iter().any(|glob| glob.is_match(repository.as_str()))
    }

    /// Whether `tags` includes a tag, which may be that of a signature.
    pub(crate) fn matches_tag(&self, tag: &Tag) -> bool {
        self.tags.is_empty() || self.tags.iter().any(|glob| glob.is_match(tag.as_str()))
    }

    /// Whether it wants events about tags, but has patterns that choose among them.
    pub(crate) fn filters_tags(&self) -> bool {
        let wants_tags = self.events.contains(&EventType::TagPut) || self.events.contains(&EventType::TagDelete);
        let has_patterns = !self.repositories.is_empty() || !self.tags.is_empty();
        wants_tags && has_patterns
    }

    /// The patterns for repositories, each after its place.
    pub(super) fn patterns(&self) -> Vec<(String, String)> {
        self.repositories.iter().map(|glob| ("repositories".to_owned(), glob.as_str().to_owned())).collect()
    }
}

impl WrittenHook {
    fn checked(self) -> Result<Hook, String> {
        check_name(&self.name).map_err(|reason| format!("name: {reason}"))?;
        for (field, file) in [
            ("url_file", &self.url_file),
            ("authorization_file", &self.authorization_file),
            ("signing_key_file", &self.signing_key_file),
        ] {
            if file.as_deref().is_some_and(|name| !is_file_name(name)) {
                return Err(format!(
                    "{field}: expected the name of a file in `secrets_dir`/hooks, and neither a path nor the secret itself"
                ));
            }
        }
        let destination = match (self.url, self.url_file) {
            (Some(text), None) => Destination::Url(public_url(&text).map_err(|reason| format!("url: {reason}"))?),
            (None, Some(name)) => Destination::File(name),
            _ => return Err("url: set either this or url_file".to_owned()),
        };
        authorities::check(self.ca.as_deref(), true).map_err(|reason| format!("ca: {reason}"))?;
        let is_host = |host: &str| !host.contains('/') && url::server(&format!("https://{host}")).is_ok();
        if self.registry.as_deref().is_some_and(|host| !is_host(host)) {
            return Err("registry: expected HOST or HOST:PORT, as at the beginning of an image".to_owned());
        }
        Ok(Hook {
            events: events(self.events, self.format)?,
            repositories: compiled("repositories", Names::Repositories, self.repositories)?,
            tags: compiled("tags", Names::Tags, self.tags)?,
            name: self.name,
            destination,
            authorization_file: self.authorization_file,
            signing_key_file: self.signing_key_file,
            ca: self.ca,
            format: self.format,
            includes_cache: self.cache,
            includes_signatures: self.signatures,
            includes_copies: self.copies.unwrap_or(true),
            registry: self.registry,
        })
    }
}

fn public_url(text: &str) -> Result<Url, String> {
    let url = url::receiver(text)?;
    if !url.username().is_empty() || url.password().is_some() {
        return Err(
            "everyone with the permission audit could read this password: use url_file or authorization_file".into()
        );
    }
    Ok(url)
}

fn events(listed: Option<Vec<EventType>>, format: HookFormat) -> Result<Vec<EventType>, String> {
    use EventType::{BlockDelete, BlockPut, TagDelete, TagPut};
    match (listed, format) {
        // Kargo refuses all others.
        (None, HookFormat::Harbor) => Ok(vec![TagPut]),
        (None, _) => Ok(vec![TagPut, TagDelete, BlockPut, BlockDelete]),
        (Some(listed), _) if listed.is_empty() => Err("events: name at least one type, or remove this field".into()),
        (Some(listed), HookFormat::Harbor) if listed.contains(&BlockPut) || listed.contains(&BlockDelete) => {
            Err("events: the format harbor has no events for blocks; use cloudevents or slack for them".into())
        }
        (Some(listed), _) => Ok(listed),
    }
}

fn compiled(field: &str, names: Names, patterns: Option<Vec<String>>) -> Result<Vec<GlobMatcher>, String> {
    let Some(patterns) = patterns else { return Ok(Vec::new()) };
    if !(1..=LIST_MAX).contains(&patterns.len()) {
        return Err(format!("{field}: name 1 to {LIST_MAX} patterns, or remove this field to include all"));
    }
    let compile = |(number, pattern): (usize, &String)| {
        patterns::compile(names, pattern, true).map_err(|reason| format!("{field}[{number}]: {reason}"))
    };
    patterns.iter().enumerate().map(compile).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hook(fields: &str) -> Result<Hook, InvalidDocument> {
        Hook::parse(&format!("{{kind: hook, name: a, {fields}}}"))
    }

    #[test]
    fn filters_leave_out_signatures_unless_they_are_asked_for() {
        let signature = format!("sha256-{}.sig", "0".repeat(64));
        let covers = |fields: &str, repository: &str, tag: &str| {
            let hook = hook(&format!("url_file: a, {fields}")).unwrap();
            hook.covers(&repository.parse().unwrap(), &tag.parse().unwrap())
        };
        assert!(covers("", "a", "v1") && !covers("", "a", &signature) && covers("signatures: true", "a", &signature));
        let filters = "repositories: ['team/**'], tags: ['v*', latest]";
        assert!(covers(filters, "team/a", "v1") && covers(filters, "team/a", "latest"));
        assert!(!covers(filters, "other/a", "v1") && !covers(filters, "team/a", "main"));
    }

    #[test]
    fn the_format_of_harbor_only_sends_pushes_by_default() {
        assert_eq!(hook("url_file: a, format: harbor").unwrap().events, [EventType::TagPut]);
        assert_eq!(hook("url_file: a").unwrap().events.len(), 4);
    }

    #[test]
    fn mistakes_are_refused_with_their_field() {
        for (fields, said) in [
            ("format: slack", "url: set either"),
            ("url: 'http://a', url_file: a", "url: set either"),
            ("url: 'a.example/hook'", "url: expected a URL"),
            ("url: 'https://me:hunter2@a.example'", "url: everyone with"),
            ("url: 'http://169.254.1.2/'", "url: link-local"),
            ("url_file: ../cluster.secret", "url_file: expected the name"),
            ("url_file: a, authorization_file: /etc/flotilla/cluster.secret", "authorization_file: expected"),
            ("url_file: a, signing_key_file: ..", "signing_key_file: expected"),
            ("url_file: a, format: harbor, events: [block.put]", "events: the format harbor"),
            ("url_file: a, events: [push]", "expected one of tag.put"),
            ("url_file: a, repositories: []", "repositories: name 1 to"),
            ("url_file: a, tags: ['a:b']", "tags[0]: "),
            ("url_file: a, registry: 'https://a.example'", "registry: expected HOST"),
        ] {
            let refusal = hook(fields).unwrap_err().0;
            assert!(refusal.contains(said) && !refusal.contains("hunter2"), "{fields}: {refusal}");
        }
    }
}
