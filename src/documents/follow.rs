//! The documents `follow/NAME`: which repositories are copied from which other site.

use flotilla_raft::RepositoryName;
use flotilla_raft::second_site::FollowScope;
use reqwest::Url;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::issuer::is_file_name;
#[cfg(test)]
use super::stand_ins;
use super::{InvalidDocument, authorities, yaml};
use crate::values::text::bare;
use crate::values::{size, url};

/// The most URLs, and the most entries in `repositories`. These are part of each request.
const LIST_MAX: usize = 25;

/// The lowest rate, in bytes per second.
const RATE_MIN: u64 = 1024;

/// Another Flotilla cluster whose repositories are copied, and are read-only here.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(super) struct WrittenFollow {
    #[serde(rename = "kind")]
    #[cfg_attr(test, schema(ignore))]
    _kind: IgnoredAny,
    /// A name for the other site.
    #[cfg_attr(test, schema(value_type = stand_ins::Name))]
    name: String,
    /// Its URL, or one for each of its nodes.
    #[cfg_attr(test, schema(min_items = 1))]
    urls: Vec<String>,
    /// Names of repositories, or `PATH/**` for all below a path; default: `**`, which is all.
    repositories: Option<Vec<String>>,
    /// The name of a file with `ROBOT:TOKEN`, in the directory `follow` of `secrets_dir` on each node.
    credentials_file: Option<String>,
    /// The CA certificate of the other site in PEM format, if that is not publicly trusted.
    ca: Option<String>,
    /// Also copy users, robots, issuers, access rules and revocations. This needs the permission `follow-accounts` there.
    #[serde(default)]
    #[cfg_attr(test, schema(default = bool::default))]
    accounts: bool,
    /// How many bytes of blobs to fetch in a second; default: no limit.
    #[cfg_attr(test, schema(value_type = Option<stand_ins::SizeText>))]
    rate: Option<String>,
}

/// A valid document.
#[derive(Debug)]
pub(crate) struct Follow {
    pub(crate) name: String,
    /// At least one.
    pub(crate) urls: Vec<Url>,
    pub(crate) scope: FollowScope,
    pub(crate) credentials_file: Option<String>,
    pub(crate) ca: Option<String>,
    pub(crate) copies_accounts: bool,
    /// In bytes per second.
    pub(crate) rate: Option<u64>,
}

impl Follow {
    /// Parses the document.
    ///
    /// # Errors
    /// It is invalid. The message contains the field.
    pub(crate) fn parse(text: &str) -> Result<Self, InvalidDocument> {
        let WrittenFollow { name, urls, repositories, credentials_file, ca, accounts, rate, .. } = yaml(text)?;
        let at = |field: &'static str| move |reason: String| InvalidDocument(format!("{field}: {reason}"));
        if credentials_file.as_deref().is_some_and(|name| !is_file_name(name)) {
            let reason =
                "expected the name of a file in `secrets_dir`/follow, and neither a path nor the secret itself";
            return Err(at("credentials_file")(reason.to_owned()));
        }
        authorities::check(ca.as_deref(), true).map_err(at("ca"))?;
        Ok(Self {
            name,
            urls: listed(&urls, site).map_err(at("urls"))?,
            scope: scope(&repositories.unwrap_or(vec!["**".to_owned()])).map_err(at("repositories"))?,
            credentials_file,
            ca,
            copies_accounts: accounts,
            rate: rate.as_deref().map(per_second).transpose().map_err(at("rate"))?,
        })
    }
}

/// Reads the repositories of a replica.
///
/// # Errors
/// What is wrong with them.
pub(crate) fn scope(patterns: &[String]) -> Result<FollowScope, String> {
    let mut patterns = listed(patterns, |pattern| {
        let is_valid =
            pattern == "**" || pattern.strip_suffix("/**").unwrap_or(pattern).parse::<RepositoryName>().is_ok();
        is_valid
            .then(|| pattern.to_owned())
            .ok_or(format!("{pattern:.100}: expected the name of a repository, PATH/** or **"))
    })?;
    patterns.sort();
    Ok(FollowScope(patterns))
}

fn listed<T>(texts: &[String], read: fn(&str) -> Result<T, String>) -> Result<Vec<T>, String> {
    if !(1..=LIST_MAX).contains(&texts.len()) {
        return Err(format!("expected 1 to {LIST_MAX} entries"));
    }
    texts.iter().map(|text| read(bare(text))).collect()
}

fn site(text: &str) -> Result<Url, String> {
    let url = url::receiver(text)?;
    if !url.username().is_empty() || url.password().is_some() {
        return Err("everyone with the permission audit could read this password: use credentials_file".to_owned());
    }
    url::server(text)
}

fn per_second(text: &str) -> Result<u64, String> {
    let text = bare(text).trim_end_matches("/s");
    let bytes = size::parse(text)?.as_u64();
    size::check(text)?;
    if bytes < RATE_MIN { Err("must be at least 1KiB; leave it out for no limit".to_owned()) } else { Ok(bytes) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mistakes_are_refused_with_their_field() {
        let parse =
            |fields: &str| Follow::parse(&format!("{{kind: follow, name: a, urls: ['https://a.example'], {fields}}}"));
        assert_eq!(parse("rate: 2MiB/s").unwrap().rate, Some(2 << 20));
        for fields in ["rate: 0", "repositories: []", "repositories: ['prod/*']", "credentials_file: ../key"] {
            assert!(parse(fields).unwrap_err().0.starts_with(fields.split(' ').next().unwrap()), "{fields}");
        }
        assert!(site("https://robot:secret@a.example").is_err_and(|reason| !reason.contains("secret")));
    }
}
