//! One account of each kind.

use std::collections::BTreeMap;

use anyhow::Result;

use crate::client::Client;
use crate::cluster::Cluster;
use crate::fixture::add;

/// What an account is to the team `payments`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum AccountKind {
    Administrator,
    Owner,
    Manager,
    Pusher,
    Puller,
    Auditor,
    Anonymous,
}

impl AccountKind {
    pub(super) const ALL: [Self; 7] =
        [Self::Administrator, Self::Owner, Self::Manager, Self::Pusher, Self::Puller, Self::Auditor, Self::Anonymous];

    /// The name of its user.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Administrator => "alice",
            Self::Owner => "olga",
            Self::Manager => "max",
            Self::Pusher => "paula",
            Self::Puller => "peter",
            Self::Auditor => "audrey",
            Self::Anonymous => "anonymous",
        }
    }

    /// The options of `flotilla user add`; `None` if it has no user.
    fn options(self) -> Option<&'static [&'static str]> {
        match self {
            Self::Administrator => Some(&["--admin"]),
            Self::Owner => Some(&["--group", "payments-leads"]),
            Self::Manager | Self::Pusher => Some(&[]),
            Self::Puller => Some(&["--group", "support"]),
            Self::Auditor => Some(&["--group", "security"]),
            Self::Anonymous => None,
        }
    }
}

/// The users of a cluster.
pub(super) struct CompanyUsers {
    client: Client,
    passwords: BTreeMap<AccountKind, String>,
}

impl CompanyUsers {
    pub(super) async fn add(cluster: &Cluster) -> Result<Self> {
        let mut passwords = BTreeMap::new();
        for kind in AccountKind::ALL {
            if let Some(options) = kind.options() {
                let arguments = [&["user", "add", kind.name()], options].concat();
                passwords.insert(kind, add(cluster, &arguments).await?);
            }
        }
        Ok(Self { client: cluster.client(), passwords })
    }

    /// The URL of the first node.
    pub(super) fn url(&self) -> &str {
        &self.client.urls()[0]
    }

    /// `None` for anonymous clients.
    pub(super) fn password(&self, kind: AccountKind) -> Option<&str> {
        self.passwords.get(&kind).map(String::as_str)
    }

    /// A client of all nodes.
    pub(super) fn client(&self, kind: AccountKind) -> Client {
        match self.password(kind) {
            Some(password) => self.client.logged_in(kind.name(), password),
            None => self.client.clone(),
        }
    }
}
