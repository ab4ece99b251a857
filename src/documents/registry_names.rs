//! The names of this registry in image references. Every rule, block, page and command uses this one list.

use std::net::IpAddr;

use crate::process::config::Config;
use crate::values::registry_host::{canonical, host_of, is_loopback};

/// The environment variable in which the Helm chart lists the names that it has set up, separated by commas. It is no setting,
/// because the chart can also run the previous release, which refuses unknown settings.
const FROM_CHART: &str = "CHART_REGISTRY_NAMES";

/// The names of this registry, each as `HOST` or `HOST:PORT`.
#[derive(Debug, Clone, Default)]
pub(crate) struct RegistryNames {
    /// The names that an administrator or the chart has set. On every worker node, they all lead to the same images.
    exact: Vec<String>,
    /// The names that may also lead to another registry: `localhost`, and known hosts with a guessed port. They only count
    /// for what stops an image.
    doubtful: Vec<String>,
}

impl RegistryNames {
    /// The names that follow from the configuration. Only those that all nodes share count, so that all decide alike.
    pub(crate) fn configured(config: &Config) -> Self {
        let port = config.listen.port();
        let mut names = Self::default();
        if let Some(domain) = &config.domain {
            names.add(&format!("{domain}:{port}"), true);
            names.add(domain, false);
        }
        if config.kubernetes_release.is_none() {
            return names;
        }
        for name in std::env::var(FROM_CHART).unwrap_or_default().split(',') {
            names.add(name, true);
        }
        let own_pod = format!("{}.", config.name);
        for host in &config.tls.names {
            if host.contains('.') && host.parse::<IpAddr>().is_err() && !host.starts_with(&own_pod) {
                names.add(&format!("{host}:{port}"), false);
                names.add(host, false);
            }
        }
        names
    }

    /// These names, after those that the settings list.
    pub(super) fn after(&self, listed: &[String]) -> Self {
        let mut names = Self::default();
        listed.iter().chain(&self.exact).for_each(|name| names.add(name, true));
        self.doubtful.iter().for_each(|name| names.add(name, false));
        names
    }

    fn add(&mut self, name: &str, is_exact: bool) {
        let Ok(name) = canonical(name) else { return };
        if self.contains(&name) {
            return;
        }
        if is_exact && !is_loopback(&name) { self.exact.push(name) } else { self.doubtful.push(name) }
    }

    /// All names. The first is the one to show.
    pub(crate) fn all(&self) -> impl Iterator<Item = &str> {
        self.exact.iter().chain(&self.doubtful).map(String::as_str)
    }

    /// The names that stand for each other in approvals and exceptions.
    pub(crate) fn exact(&self) -> &[String] {
        &self.exact
    }

    /// Whether this is a name of this registry.
    pub(crate) fn contains(&self, registry: &str) -> bool {
        self.all().any(|name| name == registry)
    }

    /// Whether any name has this host, with whatever port.
    pub(crate) fn has_host(&self, host: &str) -> bool {
        self.all().any(|name| host_of(name) == host)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.all().next().is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn localhost_and_guessed_ports_are_names_but_not_exact_ones() {
        let mut configured = RegistryNames::default();
        configured.add("Reg.example:5000", true);
        configured.add("reg.example:443", false);
        configured.add("*.example", false);
        let listed = ["localhost:5000", "127.0.0.1", "[::1]:5000", "a.localhost", "b.example"].map(str::to_owned);
        let names = configured.after(&listed);
        assert_eq!(names.exact(), ["b.example", "reg.example:5000"]);
        assert!(
            names.contains("reg.example") && names.contains("localhost:5000") && !names.contains("reg.example:5001")
        );
        assert_eq!(configured.after(&["reg.example".to_owned()]).exact(), ["reg.example", "reg.example:5000"]);
    }
}
