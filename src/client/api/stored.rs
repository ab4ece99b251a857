//! How the client uses what `flotilla login` and `docker login` have stored. Options and the cluster secret come first.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use anyhow::bail;
use parking_lot::Mutex;
use reqwest::header::HeaderValue;
use reqwest::{Request, Response, Url};

use super::{ConfiguredNode, Learned, Node, is_private};
use crate::client::password::UserOption;
use crate::client::remembered::{Credentials, DockerStore, KnownRegistry, Registries, is_token};
use crate::terminal::output::complain;

/// What was read from the user's files. They are only read once, and only if they are needed.
#[derive(Debug, Default)]
pub(super) struct StoredLogins {
    registries: OnceLock<Result<Registries, String>>,
    logins: Mutex<HashMap<Url, Option<Credentials>>>,
    /// Whether a login was refused that only docker had stored.
    is_refused: AtomicBool,
}

impl Node {
    /// A registry that is not remembered yet. It gets these credentials or none: no stored ones, and no cluster secret.
    pub(crate) fn for_login(registry: &KnownRegistry, credentials: Option<&Credentials>) -> Self {
        let mut registries = Registries::default();
        registries.choose(registry.clone());
        let stored = StoredLogins { registries: Ok(registries).into(), ..StoredLogins::default() };
        Self {
            urls: registry.address.urls().to_vec(),
            user: credentials.map(|credentials| UserOption::new(&credentials.name, &credentials.password)),
            has_no_defaults: true,
            learned: Arc::new(Learned { stored, ..Learned::default() }),
            ..Self::default()
        }
    }

    /// The name and password that this command logs in with: those of `--user`, or the stored ones.
    pub(crate) fn own_login(&self) -> Option<(String, String)> {
        match &self.user {
            Some(user) => Some((user.name().to_owned(), user.password()?.to_owned())),
            None => self.stored_login(self.url()?).map(|Credentials { name, password }| (name, password)),
        }
    }

    /// Replaces the stored password after it was changed, if this command has logged in with it. A token stays as it is.
    pub(crate) fn remember_password(&self, password: &str) -> anyhow::Result<()> {
        let Some((used, old)) = self.url().and_then(|url| Some((url, self.stored_login(url)?))) else { return Ok(()) };
        if is_token(&old.password) {
            return Ok(());
        }
        let mut store = DockerStore::open()?;
        let new = Credentials { password: password.to_owned(), ..old.clone() };
        for url in self.remembered(used).map_or(self.urls(), |registry| registry.address.urls()) {
            if store.get(url)?.as_ref() == Some(&old) {
                store.put(url, &new)?;
            }
        }
        self.learned.stored.logins.lock().clear();
        Ok(())
    }

    /// The URL that has answered last, or else the first one.
    pub(crate) fn url(&self) -> Option<&Url> {
        self.urls().get(self.learned.answered.load(Ordering::Relaxed))
    }

    /// The registry that the user has chosen, unless the command is meant for the node whose secret it has.
    pub(super) fn chosen(&self) -> Option<&KnownRegistry> {
        self.secret_file().is_none().then(|| self.registries().as_ref().ok()?.current()).flatten()
    }

    /// The node on this machine, unless an option, a secret or `flotilla login` points elsewhere.
    pub(super) fn local(&self) -> Option<&'static ConfiguredNode> {
        if !self.urls.is_empty() || self.has_no_defaults || self.is_other_site || self.named_secret_file().is_some() {
            return None;
        }
        match self.registries() {
            Ok(registries) if registries.current().is_none() => ConfiguredNode::as_default(),
            _ => None,
        }
    }

    /// Keeps a command from going to this machine only because the choice cannot be read.
    pub(super) fn check_choice(&self) -> anyhow::Result<()> {
        if self.urls.is_empty()
            && self.secret_file().is_none()
            && let Err(reason) = self.registries()
        {
            bail!("{reason}");
        }
        Ok(())
    }

    /// The remembered registry that a URL belongs to.
    pub(super) fn remembered(&self, url: &Url) -> Option<&KnownRegistry> {
        self.registries().as_ref().ok()?.at(url)
    }

    fn registries(&self) -> &Result<Registries, String> {
        self.learned.stored.registries.get_or_init(|| Registries::load().map_err(|error| format!("{error:#}")))
    }

    /// Whether no other login comes first.
    pub(super) fn uses_stored_logins(&self) -> bool {
        self.user.is_none() && self.secret_file().is_none() && !self.has_no_defaults
    }

    /// The header with the stored login for the host of a URL. Blocks the first time.
    pub(super) fn stored_authorization(&self, url: &Url) -> Option<HeaderValue> {
        HeaderValue::try_from(format!("Basic {}", self.stored_login(url)?.encoded())).ok()
    }

    fn stored_login(&self, url: &Url) -> Option<Credentials> {
        let stored = &self.learned.stored;
        if !self.uses_stored_logins() || !url.username().is_empty() || stored.is_refused.load(Ordering::Relaxed) {
            return None;
        }
        // docker does not record the scheme, and a mistyped one must not reveal the password.
        if !is_private(url) && self.remembered(url).is_none() {
            return None;
        }
        let read = || {
            DockerStore::open().and_then(|store| store.login_for(url)).unwrap_or_else(|error| {
                complain(format_args!("warning: cannot look for a stored login: {error:#}"));
                None
            })
        };
        stored.logins.lock().entry(url.clone()).or_insert_with(read).clone()
    }

    /// Handles a 401 for a stored login. If only docker knows the registry, the request is sent `again` without a login: a
    /// script that needs none must not depend on an old `docker login`.
    pub(super) async fn after_refusal(&self, refusal: Response, again: Option<Request>) -> anyhow::Result<Response> {
        let (Some(url), Some(again)) = (self.url().filter(|url| self.remembered(url).is_none()), again) else {
            return Ok(refusal);
        };
        if !self.learned.stored.is_refused.swap(true, Ordering::Relaxed) {
            complain(format_args!("warning: {} refuses docker's stored login; continuing without it", url.authority()));
        }
        self.try_each(again).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A command without options, of a user who has chosen `remembered` and has a login for each of these URLs.
    fn node(remembered: &str, logins: &[&str]) -> Node {
        let registry = KnownRegistry { address: remembered.parse().unwrap(), ca: None };
        let node = Node { urls: Vec::new(), has_no_defaults: false, ..Node::for_login(&registry, None) };
        let login = |url: &&str| (url.parse().unwrap(), Some(Credentials { name: "a".into(), password: "b".into() }));
        node.learned.stored.logins.lock().extend(logins.iter().map(login));
        node
    }

    #[test]
    fn a_stored_login_only_crosses_the_network_unencrypted_after_a_login_with_http() {
        let urls = ["http://plain.example", "http://reg.example", "https://reg.example", "http://127.0.0.1:1"];
        let node = node(urls[0], &urls);
        let sent = urls.map(|url| node.stored_authorization(&url.parse().unwrap()).is_some());
        assert_eq!(sent, [true, false, true, true]);
    }

    #[test]
    fn options_and_the_cluster_secret_come_first() {
        let plain = node("reg.example", &["https://reg.example"]);
        assert_eq!((plain.urls()[0].authority(), plain.own_login()), ("reg.example", Some(("a".into(), "b".into()))));
        let with_user = Node { user: Some("c:d".into()), ..plain.clone() };
        assert_eq!(with_user.own_login(), Some(("c".into(), "d".into())));
        let with_secret = Node { secret_file: Some("secret".into()), ..plain };
        assert_eq!((with_secret.urls()[0].authority(), with_secret.own_login()), ("127.0.0.1:5000", None));
    }
}
