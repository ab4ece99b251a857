//! The names of accounts and images in a search. Whatever a page or a table shows can be typed in.

use flotilla_raft::rules::GlobMatcher;
use flotilla_raft::{Actor, RepositoryName};

use super::operation::{AuditOperation, repository_in};
use super::record::AuditRecord;
use crate::documents::account::user_name;
use crate::documents::rights::RightChange;
use crate::values::patterns::{self, Names};
use crate::values::text::bare;

/// The accounts that a name stands for.
#[derive(Debug, Clone)]
pub(crate) enum WantedAccount {
    /// One account, as access rules name it.
    Exact(String),
    /// All that are shown under this name, whatever their kind, their issuer and their case.
    Named(String),
}

impl WantedAccount {
    pub(crate) fn new(text: &str) -> Self {
        let text = bare(text);
        // A name that is copied from a page begins with the word that screen readers get for its icon.
        let text = match text.split_once('\u{a0}') {
            Some((kind, name)) => format!("{}:{name}", kind.to_lowercase()),
            None => text.to_owned(),
        };
        match Actor::parse(&text) {
            Actor::Other(_) | Actor::Retention | Actor::Eviction => Self::Named(text),
            _ => Self::Exact(text),
        }
    }

    /// Whether it includes an account, given by its full name.
    pub(super) fn includes(&self, account: &str) -> bool {
        match self {
            Self::Exact(wanted) => {
                // Commands of the previous release also write `user:` before a name such as `retention`.
                let is_task = !matches!(Actor::parse(account), Actor::Operator | Actor::Anonymous);
                wanted == account || (is_task && Actor::parse(wanted).user() == Some(account))
            }
            Self::Named(wanted) => {
                let Some((kind, name)) = account.split_once(':') else { return account.eq_ignore_ascii_case(wanted) };
                let is_wanted = |name: &str| name.eq_ignore_ascii_case(wanted);
                let at_issuer = if kind == "user" { name.split_once('/') } else { None };
                is_wanted(account)
                    || is_wanted(name)
                    || at_issuer.is_some_and(|(_, name)| is_wanted(name))
                    // Sentences name the document of an account, as in `robot/ci`.
                    || wanted.split_once('/') == Some((kind, name))
                    || (kind == "user" && name == user_name(wanted))
            }
        }
    }

    /// Whether it includes the `login` of a record, which has no `user:` if it was with a password.
    pub(super) fn includes_login(&self, login: &str) -> bool {
        if login.contains(':') { self.includes(login) } else { self.includes(&Actor::User(login).to_string()) }
    }
}

/// Some repositories, or a tag or a digest in them.
#[derive(Debug, Clone)]
pub(crate) struct WantedImages {
    repositories: GlobMatcher,
    /// If the pattern is a plain name: that name with a slash, because it also stands for the repositories below it.
    path: Option<String>,
    reference: Option<WantedReference>,
}

#[derive(Debug, Clone)]
enum WantedReference {
    Tags(GlobMatcher),
    /// The beginning of a digest, with its algorithm.
    Digest(String),
}

impl WantedImages {
    /// Reads `PATTERN`, `PATTERN:TAGS` or `PATTERN@DIGEST`. A tag or a digest alone is looked for in all repositories.
    ///
    /// # Errors
    /// The text can match nothing. The message says why.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        // A sentence ends a shortened digest with an ellipsis.
        let text = bare(text).split('…').next().unwrap_or_default();
        let (pattern, reference) = match (text.split_once('@'), text.rsplit_once(':')) {
            (Some((tagged, digest)), _) => {
                let pattern = tagged.split_once(':').map_or(tagged, |(pattern, _)| pattern);
                (pattern, Some(WantedReference::digest(digest)?))
            }
            (None, Some(("sha256" | "sha512", _))) => ("", Some(WantedReference::digest(text)?)),
            // Otherwise, the colon belongs to a host or to a class such as `[[:digit:]]`.
            (None, Some((pattern, tags))) if !tags.contains('/') && !tags.starts_with(']') => {
                (pattern, Some(WantedReference::Tags(patterns::compile(Names::Tags, tags, true)?)))
            }
            _ => (text, None),
        };
        let pattern = if pattern.is_empty() && reference.is_some() { "**" } else { pattern };
        let name = pattern.trim_end_matches('/').parse::<RepositoryName>().ok();
        Ok(Self {
            repositories: patterns::filter(name.as_ref().map_or(pattern, RepositoryName::as_str))?,
            path: name.map(|name| format!("{name}/")),
            reference,
        })
    }

    /// Whether a record is about these images, or about the rights to these repositories.
    pub(super) fn are_in(&self, record: &AuditRecord<'_>) -> bool {
        if let Some(repository) = record.repository.as_deref()
            && self.has_repository(repository)
            && self.has_reference(record.tags.iter().map(String::as_str), record.digest.as_deref())
        {
            return true;
        }
        // Only the operations that follow from the path have the tag of a request that has failed.
        let operations = if self.reference.is_some() { record.operations() } else { record.operations[..].into() };
        record.also.iter().any(|image| self.has_image(image, []))
            || operations.iter().chain(&record.effects).any(|operation| self.are_in_operation(operation))
    }

    /// Whether a right may be for one of these repositories. Of two patterns, only the beginnings are compared.
    pub(super) fn may_be_covered_by(&self, right: &RightChange) -> bool {
        if self.reference.is_some() {
            return false;
        }
        let Some(pattern) = right.repositories() else { return false };
        let start = plain_start(&pattern);
        if start == pattern {
            return self.has_repository(&pattern);
        }
        let own_start = self.path.as_deref().unwrap_or_else(|| plain_start(self.repositories.as_str()));
        start.starts_with(own_start) || own_start.starts_with(start)
    }

    fn are_in_operation(&self, operation: &AuditOperation) -> bool {
        if let Some(right) = &operation.right {
            return self.may_be_covered_by(right);
        }
        let mut images = std::iter::once(&operation.name).chain(&operation.source);
        operation.verb.concerns_repository() && images.any(|image| self.has_image(image, operation.digests()))
    }

    /// Whether it includes `REPOSITORY[:TAG][@DIGEST]`, which is known to have had some further `digests`.
    fn has_image<'a>(&self, image: &'a str, digests: impl IntoIterator<Item = &'a str>) -> bool {
        let (tagged, digest) = image.split_once('@').map_or((image, None), |(tagged, digest)| (tagged, Some(digest)));
        let tag = tagged.split_once(':').map(|(_, tag)| tag);
        repository_in(image).is_some_and(|repository| self.has_repository(repository.as_str()))
            && self.has_reference(tag, digests.into_iter().chain(digest))
    }

    fn has_repository(&self, name: &str) -> bool {
        // With a tag, the name is that of one image.
        let is_below = self.reference.is_none() && self.path.as_deref().is_some_and(|path| name.starts_with(path));
        is_below || self.repositories.is_match(name)
    }

    fn has_reference<'a>(
        &self,
        tags: impl IntoIterator<Item = &'a str>,
        digests: impl IntoIterator<Item = &'a str>,
    ) -> bool {
        match &self.reference {
            None => true,
            Some(WantedReference::Tags(wanted)) => tags.into_iter().any(|tag| wanted.is_match(tag)),
            Some(WantedReference::Digest(start)) => {
                digests.into_iter().any(|digest| digest.starts_with(start.as_str()))
            }
        }
    }
}

impl WantedReference {
    fn digest(text: &str) -> Result<Self, String> {
        match text.split_once(':') {
            Some(("sha256" | "sha512", digits))
                if !digits.is_empty() && digits.bytes().all(|digit| digit.is_ascii_hexdigit()) =>
            {
                Ok(Self::Digest(text.to_ascii_lowercase()))
            }
            _ => Err("expected a digest or its beginning, such as sha256:a84a7a284e83".to_owned()),
        }
    }
}

/// What every name that a pattern matches begins with.
fn plain_start(pattern: &str) -> &str {
    pattern.split(['*', '?', '[', '{', '\\']).next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_alone_is_that_of_any_kind_of_account() {
        for (typed, account, is_included) in [
            ("ci", "robot:ci", true),
            ("robot/ci", "robot:ci", true),
            ("robot\u{a0}ci", "robot:ci", true),
            ("Bob ", "user:bob", true),
            ("erin@example.com", "user:corp/Erin@example.com", true),
            ("corp/erin@example.com", "user:corp/erin@example.com", true),
            ("erin@example.com", "user:erin-example.com", true),
            ("retention", "retention", true),
            ("user:ci", "robot:ci", false),
            ("user:operator", "operator", false),
            ("operator", "user:operator", false),
            ("default", "serviceaccount:shop/default", false),
            ("bo", "user:bob", false),
        ] {
            assert_eq!(WantedAccount::new(typed).includes(account), is_included, "{typed} {account}");
        }
        for typed in ["erin@example.com", "corp/erin@example.com", "user:corp/erin@example.com"] {
            assert!(WantedAccount::new(typed).includes_login("user:corp/erin@example.com"), "{typed}");
        }
    }

    #[test]
    fn a_right_is_found_by_the_repositories_that_it_covers() {
        for (typed, target, is_found) in [
            ("payments", "payments/**", true),
            ("payments/app", "payments/**", true),
            ("payments/**", "payments/app", true),
            ("payments/**", "**", true),
            ("payments", "payments-eu/**", false),
            ("payments/app", "payments/web", false),
            ("payments/app:v1", "payments/**", false),
        ] {
            let right = RightChange { who: "user:a".into(), right: "pull".into(), target: target.into(), gained: true };
            assert_eq!(WantedImages::parse(typed).unwrap().may_be_covered_by(&right), is_found, "{typed} {target}");
        }
    }
}
