//! The files that documents name, and that every node needs. A test compares them with the schema of all kinds, so that a new
//! field cannot go unchecked.

use std::path::{Path, PathBuf};

use super::follow::Follow;
use super::hook::{Destination, Hook};
use super::issuer::Issuer;
use super::upstreams::Upstream;
use crate::values::credentials::{check_source, variable_in};
use crate::values::secret_file::{is_known_token, looks_like_secret};

/// A file that a document names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NamedFile {
    /// The field that names it, such as `login.secret`.
    pub(crate) field: String,
    /// What the field says. It may be a secret that somebody has pasted there.
    pub(crate) name: String,
    pub(crate) content: FileContent,
}

/// What a file must contain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum FileContent {
    /// docker's `config.json`, for an upstream.
    Credentials {
        registry: String,
        host: String,
    },
    ClientSecret,
    HookUrl,
    HookAuthorization,
    HookSigningKey,
    SiteLogin,
}

impl NamedFile {
    /// Its directory in `secrets_dir`; `None` if its name is a full path or an environment variable.
    pub(crate) fn folder(&self) -> Option<&'static str> {
        match self.content {
            FileContent::Credentials { .. } => None,
            FileContent::ClientSecret => Some("issuers"),
            FileContent::HookUrl | FileContent::HookAuthorization | FileContent::HookSigningKey => Some("hooks"),
            FileContent::SiteLogin => Some("follow"),
        }
    }

    /// Where it is on a node.
    pub(crate) fn path(&self, secrets_dir: &Path) -> PathBuf {
        match self.folder() {
            Some(folder) => secrets_dir.join(folder).join(&self.name),
            None => PathBuf::from(&self.name),
        }
    }

    /// Whether its name may be the secret itself. That is only ruled out if there is a file or a variable with this name.
    pub(crate) fn may_be_secret(&self) -> bool {
        self.plain_name().is_some_and(looks_like_secret)
    }

    /// Whether its name is so clearly a token that it can be refused without asking a node.
    pub(crate) fn is_known_token(&self) -> bool {
        self.plain_name().is_some_and(is_known_token)
    }

    /// Whether its name looks like a secret, and this node has no such file or variable. Does blocking I/O.
    pub(crate) fn is_pasted_secret(&self, secrets_dir: &Path) -> bool {
        self.may_be_secret()
            && match self.variable() {
                Some(variable) => std::env::var_os(variable).is_none(),
                None => !self.path(secrets_dir).exists(),
            }
    }

    /// The part of its name that must not be printed.
    pub(crate) fn hidden_part(&self) -> Option<&str> {
        if self.may_be_secret() {
            return self.plain_name();
        }
        // Earlier releases stored a password in place of the path.
        let is_malformed = self.folder().is_none() && check_source(Path::new(&self.name)).is_err();
        (is_malformed && !self.name.is_empty()).then_some(self.name.as_str())
    }

    /// What to tell the author if its name [may be a secret](Self::may_be_secret).
    pub(crate) fn secret_refusal(&self) -> String {
        let field = &self.field;
        let Some(folder) = self.folder() else {
            let remedy = if self.is_known_token() { "rename it" } else { "set that first, or rename it" };
            return format!(
                "{field}: this looks like the secret itself. Put the content of docker's config.json into an environment \
                 variable on every node, and name that after `env:`. If this is the name of a variable, {remedy}"
            );
        };
        let remedy = if self.is_known_token() { "rename it" } else { "create that first, or rename it" };
        format!(
            "{field}: this looks like the secret itself. Write the secret into a file in `secrets_dir`/{folder} on every \
             node, and name that file here. If this is the name of a file, {remedy}"
        )
    }

    /// The name of the file in `secrets_dir`, or of the variable. `None` for a full path, because real ones have random parts.
    fn plain_name(&self) -> Option<&str> {
        if self.folder().is_some() { Some(self.name.as_str()) } else { self.variable() }
    }

    fn variable(&self) -> Option<&str> {
        if self.folder().is_some() { None } else { variable_in(&self.name) }
    }
}

pub(super) fn of_upstreams(upstreams: &[Upstream]) -> Vec<NamedFile> {
    let mut files = Vec::new();
    for (number, upstream) in upstreams.iter().enumerate() {
        let Some(source) = &upstream.credentials else { continue };
        files.push(NamedFile {
            field: format!("upstreams[{number}].credentials"),
            name: source.display().to_string(),
            content: FileContent::Credentials {
                registry: upstream.registry().to_owned(),
                host: upstream.host().to_owned(),
            },
        });
    }
    files
}

pub(super) fn of_issuer(issuer: &Issuer) -> Vec<NamedFile> {
    let name = issuer.login.as_ref().and_then(|login| login.secret.as_deref());
    Vec::from_iter(named("login.secret", name, FileContent::ClientSecret))
}

pub(super) fn of_hook(hook: &Hook) -> Vec<NamedFile> {
    let url_file = match &hook.destination {
        Destination::File(name) => Some(name.as_str()),
        Destination::Url(_) => None,
    };
    let mut files = Vec::new();
    files.extend(named("url_file", url_file, FileContent::HookUrl));
    files.extend(named("authorization_file", hook.authorization_file.as_deref(), FileContent::HookAuthorization));
    files.extend(named("signing_key_file", hook.signing_key_file.as_deref(), FileContent::HookSigningKey));
    files
}

pub(super) fn of_follow(follow: &Follow) -> Vec<NamedFile> {
    Vec::from_iter(named("credentials_file", follow.credentials_file.as_deref(), FileContent::SiteLogin))
}

fn named(field: &str, name: Option<&str>, content: FileContent) -> Option<NamedFile> {
    Some(NamedFile { field: field.to_owned(), name: name?.to_owned(), content })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use serde_json::Value;

    use crate::documents::{parse_all, schema};

    /// Documents with every field that names a file in `secrets_dir`. `@` stands for the name.
    const WITH_SECRETS: [&str; 3] = [
        "{kind: issuer, name: a, url: 'https://a.example', audience: a, login: {secret: @}}",
        "{kind: hook, name: a, url_file: @, authorization_file: @, signing_key_file: @}",
        "{kind: follow, name: a, urls: ['https://a.example'], credentials_file: @}",
    ];

    const WITH_PATHS: &str =
        "{kind: settings, upstreams: [{images: 'a.example/**', repositories: 'a/**', credentials: /a}]}";

    /// Collects the fields whose name or description has the word "file".
    fn collect(place: &str, schema: &Value, found: &mut BTreeSet<String>) {
        for (name, field) in schema["properties"].as_object().into_iter().flatten() {
            let place = format!("{place}.{name}");
            let text = format!("{name} {}", field["description"].as_str().unwrap_or_default());
            if text.split(|letter: char| !letter.is_alphabetic()).any(|word| word == "file") {
                found.insert(place.clone());
            }
            collect(&place, field, found);
        }
        for inner in schema["oneOf"].as_array().into_iter().flatten().chain(schema.get("items")) {
            collect(place, inner, found);
        }
    }

    #[test]
    fn every_field_that_names_a_file_is_checked() {
        let mut described = BTreeSet::new();
        for (kind, schema) in schema::kinds() {
            collect(&kind, &schema, &mut described);
        }
        let mut checked = BTreeSet::new();
        for text in WITH_SECRETS.into_iter().chain([WITH_PATHS]) {
            let document = parse_all(&text.replace('@', "a")).unwrap().remove(0);
            for file in &document.references.files {
                checked.insert(format!("{}.{}", document.name.kind_text(), file.field.replace("[0]", "")));
            }
        }
        assert_eq!(checked, described, "list the files of a kind in `References::files`, and add an example here");
    }

    #[test]
    fn typical_secrets_are_recognized_in_every_field_and_not_repeated() {
        // Built from parts, so that scanners for leaked secrets do not report this file.
        let random = "q7Rk2mVx9TbW4nLc";
        let hex = "9f86d081884c7d65".repeat(2);
        for secret in [
            "abcdefghijklmnopQRSTUVWXYZabcdef".to_owned(),
            format!("abc8Q~{random}.{random}"),
            format!("GOCSPX-{}", "abcdefg-".repeat(3)),
            format!("gloas-{hex}{hex}"),
            format!("glpat-{random}_a-b"),
            format!("glpat-{}", "ABCDEFxyzabcdefghijk"),
            format!("whsec_{random}{random}"),
            format!("whsec_{random}+{random}="),
            format!("Bearer {random}"),
            format!("site-b:{random}"),
            format!("flotilla-robot-{random}-{random}_{random}"),
            format!("https://hooks.slack.com/services/T0/B0/{random}"),
            format!("-----BEGIN PRIVATE KEY-----\n{random}\n-----END PRIVATE KEY-----"),
            hex.clone(),
            "11111111-2222-4333-8444-555555555555".to_owned(),
        ] {
            for text in WITH_SECRETS {
                let said = match parse_all(&text.replace('@', &format!("{secret:?}"))) {
                    Err(refusal) => refusal.to_string(),
                    Ok(documents) => {
                        let files = &documents[0].references.files;
                        assert!(files.iter().all(|file| file.may_be_secret()), "{secret}");
                        files[0].secret_refusal()
                    }
                };
                assert!(said.contains("the secret itself"), "{secret}: {said}");
                assert!(!said.contains(&secret) && !said.contains(random), "{said}");
            }
        }
    }
}
