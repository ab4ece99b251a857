//! The node on this machine, which commands use if nothing names another one.

use std::fs::File;
use std::path::PathBuf;
use std::sync::LazyLock;

use reqwest::Url;

use crate::process::config::{Flags, Loaded};

/// The file that the unit for systemd names.
const CONFIG_FILE: &str = "/etc/flotilla/flotilla.toml";

/// What the configuration file of this machine says about its node.
#[derive(Debug)]
pub(in crate::cli) struct LocalNode {
    /// The address that it listens on, and the URL that it advertises. Its certificate may only be valid for the second.
    pub(super) urls: Vec<Url>,
    pub(in crate::cli) secret_file: PathBuf,
}

impl LocalNode {
    /// `None` unless this user can read a valid configuration and its cluster secret. The package also installs the file
    /// on machines that run no node.
    pub(in crate::cli) fn get() -> Option<&'static Self> {
        static NODE: LazyLock<Option<LocalNode>> = LazyLock::new(LocalNode::read);
        NODE.as_ref()
    }

    fn read() -> Option<Self> {
        let file = std::env::var_os("FLOTILLA_CONFIG").unwrap_or(CONFIG_FILE.into());
        // The variables of this shell are not those of the service.
        let config = Loaded::load(&Flags::from_file(file.into()), []).ok()?.config;
        File::open(&config.secret_file).ok()?;
        let mut urls = vec![config.local_url().parse().ok()?, config.advertise_url.parse().ok()?];
        urls.dedup();
        Some(Self { urls, secret_file: config.secret_file })
    }
}
