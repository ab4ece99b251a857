//! Credentials for other registries, in the format of docker's `config.json`. No error repeats a part of the file.

use std::path::Path;

use anyhow::{Context as _, anyhow, bail, ensure};
use base64::Engine as _;
use serde_json::Value;

use super::credential_helper::CredentialHelper;
use super::pem::BASE64;
use super::registry_host::{DOCKER_HUB, registry_of};
use super::secret_file::looks_like_secret;
use super::{lenient, syntax, text};

/// The prefix of a source that is an environment variable instead of a file.
const IN_ENVIRONMENT: &str = "env:";

/// The key that `docker login` writes for Docker Hub.
const DOCKER_HUB_KEY: &str = "https://index.docker.io/v1/";

/// The name with which a helper says that its secret is a refresh token.
const TOKEN_NAME: &str = "<token>";

/// The entries of one file.
pub(crate) struct DockerConfig(Value);

/// What a client logs in with.
#[derive(Clone, PartialEq, Eq)]
pub(crate) enum RemoteLogin {
    /// A name and a password, encoded for Basic authentication.
    Password(String),
    /// `identitytoken`, which the login server exchanges for access tokens.
    RefreshToken(String),
    /// `registrytoken`, which the registry accepts as it is.
    AccessToken(String),
}

/// What a file has for an image.
pub(crate) enum Stored {
    Login(RemoteLogin),
    /// The name of a helper, and what to ask it about.
    Helper {
        name: String,
        server: String,
        /// What `auths` has, in case the helper gives no login.
        fallback: Option<RemoteLogin>,
    },
}

/// Why there are no credentials for an image. It can still be pulled if it is public.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NoCredentials {
    #[error("the credentials have no entry for this registry or repository")]
    NoEntry,
    #[error("the entry in the credentials needs `auth` in base64, `username` and `password`, or `identitytoken`")]
    Incomplete,
    #[error("the credential helper has nothing for this registry")]
    UnknownToHelper,
    #[error("the credential helper has failed: {0}")]
    HelperFailed(String),
    #[error("the credential helper has failed; the node's log says why")]
    HelperFailedOnNode,
    #[error("the credential helper has not answered yet")]
    HelperIsSlow,
}

impl DockerConfig {
    /// Reads a file, or the environment variable in `env:NAME`. Does blocking I/O.
    pub(crate) fn read(source: &Path) -> anyhow::Result<Self> {
        let named = || source.display().to_string();
        let text = match source.to_str().and_then(variable_in) {
            Some(name) if looks_like_secret(name) && std::env::var_os(name).is_none() => {
                bail!("the variable is not set, and its name looks like the secret itself")
            }
            Some(name) => {
                let value = std::env::var_os(name).context("this variable is not set").with_context(named)?;
                text::decode(value.as_encoded_bytes()).with_context(named)?
            }
            None => text::read(source)?,
        };
        Self::parse(&text).with_context(named)
    }

    fn parse(text: &str) -> anyhow::Result<Self> {
        let expected = "expected the format that `docker login` writes";
        let config: Value = syntax::json(text::bare(text)).map_err(|cause| anyhow!("{cause}; {expected}"))?;
        let has_entries = matches!(lenient::field(&config, "auths"), Value::Null | Value::Object(_));
        ensure!(config.is_object() && has_entries, "{expected}");
        Ok(Self(config))
    }

    /// The credentials for `REGISTRY/REPOSITORY`. The most specific entry wins; among several spellings of it, a complete
    /// one, and then the one that `docker login` writes. As in docker, a helper in `credHelpers` comes first, unless
    /// the entry is more specific. The one in `credsStore` is only asked without a complete entry.
    pub(crate) fn find(&self, image: &str) -> Result<Stored, NoCredentials> {
        let host = image.split('/').next().unwrap_or_default();
        let image = place(image);
        let fits = |key: &str| {
            let place = place(key);
            image.starts_with(&place) || (key.starts_with("http://") && image.starts_with(&place.replace(":80/", "/")))
        };
        let found = self.entries("auths").filter(|(key, _)| fits(key)).max_by_key(|(key, entry)| {
            let place = place(key);
            let plain = place.trim_end_matches('/');
            let is_usual = *key == DOCKER_HUB_KEY || key.trim_end_matches('/').ends_with(&format!("//{plain}"));
            (place.len(), RemoteLogin::of_entry(entry).is_some(), *key == plain, is_usual)
        });
        let login = found.and_then(|(_, entry)| RemoteLogin::of_entry(entry));
        // An empty name in `credHelpers` means the file, whatever `credsStore` says.
        let own = self.entries("credHelpers").filter(|(key, _)| fits(key)).max_by_key(|(key, _)| place(key).len());
        let entry_length = found.map_or(0, |(key, _)| place(key).len());
        let is_helper_first =
            own.is_some_and(|(key, name)| name.as_str() > Some("") && place(key).len() >= entry_length);
        if !is_helper_first && let Some(login) = login {
            return Ok(Stored::Login(login));
        }
        let helper = own.map_or(lenient::field(&self.0, "credsStore"), |(_, name)| name).as_str();
        let is_hub = registry_of(host).is_ok_and(|registry| registry == DOCKER_HUB);
        match helper.filter(|name| !name.is_empty()) {
            Some(name) => {
                let server = if is_hub { DOCKER_HUB_KEY } else { host };
                Ok(Stored::Helper { name: name.into(), server: server.into(), fallback: login })
            }
            None if found.is_some() => Err(NoCredentials::Incomplete),
            None => Err(NoCredentials::NoEntry),
        }
    }

    /// Whether it names a helper for any registry.
    pub(crate) fn names_helpers(&self) -> bool {
        self.entries("credHelpers").next().is_some() || lenient::field(&self.0, "credsStore").as_str() > Some("")
    }

    fn entries(&self, name: &str) -> impl Iterator<Item = (&String, &Value)> {
        lenient::field(&self.0, name).as_object().into_iter().flatten()
    }
}

impl RemoteLogin {
    /// The answer of a helper.
    pub(crate) fn of_helper(name: &str, secret: String) -> Self {
        match name {
            TOKEN_NAME => Self::RefreshToken(secret),
            _ => Self::Password(BASE64.encode(format!("{name}:{secret}"))),
        }
    }

    fn of_entry(entry: &Value) -> Option<Self> {
        let token = |name| lenient::text(entry, name).map(str::to_owned);
        // Beside a token, `auth` only has a name. A password that is there nevertheless is used.
        let login = login_of(entry);
        let has_password =
            login.as_ref().is_some_and(|login| login.iter().skip_while(|byte| **byte != b':').count() > 1);
        let token = token("identitytoken").map(Self::RefreshToken).or(token("registrytoken").map(Self::AccessToken));
        if token.is_some() && !has_password {
            return token;
        }
        login.map(|login| Self::Password(BASE64.encode(login)))
    }
}

/// `NAME:PASSWORD`
fn login_of(entry: &Value) -> Option<Vec<u8>> {
    let part = |name| match lenient::field(entry, name) {
        Value::Number(number) => Some(number.to_string()),
        value => value.as_str().map(str::to_owned),
    };
    // `base64` wraps long lines, and `echo` adds a line end to what it encodes.
    let auth: String = lenient::text(entry, "auth").into_iter().flat_map(str::split_whitespace).collect();
    let mut login = match auth.is_empty() {
        true => format!("{}:{}", part("username")?, part("password")?).into_bytes(),
        false => BASE64.decode(auth.replace('-', "+").replace('_', "/")).ok()?,
    };
    while login.pop_if(|last| matches!(last, b'\r' | b'\n')).is_some() {}
    Some(login)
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

/// The name of the variable in `env:NAME`.
pub(crate) fn variable_in(source: &str) -> Option<&str> {
    source.strip_prefix(IN_ENVIRONMENT)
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

/// Why the credentials in a source cannot be read on this machine, or the helper that it names for a host cannot run.
/// Does blocking I/O.
///
/// `None` if [`check_source`] refuses it, because the error would repeat it.
pub(crate) fn why_unreadable(source: &Path, host: &str) -> Option<anyhow::Error> {
    check_source(source).ok()?;
    // Reading a pipe could take forever, and would use up its content.
    if source.metadata().is_ok_and(|found| !found.is_file() && !found.is_dir()) {
        return None;
    }
    let checked = DockerConfig::read(source).and_then(|config| {
        let Ok(Stored::Helper { name, fallback: None, .. }) = config.find(host) else { return Ok(()) };
        let helper = CredentialHelper::named(&name)?;
        ensure!(helper.is_installed(), "{} names {helper}, which is not on the node's PATH", source.display());
        Ok(())
    });
    checked.err()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn login(config: Value, image: &str) -> Result<String, NoCredentials> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), format!("\u{feff}{config}\r\n")).unwrap();
        Ok(match DockerConfig::read(file.path()).unwrap().find(image)? {
            Stored::Login(RemoteLogin::Password(basic)) => String::from_utf8(BASE64.decode(basic).unwrap()).unwrap(),
            Stored::Login(RemoteLogin::RefreshToken(token)) => format!("refresh {token}"),
            Stored::Login(RemoteLogin::AccessToken(token)) => format!("access {token}"),
            Stored::Helper { name, server, fallback: None } => format!("ask {name} about {server}"),
            Stored::Helper { name, .. } => format!("ask {name} first"),
        })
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
            (json!({"credHelpers": {"quay.io": ""}, "credsStore": "pass", "auths": null}), NoCredentials::NoEntry),
            (json!({"credHelpers": {"gcr.io": "gcloud"}}), NoCredentials::NoEntry),
            (json!({"auths": {"quay.io": {"username": "scott"}}}), NoCredentials::Incomplete),
        ] {
            assert_eq!(login(config, "quay.io/a"), Err(reason));
        }
    }

    #[test]
    fn tokens_and_helpers_count_where_there_is_no_password() {
        let entry = |entry: Value| json!({"auths": {"quay.io": entry, "other": null}, "credsStore": "pass"});
        for (config, expected) in [
            (entry(json!({"auth": BASE64.encode("0000:"), "identitytoken": "t"})), "refresh t"),
            (entry(json!({"auth": null, "IdentityToken": "", "registrytoken": "t"})), "access t"),
            (entry(json!({"Username": 7, "Password": "p", "identitytoken": "t"})), "7:p"),
            (entry(json!({})), "ask pass about quay.io"),
            (json!({"credHelpers": {"https://quay.io": "own"}, "credsStore": "pass"}), "ask own about quay.io"),
        ] {
            assert_eq!(login(config, "quay.io/a").as_deref(), Ok(expected));
        }
        let hub = login(json!({"credsStore": "pass"}), "registry-1.docker.io/library/a");
        assert_eq!(hub, Ok(format!("ask pass about {DOCKER_HUB_KEY}")));
    }

    #[test]
    fn the_helper_of_a_registry_comes_before_its_entry_but_not_before_that_of_a_path() {
        let entry = json!({"username": "me", "password": "old"});
        for (key, helper, expected) in
            [("quay.io", "own", "ask own first"), ("quay.io/team", "own", "me:old"), ("quay.io", "", "me:old")]
        {
            let config = json!({"auths": {key: entry}, "credHelpers": {"quay.io": helper}, "credsStore": "pass"});
            assert_eq!(login(config, "quay.io/team/app").as_deref(), Ok(expected), "{key} {helper}");
        }
    }

    #[test]
    fn an_unreadable_source_is_explained_without_repeating_a_password() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("config.json");
        let reason = |source: &Path| why_unreadable(source, "quay.io").map(|error| format!("{error:#}"));
        assert!(reason(&file).is_some_and(|reason| reason.contains("No such file")));
        std::fs::write(&file, "me:password").unwrap();
        assert!(reason(&file).is_some_and(|reason| reason.contains("JSON") && !reason.contains("password")));
        std::fs::write(&file, "{}").unwrap();
        assert_eq!(reason(&file), None);
        std::fs::write(&file, r#"{"credHelpers": {"quay.io": "absent"}}"#).unwrap();
        assert!(reason(&file).is_some_and(|reason| reason.contains("docker-credential-absent")));
        assert!(reason(folder.path()).is_some() && reason(Path::new("env:FLOTILLA_ABSENT")).is_some());
        assert_eq!(reason(Path::new("me:password")), None);
    }
}
