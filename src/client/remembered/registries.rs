//! The registries that this user has logged in to, and the one that commands use by default.

use std::path::PathBuf;
use std::str::FromStr;

use anyhow::{Context as _, anyhow, bail};
use reqwest::Url;
use serde::{Deserialize, Serialize};

use crate::documents::image_reference::without_scheme;
use crate::values::{text, url};

/// The URL of a registry, or those of several of its nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub(crate) struct Address(Vec<Url>);

impl Address {
    /// At least one.
    pub(crate) fn urls(&self) -> &[Url] {
        &self.0
    }

    /// The host of the first URL, with its port.
    pub(crate) fn name(&self) -> &str {
        self.0.first().map_or("", Url::authority)
    }

    /// The first URL, without a slash at its end.
    pub(crate) fn origin(&self) -> &str {
        self.0.first().map_or("", |url| url.as_str().trim_end_matches('/'))
    }
}

impl FromStr for Address {
    type Err = String;

    /// As in the name of an image, a host without a scheme means HTTPS.
    fn from_str(list: &str) -> Result<Self, String> {
        let parsed = |text| match without_scheme(text) {
            text if text.contains("://") => url::server(text),
            host => url::server(&format!("https://{host}")),
        };
        let urls = text::list(list).into_iter().map(parsed).collect::<Result<Vec<_>, _>>()?;
        if urls.is_empty() { Err("expected a URL such as https://registry.example.com".into()) } else { Ok(Self(urls)) }
    }
}

impl TryFrom<String> for Address {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<Address> for String {
    fn from(address: Address) -> Self {
        Vec::from_iter(address.0.iter().map(|url| url.as_str().trim_end_matches('/'))).join(",")
    }
}

/// How to reach a registry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KnownRegistry {
    #[serde(rename = "url")]
    pub(crate) address: Address,
    /// The certificate authority in PEM format. It is only trusted for this address.
    pub(crate) ca: Option<String>,
}

/// The content of `flotilla/registries.toml`.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Registries {
    /// The name of the registry that commands use by default.
    current: Option<String>,
    #[serde(default)]
    registries: Vec<KnownRegistry>,
}

impl Registries {
    /// Reads the file. Does blocking I/O.
    pub(crate) fn load() -> anyhow::Result<Self> {
        let Some(file) = file() else { return Ok(Self::default()) };
        toml::from_str(&super::read(&file)?).map_err(|error| {
            anyhow!("{}: {}. Correct this file, or delete it and log in again", file.display(), error.message().trim())
        })
    }

    /// Replaces the file. Does blocking I/O.
    pub(crate) fn save(&self) -> anyhow::Result<()> {
        let file = file().context("there is no place to remember the registry: set HOME or XDG_CONFIG_HOME")?;
        super::write(&file, &toml::to_string(self)?)
    }

    pub(crate) fn all(&self) -> &[KnownRegistry] {
        &self.registries
    }

    /// The registry that commands use by default.
    pub(crate) fn current(&self) -> Option<&KnownRegistry> {
        self.registries.iter().find(|known| Some(known.address.name()) == self.current.as_deref())
    }

    /// The registry that has a node with the scheme, host and port of this URL.
    pub(crate) fn at(&self, url: &Url) -> Option<&KnownRegistry> {
        self.registries.iter().find(|known| known.address.0.iter().any(|own| own.origin() == url.origin()))
    }

    /// The registry that has a node with the first host of this address, whatever the scheme.
    pub(crate) fn named(&self, address: &Address) -> Option<&KnownRegistry> {
        self.registries.iter().find(|known| known.address.0.iter().any(|own| own.authority() == address.name()))
    }

    /// As [`Self::named`].
    pub(crate) fn require(&self, address: &Address) -> anyhow::Result<&KnownRegistry> {
        let Some(known) = self.named(address) else {
            let name = address.name();
            let url = address.origin();
            bail!("you have not logged in to {name}: see `flotilla registry list`, or run `flotilla login {url}`")
        };
        Ok(known)
    }

    /// Makes this the default. It replaces the registries that share a host with it.
    pub(crate) fn choose(&mut self, registry: KnownRegistry) {
        self.forget(&registry.address);
        self.current = Some(registry.address.name().to_owned());
        self.registries.push(registry);
        self.registries.sort_by(|one, other| one.address.name().cmp(other.address.name()));
    }

    /// Removes the registries that share a host with this address. No other becomes the default: the next command would
    /// change a registry that nobody has chosen.
    pub(crate) fn forget(&mut self, address: &Address) {
        let is_shared = |own: &Url| address.0.iter().any(|url| url.authority() == own.authority());
        self.registries.retain(|known| !known.address.0.iter().any(is_shared));
        if self.current().is_none() {
            self.current = None;
        }
    }
}

fn file() -> Option<PathBuf> {
    Some(super::directory("XDG_CONFIG_HOME", ".config")?.join("flotilla/registries.toml"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn registry(address: &str) -> KnownRegistry {
        KnownRegistry { address: address.parse().unwrap(), ca: Some("two\nlines\n".to_owned()) }
    }

    #[test]
    fn an_address_is_written_as_for_docker_or_as_for_url() {
        for (text, meant) in [
            ("Reg.example", "https://reg.example"),
            ("oci://reg.example:443/", "https://reg.example"),
            ("http://[::1]:5000, n2:5000", "http://[::1]:5000,https://n2:5000"),
        ] {
            assert_eq!(String::from(text.parse::<Address>().unwrap()), meant);
        }
        for odd in ["", ",", "reg.example/team/app", "ftp://reg.example", "alice:hunter2@reg.example"] {
            assert!(!odd.parse::<Address>().unwrap_err().contains("hunter2"), "{odd}");
        }
    }

    #[test]
    fn a_registry_is_only_found_at_its_own_scheme_host_and_port() {
        let mut registries = Registries::default();
        registries.choose(registry("n1:5000,n2:5000"));
        let is_found = |url: &str| registries.at(&url.parse().unwrap()).is_some();
        assert!(is_found("https://n1:5000") && is_found("https://n2:5000/v2/"));
        assert!(!is_found("http://n1:5000") && !is_found("https://n1") && !is_found("https://n1.example:5000"));
    }

    #[test]
    fn a_login_replaces_that_to_the_same_host_and_a_logout_chooses_no_other() {
        let mut registries = Registries::default();
        ["b", "a,c", "http://c"].into_iter().for_each(|address| registries.choose(registry(address)));
        assert_eq!(registries.all(), [registry("b"), registry("http://c")]);
        assert_eq!(toml::from_str::<Registries>(&toml::to_string(&registries).unwrap()).unwrap(), registries);
        registries.forget(&"c".parse().unwrap());
        assert_eq!((registries.current(), registries.all().len()), (None, 1));
    }
}
