//! The arguments of `flotilla node-setup`.

use std::path::PathBuf;

use reqwest::Url;

use crate::tools::node_setup::{KubeletVersion, NodeSetup, caches};
use crate::values::{registry_host, text, url};

/// Configure containerd and the kubelet on this worker node to pull images from the registry.
///
/// containerd then tries each node until one answers. Its files are never changed unless this command wrote them. Works
/// with k3s and RKE2, too. The Helm chart runs this command on every worker node of a cluster.
///
/// Example: `flotilla node-setup --registry registry.example.com:5000 --node-ca ca.crt --mirror https://n1.example:5000
/// --mirror https://n2.example:5000`
#[derive(Debug, clap::Args)]
pub(super) struct NodeSetupArguments {
    /// Name of the registry in images, with the port if there is one. May be repeated
    #[arg(long = "registry", value_name = "HOST[:PORT]", required_unless_present = "check", value_parser = registry)]
    registries: Vec<String>,

    /// URL of a node. May be repeated
    #[arg(long = "mirror", value_name = "URL", required_unless_present_any = ["remove", "check"], value_parser = url::server)]
    mirrors: Vec<Url>,

    /// URL of a peer-to-peer cache, such as Spegel, that containerd asks before the nodes: for content, but never for tags.
    /// The cache does not check permissions or blocks, and gets the login of a pull if it asks for one. May be repeated
    #[arg(long, value_name = "URL,…", env = "FLOTILLA_BEFORE", value_delimiter = ',', value_parser = caches::parse)]
    before: Vec<Url>,

    /// In a pod: spread the worker nodes over all registry nodes, instead of trying the nodes in the worker node's own zone first
    #[arg(long, env = "FLOTILLA_ANY_ZONE")]
    any_zone: bool,

    /// The CA certificate of the nodes, as `flotilla ca` prints it; default: the system's CAs
    #[arg(long = "node-ca", value_name = "FILE")]
    ca: Option<PathBuf>,

    /// Never ask a mirrored registry itself. Blocks then also stop pulls by digest, but nothing can be pulled while no node answers
    #[arg(long)]
    no_fallback: bool,

    /// Install the kubelet's credential provider, so that pods log in to this registry with their ServiceAccounts. May be
    /// repeated. Never name a registry that is only mirrored: it would get the pods' tokens. The provider is only
    /// installed if the kubelet is known to start with it, which needs Kubernetes 1.34
    #[arg(long, value_name = "HOST[:PORT]", value_parser = own_registry)]
    credentials_for: Vec<String>,

    /// Version of the kubelet, such as 1.34, in case the command cannot find it out, as when you build a worker node's image
    #[arg(long, value_name = "VERSION", requires = "credentials_for")]
    kubelet_version: Option<KubeletVersion>,

    /// In a pod: name of this worker node, from which its zone and the versions of the kubelet and containerd are read
    #[arg(long, value_name = "NAME", env = "FLOTILLA_MACHINE")]
    machine: Option<String>,

    /// In a pod with --watch: name of the chart's StatefulSet. The Services and zones of the nodes and the CA certificate are
    /// then read from the API server. If these Services are deleted when the command is stopped, it deletes its files
    #[arg(long, value_name = "NAME", env = "FLOTILLA_KUBERNETES_RELEASE")]
    kubernetes_release: Option<String>,

    /// The directory of the worker node in which containerd looks for registries; default: `config_path` in its configuration
    #[arg(long, value_name = "DIR", value_parser = absolute)]
    hosts_dir: Option<PathBuf>,

    /// Where the root directory of the worker node is mounted
    #[arg(long, value_name = "DIR", default_value = "/")]
    root: PathBuf,

    /// Keep running, and update the files when something changes
    #[arg(long)]
    watch: bool,

    /// With --watch: record in this file whether containerd pulls from the nodes, for --check
    #[arg(long, value_name = "FILE", env = "FLOTILLA_STATUS_FILE")]
    status_file: Option<PathBuf>,

    /// Readiness probe: wait up to 9 seconds until the status file says that containerd pulls from the nodes. Otherwise,
    /// print the reason and exit with 1
    #[arg(long, requires = "status_file", conflicts_with_all = ["registries", "mirrors", "watch", "remove"])]
    check: bool,

    /// Delete the files. Use the same registries as before, in the same order
    #[arg(long, conflicts_with_all = ["mirrors", "ca", "no_fallback", "credentials_for", "watch"])]
    remove: bool,
}

impl NodeSetupArguments {
    pub(super) fn run(self) -> anyhow::Result<()> {
        let setup = NodeSetup {
            registries: self.registries,
            mirrors: self.mirrors,
            before: self.before,
            any_zone: self.any_zone,
            ca: self.ca,
            no_fallback: self.no_fallback,
            credentials_for: self.credentials_for,
            kubelet_version: self.kubelet_version,
            machine: self.machine,
            kubernetes_release: self.kubernetes_release,
            hosts_dir: self.hosts_dir,
            root: self.root,
            watch: self.watch,
            status_file: self.status_file,
            check: self.check,
            remove: self.remove,
        };
        setup.run()
    }
}

/// Parses a path of the machine.
fn absolute(text: &str) -> Result<PathBuf, &'static str> {
    text.starts_with('/').then(|| text.into()).ok_or("must be an absolute path, such as /etc/containerd/certs.d")
}

/// Parses the name of a registry, which becomes the name of a directory.
fn registry(text: &str) -> Result<String, String> {
    let text = text::bare(text);
    let name = registry_host::registry_of(text).map_err(|_| "must be a name such as registry.example.com:5000")?;
    // containerd looks for the name as images write it, so a port stays.
    Ok(if name == registry_host::DOCKER_HUB { name } else { text.to_lowercase() })
}

/// Parses the name of a registry that may get the tokens of pods.
fn own_registry(text: &str) -> Result<String, String> {
    let name = registry(text)?;
    match name == registry_host::DOCKER_HUB {
        true => Err("Docker Hub would get the tokens of pods; only use names of this registry".to_owned()),
        false => Ok(name),
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_registry_gets_the_name_that_containerd_looks_for() {
        for (text, name) in
            [("Docker.io", "docker.io"), ("index.docker.io", "docker.io"), ("a.example:443", "a.example:443")]
        {
            assert_eq!(super::registry(text).as_deref(), Ok(name));
        }
    }

    #[test]
    fn tokens_are_never_sent_to_docker_hub_or_to_a_pattern() {
        for text in ["docker.io", "Index.Docker.io", "docker.io:443", "*.example.com"] {
            super::own_registry(text).expect_err(text);
        }
    }
}
