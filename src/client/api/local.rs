//! The node on this machine, which commands use if nothing names another one.

use std::fs::File;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::PathBuf;
use std::sync::{LazyLock, OnceLock};

use reqwest::Url;

use super::{CONNECT_TIMEOUT, DEFAULT_URLS};
use crate::client::remembered::DockerStore;
use crate::process::config::{Flags, Loaded};
use crate::terminal::output::complain;

/// The file that the unit for systemd names.
pub(crate) const CONFIG_FILE: &str = "/etc/flotilla/flotilla.toml";

/// What the configuration file of this machine says about its node.
#[derive(Debug)]
pub(crate) struct ConfiguredNode {
    /// The address that it listens on, and the URL that it advertises. Its certificate may only be valid for the second.
    pub(super) urls: Vec<Url>,
    pub(crate) secret_file: PathBuf,
}

impl ConfiguredNode {
    /// `None` unless this user can read a valid configuration and its cluster secret. The package also installs the file
    /// on machines that run no node.
    pub(crate) fn configured() -> Option<&'static Self> {
        static NODE: LazyLock<Option<ConfiguredNode>> = LazyLock::new(ConfiguredNode::read);
        NODE.as_ref()
    }

    /// The configured node, unless the default address has a stored login or another server. A script that relies on
    /// these must neither become an administrator, nor reach another registry.
    pub(super) fn as_default() -> Option<&'static Self> {
        static IS_DEFAULT: OnceLock<bool> = OnceLock::new();
        let node = Self::configured()?;
        IS_DEFAULT.get_or_init(|| !has_default_login() && node.claim_default()).then_some(node)
    }

    /// Returns `false` if another server has the default address. Names this node if it has another one.
    fn claim_default(&self) -> bool {
        if DEFAULT_URLS.contains(&self.urls[0]) {
            return true;
        }
        if TcpStream::connect_timeout(&SocketAddr::from((Ipv4Addr::LOCALHOST, 5000)), CONNECT_TIMEOUT).is_ok() {
            return false;
        }
        complain(format_args!("using the node on this machine, at {}", self.urls[0]));
        true
    }

    fn read() -> Option<Self> {
        let file = PathBuf::from(std::env::var_os("FLOTILLA_CONFIG").unwrap_or(CONFIG_FILE.into()));
        File::open(&file).ok()?;
        // The variables of this shell are not those of the service.
        let loaded = Loaded::load(&Flags::from_file(file), []);
        let warn = |refused: &_| complain(format_args!("warning: ignoring the node's configuration: {refused}"));
        let config = loaded.inspect_err(warn).ok()?.config;
        if let Err(error) = File::open(&config.secret_file) {
            if error.kind() == ErrorKind::PermissionDenied {
                let secret = config.secret_file.display();
                complain(format_args!("note: this user may not read {secret}; with sudo, commands need no options"));
            }
            return None;
        }
        let mut urls = vec![config.local_url().parse().ok()?, config.advertise_url.parse().ok()?];
        urls.dedup();
        Some(Self { urls, secret_file: config.secret_file })
    }
}

/// Whether docker has a login for the default address, or cannot tell.
fn has_default_login() -> bool {
    !matches!(DockerStore::open().and_then(|store| store.login_for(&DEFAULT_URLS[0])), Ok(None))
}
