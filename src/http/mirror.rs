//! Requests of container runtimes that use this registry as a mirror of another one. The path of such a request names
//! the repository in the other registry, and the parameter `ns` names that registry.
//!
//! A runtime also sends `ns` if it reaches this registry under a name that differs from the one in its image
//! references, which is how `flotilla node-setup` configures it. So the names of this registry must be told apart from
//! the names of others. If in doubt, the image counts as another registry's, because a local repository with the same
//! path may belong to anybody.

use std::collections::BTreeSet;
use std::sync::Arc;

use flotilla_raft::{Consensus, RepositoryName, WholeState as _};
use flotilla_storage::StorageError;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use reqwest::Url;

use super::certificate::PortCertificate;
use super::route::Route;
use crate::documents::in_force::Upstreams;
use crate::documents::upstreams::Named;
use crate::process::config::Config;
use crate::values::registry_host::{host_of, is_loopback};

/// The most registries that the log mentions. Any client can send another name.
const REPORTED_MAX: usize = 50;

/// The cache, as far as the guard needs it.
pub(crate) trait AskUpstream: Send + Sync {
    /// Begins to ask whether the upstream serves the repository of a pull without credentials, if that matters and is
    /// due. The future ends when the access rules can use the answer, or when it is late.
    fn ask_whether_public(&self, route: &Route) -> Option<BoxFuture<'static, ()>>;
}

/// Finds the repository that a request with `ns` is for.
pub(crate) struct Mirror {
    pub(super) cache: Box<dyn AskUpstream>,
    upstreams: Upstreams,
    consensus: Consensus,
    /// The names in `tls.names`.
    names: Vec<String>,
    certificate: Option<Arc<PortCertificate>>,
    /// The registries that the log has already warned about.
    reported: Mutex<BTreeSet<String>>,
}

impl Mirror {
    pub(crate) fn new(
        consensus: Consensus,
        upstreams: Upstreams,
        config: &Config,
        certificate: Option<Arc<PortCertificate>>,
        cache: Box<dyn AskUpstream>,
    ) -> Self {
        let names = config.tls.names.iter().map(|name| name.to_lowercase()).collect();
        Self { cache, upstreams, consensus, names, certificate, reported: Mutex::default() }
    }

    /// Finds the local repository for a repository of the registry `namespace`. Returns `None` if the image belongs to
    /// another registry that no upstream covers. `url` is the URL under which the client reached this node.
    pub(super) fn find(
        &self,
        namespace: &str,
        repository: &RepositoryName,
        url: Option<String>,
    ) -> Result<Option<RepositoryName>, StorageError> {
        let found = match self.upstreams.named(self.consensus.registry(), namespace, repository)? {
            Named::Here(local) => Some(local),
            Named::Elsewhere => None,
            Named::Unknown { registry, has_names } => {
                let is_known = self.leads_to_node(&registry, has_names, url);
                // While this registry has no name, one with a port is taken to be ours: public registries have no port.
                let is_assumed = !has_names && host_of(&registry) != registry;
                if !is_known {
                    self.report(registry, is_assumed);
                }
                (is_known || is_assumed).then(|| repository.clone())
            }
        };
        Ok(found)
    }

    /// Whether `registry` is the address of a node, as opposed to a name of the whole registry.
    fn leads_to_node(&self, registry: &str, has_names: bool, url: Option<String>) -> bool {
        let host = host_of(registry);
        if is_loopback(registry) {
            return true;
        }
        let members = self.consensus.members();
        let mut urls = members.iter().map(|member| member.record.url.clone()).chain(url);
        let has_host = |url: String| Url::parse(&url).is_ok_and(|url| url.host_str() == Some(host));
        if self.names.iter().any(|name| name == host) || urls.any(has_host) {
            return true;
        }
        !has_names && self.certificate.as_ref().is_some_and(|certificate| certificate.is_valid_for(host))
    }

    /// Logs a warning about an unknown registry, once for each name.
    fn report(&self, registry: String, is_assumed: bool) {
        let mut reported = self.reported.lock();
        if reported.len() >= REPORTED_MAX || !reported.insert(registry.clone()) {
            return;
        }
        if is_assumed {
            tracing::warn!(
                registry,
                "a worker node asks for images of this registry and gets local ones, because the name has a port and \
                 `registry_names` is empty. List the names of the cluster there"
            );
        } else {
            tracing::warn!(
                registry,
                "a worker node uses this cluster as a mirror of a registry that is not in `upstreams`, so it is told to ask that \
                 registry itself. If this is a name of the cluster, add it to `registry_names` in the settings"
            );
        }
    }
}
