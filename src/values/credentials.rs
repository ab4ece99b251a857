//! Credentials for other registries, in the format of docker's `config.json`. No error repeats a part of the file.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context as _, anyhow, ensure};
use base64::Engine as _;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::pem::BASE64;
use super::registry_host::registry_of;
use super::{syntax, text};

/// The prefix of a source that is an environment variable instead of a file.
const IN_ENVIRONMENT: &str = "env:";

/// The key that `docker login` writes for Docker Hub.
const DOCKER_HUB_KEY: &str = "https://index.docker.io/v1/";

/// The entries of one file.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct DockerConfig {
    #[serde(default)]
    auths: BTreeMap<String, AuthEntry>,
    creds_store: Option<String>,
    cred_helpers: Option<BTreeMap<String, IgnoredAny>>,
}

#[derive(Deserialize)]
struct AuthEntry {
    auth: Option<String>,
    username: Option<String>,
    password: Option<String>,
}

/// Why there are no credentials for an image. It can still be pulled if it is public.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, thiserror::Error)]
pub(crate) enum NoCredentials {
    #[error("the credentials have no entry for this registry or repository")]
    NoEntry,
    #[error("the entry in the credentials needs `auth` in base64, or `username` and `password`")]
    Incomplete,
    #[error("credential helpers (credsStore, credHelpers) are not supported: put the credentials into `auths`")]
    Helper,
}

impl DockerConfig {
    /// Reads a file, or the environment variable in `env:NAME`. Blocks.
    pub(crate) fn read(source: &Path) -> anyhow::Result<Self> {
        let named = || source.display().to_string();
        let text = match source.to_str().and_then(|source| source.strip_prefix(IN_ENVIRONMENT)) {
            Some(name) => {
                let value = std::env::var_os(name).context("this variable is not set").with_context(named)?;
                text::decode(value.as_encoded_bytes()).with_context(named)?
            }
            None => text::read(source)?,
        };
        Self::parse(&text).with_context(named)
    }

    fn parse(text: &str) -> anyhow::Result<Self> {
        let config: Self = syntax::json(text::bare(text))
            .map_err(|cause| anyhow!("{cause}; expected the format that `docker login` writes"))?;
        ensure!(config.creds_store.as_deref().is_none_or(str::is_empty), NoCredentials::Helper);
        Ok(config)
    }

    /// The credentials for `REGISTRY/REPOSITORY`, encoded for Basic authentication. The most specific entry wins; among
    /// several spellings of it, a complete one, and then the one that `docker login` writes.
    pub(crate) fn basic(&self, image: &str) -> Result<String, NoCredentials> {
        let image = place(image);
        let fits = |key: &str| {
            let place = place(key);
            image.starts_with(&place) || (key.starts_with("http://") && image.starts_with(&place.replace(":80/", "/")))
        };
        let found = self.auths.iter().filter(|(key, _)| fits(key)).max_by_key(|(key, entry)| {
            let place = place(key);
            let plain = place.trim_end_matches('/');
            let is_usual = *key == DOCKER_HUB_KEY || key.trim_end_matches('/').ends_with(&format!("//{plain}"));
            (place.len(), entry.basic().is_some(), *key == plain, is_usual)
        });
        match found.map(|(_, entry)| entry.basic()) {
            Some(Some(basic)) => Ok(basic),
            _ if self.cred_helpers.iter().flatten().any(|(key, _)| fits(key)) => Err(NoCredentials::Helper),
            Some(None) => Err(NoCredentials::Incomplete),
            None => Err(NoCredentials::NoEntry),
        }
    }
}

impl AuthEntry {
    fn basic(&self) -> Option<String> {
        // `base64` wraps long lines, and `echo` adds a line end to what it encodes.
        let auth: String = self.auth.iter().flat_map(|auth| auth.split_whitespace()).collect();
        let mut login = match auth.is_empty() {
            true => format!("{}:{}", self.username.as_ref()?, self.password.as_ref()?).into_bytes(),
            false => BASE64.decode(auth.replace('-', "+").replace('_', "/")).ok()?,
        };
        while login.pop_if(|last| matches!(last, b'\r' | b'\n')).is_some() {}
        Some(BASE64.encode(login))
    }
}

/// What a key is for: the canonical name of its registry and its path, with a slash at the end.
fn place(key: &str) -> String {
    let key = key.trim().to_lowercase();
    let address = key.split_once("://").map_or(&*key, |(_, address)| address);
    let (host, path) = address.split_once('/').unwrap_or((address, ""));
    let mut segments = path.split('/').filter(|segment| !segment.is_empty()).peekable();
    // Elsewhere, this is the beginning of a repository.
    if address != key || path.ends_with('/') {
        segments.next_if(|first| matches!(*first, "v1" | "v2"));
    }
    let host = registry_of(host).unwrap_or_else(|_| host.to_owned());
    std::iter::once(host.as_str()).chain(segments).flat_map(|segment| [segment, "/"]).collect()
}

/// Checks where every node should find the credentials. The error does not repeat the text, which may be a password.
pub(crate) fn check_source(source: &Path) -> Result<(), &'static str> {
    let text = source.to_string_lossy();
    let is_valid = match text.strip_prefix(IN_ENVIRONMENT) {
        Some(name) => {
            !name.is_empty() && name.chars().all(|letter| letter.is_ascii_alphanumeric() || "_-.".contains(letter))
        }
        None => source.is_absolute() && text.trim() == text,
    };
    is_valid.then_some(()).ok_or("expected the full path of a file in the format of docker's config.json, or env:NAME")
}

/// Why the credentials in a source cannot be read on this machine. Blocks.
///
/// `None` if [`check_source`] refuses it, because the error would repeat it.
pub(crate) fn why_unreadable(source: &Path) -> Option<anyhow::Error> {
    check_source(source).ok()?;
    // Reading a pipe could take forever, and would use up its content.
    if source.metadata().is_ok_and(|found| !found.is_file() && !found.is_dir()) {
        return None;
    }
    DockerConfig::read(source).err()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn login(config: Value, image: &str) -> Result<String, NoCredentials> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), format!("\u{feff}{config}\r\n")).unwrap();
        let basic = DockerConfig::read(file.path()).unwrap().basic(image)?;
        Ok(String::from_utf8(BASE64.decode(basic).unwrap()).unwrap())
    }

    /// The key whose entry is used.
    fn chosen(keys: &[&str], image: &str) -> Option<String> {
        let auths: Value = keys.iter().map(|key| (*key, json!({"username": "", "password": key}))).collect();
        login(json!({"auths": auths, "credsStore": ""}), image).ok().map(|login| login[1..].to_owned())
    }

    #[test]
    fn every_spelling_of_a_registry_counts() {
        for key in
            ["https://quay.io/v1/", "https://quay.io/v2/", "Quay.io", "quay.io:443", "quay.io/v2/", "http://quay.io:80"]
        {
            assert_eq!(chosen(&[key], "quay.io/team/app").as_deref(), Some(key));
        }
        for key in [DOCKER_HUB_KEY, "index.docker.io", "https://index.docker.io/v2/", "registry-1.docker.io"] {
            for image in ["docker.io/library/nginx", "registry-1.docker.io/library/nginx"] {
                assert_eq!(chosen(&[key], image).as_deref(), Some(key));
            }
        }
        assert_eq!(chosen(&["http://reg:80"], "reg:80/app").as_deref(), Some("http://reg:80"));
        assert_eq!(chosen(&["", "quay.i", "quay.io:5000", "quay.io/tea", "quay.io/v2"], "quay.io/team/app"), None);
    }

    #[test]
    fn the_most_specific_entry_wins_and_then_the_plainest() {
        for (keys, image) in [
            (["quay.io/team", "quay.io"], "quay.io/team/app"),
            (["ghcr.io", "https://ghcr.io"], "ghcr.io/app"),
            (["https://quay.io", "https://quay.io/v2/"], "quay.io/app"),
            ([DOCKER_HUB_KEY, "registry-1.docker.io"], "docker.io/library/nginx"),
        ] {
            assert_eq!(chosen(&keys, image).as_deref(), Some(keys[0]));
        }
    }

    #[test]
    fn line_ends_are_no_part_of_a_login() {
        for auth in ["c2NvdHQ6\ndGlnZXI=\n", "c2NvdHQ6dGlnZXIK"] {
            assert_eq!(login(json!({"auths": {"quay.io": {"auth": auth}}}), "quay.io/a").as_deref(), Ok("scott:tiger"));
        }
    }

    #[test]
    fn missing_credentials_have_a_reason() {
        for (config, reason) in [
            (json!({"credHelpers": {"quay.io": "ecr-login"}}), NoCredentials::Helper),
            (json!({"credHelpers": {"gcr.io": "gcloud"}}), NoCredentials::NoEntry),
            (json!({"auths": {"quay.io": {"username": "scott"}}}), NoCredentials::Incomplete),
        ] {
            assert_eq!(login(config, "quay.io/a"), Err(reason));
        }
        assert!(DockerConfig::parse(r#"{"credsStore": "desktop"}"#).is_err());
    }

    #[test]
    fn an_unreadable_source_is_explained_without_repeating_a_password() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("config.json");
        let reason = |source: &Path| why_unreadable(source).map(|error| format!("{error:#}"));
        assert!(reason(&file).is_some_and(|reason| reason.contains("No such file")));
        std::fs::write(&file, "me:password").unwrap();
        assert!(reason(&file).is_some_and(|reason| reason.contains("JSON") && !reason.contains("password")));
        std::fs::write(&file, "{}").unwrap();
        assert_eq!(reason(&file), None);
        assert!(reason(folder.path()).is_some() && reason(Path::new("env:FLOTILLA_ABSENT")).is_some());
        assert_eq!(reason(Path::new("me:password")), None);
    }
}
