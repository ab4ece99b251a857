//! docker's store of credentials: its `config.json`, or the helpers that this file names. crane, helm and oras read it,
//! too. No error repeats a part of the file.

use std::env;
use std::path::PathBuf;

use anyhow::{Context as _, anyhow};
use base64::Engine as _;
use reqwest::Url;
use serde_json::{Map, Value};

use super::Credentials;
use crate::terminal::output::{complain, without_status_line};
use crate::values::credential_helper::CredentialHelper;
use crate::values::pem::BASE64;

/// The fields of an entry in `auths` that belong to a login.
const LOGIN_FIELDS: [&str; 5] = ["auth", "username", "password", "identitytoken", "registrytoken"];

/// The whole file, because most of it belongs to other programs. All methods block.
pub(crate) struct DockerStore {
    /// `None` if there is no home directory.
    file: Option<PathBuf>,
    config: Map<String, Value>,
}

impl DockerStore {
    /// Reads the file of this user.
    pub(crate) fn open() -> anyhow::Result<Self> {
        match super::directory("DOCKER_CONFIG", ".docker") {
            Some(directory) => Self::read(directory.join("config.json")),
            None => Ok(Self { file: None, config: Map::new() }),
        }
    }

    fn read(file: PathBuf) -> anyhow::Result<Self> {
        let text = super::read(&file)?;
        let config = serde_json::from_str(if text.trim().is_empty() { "{}" } else { &text })
            .map_err(|error| anyhow!("{} is damaged at line {}: correct it", file.display(), error.line()))?;
        Ok(Self { file: Some(file), config })
    }

    /// The credentials for the host and port of a URL.
    pub(crate) fn get(&self, url: &Url) -> anyhow::Result<Option<Credentials>> {
        if let Some(helper) = self.helper(url)? {
            return Ok(without_status_line(|| helper.get(url.authority()))?
                .map(|(name, password)| Credentials { name, password }));
        }
        Ok(in_auths(&self.config, url))
    }

    /// As [`Self::get`], or else from `DOCKER_AUTH_CONFIG`. docker prefers the variable, but GitLab sets it for its own
    /// pulls, and it must not override the login of a job.
    pub(crate) fn login_for(&self, url: &Url) -> anyhow::Result<Option<Credentials>> {
        let stored = self.get(url)?;
        let text = env::var("DOCKER_AUTH_CONFIG").unwrap_or_default();
        if stored.is_some() || text.trim().is_empty() {
            return Ok(stored);
        }
        let config: Map<String, Value> = serde_json::from_str(&text)
            .map_err(|_| anyhow!("DOCKER_AUTH_CONFIG must be a JSON object like docker's config.json"))?;
        Ok(in_auths(&config, url))
    }

    /// Stores the credentials for a host. Returns the file if it has them now, and not a helper.
    ///
    /// # Errors
    /// The helper failed, or the file cannot be written.
    pub(crate) fn put(&mut self, url: &Url, credentials: &Credentials) -> anyhow::Result<Option<PathBuf>> {
        let is_in_helper = match self.helper(url)? {
            Some(helper) => {
                without_status_line(|| helper.store(url.authority(), &credentials.name, &credentials.password))?;
                true
            }
            None => self.put_into_keychain(url, credentials)?,
        };
        let auths = object_at(&mut self.config, "auths");
        // Other spellings would keep the former password.
        auths.retain(|key, _| key == url.authority() || !is_for(key, url));
        // With a helper, docker leaves an empty entry, by which it knows the host.
        let entry = object_at(auths, url.authority());
        entry.retain(|field, _| !LOGIN_FIELDS.contains(&field.as_str()));
        if !is_in_helper {
            entry.insert("auth".into(), credentials.encoded().into());
        }
        self.save()?;
        if is_in_helper { Ok(None) } else { Ok(self.file.clone()) }
    }

    /// As docker does, chooses the keychain of this machine while the file has no login or helper. A first login in the file
    /// would keep docker from ever doing so. Returns whether the keychain has the credentials now.
    fn put_into_keychain(&mut self, url: &Url, credentials: &Credentials) -> anyhow::Result<bool> {
        let has_entries =
            |field: &str| self.config.get(field).and_then(Value::as_object).is_some_and(|entries| !entries.is_empty());
        if has_entries("auths") || has_entries("credHelpers") {
            return Ok(false);
        }
        let path = env::var_os("PATH").unwrap_or_default();
        let has_pass = env::split_paths(&path).any(|folder| folder.join("pass").is_file());
        let name = if has_pass { "pass" } else { "secretservice" };
        let helper = CredentialHelper::named(name)?;
        if !helper.is_installed() {
            return Ok(false);
        }
        // Nobody has asked for this helper, and it may be installed without a keychain, as on a server.
        if let Err(error) =
            without_status_line(|| helper.store(url.authority(), &credentials.name, &credentials.password))
        {
            complain(format_args!("warning: cannot use the keychain: {error:#}"));
            return Ok(false);
        }
        self.config.insert("credsStore".into(), name.into());
        Ok(true)
    }

    /// Deletes the credentials for a host. Returns whether there were any.
    ///
    /// # Errors
    /// The helper failed, or the file cannot be written.
    pub(crate) fn erase(&mut self, url: &Url) -> anyhow::Result<bool> {
        let had_any = self.get(url)?.is_some();
        if let Some(helper) = self.helper(url)?
            && had_any
        {
            without_status_line(|| helper.erase(url.authority()))?;
        }
        if let Some(Value::Object(auths)) = self.config.get_mut("auths")
            && auths.keys().any(|key| is_for(key, url))
        {
            auths.retain(|key, _| !is_for(key, url));
            self.save()?;
        }
        Ok(had_any)
    }

    /// An empty name in `credHelpers` means the file, whatever `credsStore` says.
    fn helper(&self, url: &Url) -> anyhow::Result<Option<CredentialHelper>> {
        let own = self.config.get("credHelpers").and_then(|helpers| helpers.get(url.authority()));
        let name = own.or(self.config.get("credsStore")).and_then(Value::as_str);
        name.filter(|name| !name.is_empty()).map(CredentialHelper::named).transpose()
    }

    fn save(&self) -> anyhow::Result<()> {
        let file = self.file.as_ref().context("there is no place to store the login: set HOME or DOCKER_CONFIG")?;
        super::write(file, &(serde_json::to_string_pretty(&self.config)? + "\n"))
    }
}

fn in_auths(config: &Map<String, Value>, url: &Url) -> Option<Credentials> {
    let entries = config.get("auths").and_then(Value::as_object).into_iter().flatten();
    let found = entries.filter(|(key, _)| is_for(key, url)).filter_map(|(key, entry)| Some((key, login(entry)?)));
    found.max_by_key(|(key, _)| *key == url.authority()).map(|(_, credentials)| credentials)
}

/// Whether a key of `auths` stands for the whole host of a URL. podman also writes keys for parts of a registry.
fn is_for(key: &str, url: &Url) -> bool {
    let address = key.split_once("://").map_or(key, |(_, address)| address);
    let (host, path) = address.split_once('/').unwrap_or((address, ""));
    let host = if url.scheme() == "https" { host.strip_suffix(":443").unwrap_or(host) } else { host };
    host.eq_ignore_ascii_case(url.authority()) && matches!(path, "" | "v1/" | "v2/")
}

fn login(entry: &Value) -> Option<Credentials> {
    let field = |name: &str| entry.get(name)?.as_str().filter(|text| !text.is_empty());
    let login = match field("auth") {
        Some(auth) => String::from_utf8(BASE64.decode(auth.trim()).ok()?).ok()?,
        None => format!("{}:{}", field("username")?, field("password")?),
    };
    let (name, password) = login.trim_end_matches(['\r', '\n']).split_once(':')?;
    (!password.is_empty()).then(|| Credentials { name: name.to_owned(), password: password.to_owned() })
}

/// The object in a field. It takes the place of anything else, such as `null`.
fn object_at<'a>(parent: &'a mut Map<String, Value>, field: &str) -> &'a mut Map<String, Value> {
    let value = parent.entry(field).or_insert(Value::Null);
    if !value.is_object() {
        *value = Map::new().into();
    }
    value.as_object_mut().expect("it has just become an object")
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use serde_json::json;

    use super::*;

    fn url(text: &str) -> Url {
        text.parse().unwrap()
    }

    fn alice() -> Credentials {
        Credentials { name: "alice".into(), password: "pass:word".into() }
    }

    fn store(config: Value) -> DockerStore {
        DockerStore { file: None, config: serde_json::from_value(config).unwrap() }
    }

    #[test]
    fn credentials_are_only_found_for_their_own_host_and_port() {
        let found = |key: &str, at| store(json!({"auths": {key: {"auth": alice().encoded()}}})).get(&url(at)).unwrap();
        for key in ["reg.example", "https://Reg.example/v1/", "reg.example:443"] {
            assert_eq!(found(key, "https://reg.example"), Some(alice()), "{key}");
            for other in ["https://reg.example:5000", "https://reg.example.org", "https://a.reg.example"] {
                assert_eq!(found(key, other), None, "{key} at {other}");
            }
        }
        assert_eq!(found("reg.example/team", "https://reg.example"), None);
    }

    #[test]
    fn the_helper_of_a_host_comes_before_the_general_one() {
        let store = store(json!({"credsStore": "desktop", "credHelpers": {"a": "pass", "b": "", "c": "../../x"}}));
        let helper = |at| store.helper(&url(at)).map(|helper| helper.map(|helper| helper.to_string()));
        assert_eq!(helper("https://a").unwrap().unwrap(), "docker-credential-pass");
        assert_eq!(helper("https://b").unwrap(), None);
        assert!(helper("https://c").is_err());
        assert_eq!(helper("https://d").unwrap().unwrap(), "docker-credential-desktop");
    }

    #[test]
    fn a_login_keeps_everything_else_and_the_link_and_makes_the_file_private() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("dotfile");
        let link = folder.path().join("config.json");
        let other = json!({"auth": "YTpi", "future": 1});
        let auths = json!({"other": other, "reg": {"email": "a@b", "identitytoken": "x"}, "https://reg": other});
        fs::write(&file, json!({"psFormat": "x", "auths": auths, "plugins": {"a": [1]}}).to_string()).unwrap();
        symlink(&file, &link).unwrap();
        let content = || serde_json::from_slice::<Value>(&fs::read(&file).unwrap()).unwrap();

        DockerStore::read(link.clone()).unwrap().put(&url("https://reg"), &alice()).unwrap();
        let auths = json!({"other": other, "reg": {"email": "a@b", "auth": alice().encoded()}});
        assert_eq!(content(), json!({"psFormat": "x", "auths": auths, "plugins": {"a": [1]}}));
        assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);

        let mut store = DockerStore::read(link).unwrap();
        assert!(store.erase(&url("https://reg")).unwrap() && !store.erase(&url("https://reg")).unwrap());
        assert_eq!(content()["auths"], json!({"other": other}));
    }

    #[test]
    fn a_damaged_file_is_not_quoted() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for text in ["\"hunter2\"", "{\"auths\": hunter2"] {
            fs::write(&file, text).unwrap();
            let error = format!("{:#}", DockerStore::read(file.path().into()).err().unwrap());
            assert!(error.contains("line 1") && !error.contains("hunter2"), "{error}");
        }
    }
}
