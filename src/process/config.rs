//! The configuration of a node: one typed [`Config`], fully checked before anything starts.
//!
//! A setting has four sources; later ones override earlier ones: its default, the TOML file, a `FLOTILLA_…` environment
//! variable, and a command line flag. Each setting is declared once, as a field below. Its doc comment is its `--help`
//! text. Values from the file and the environment are turned into flags first ([`sources`]), so every source uses the
//! same parser. We do not use the `config` crate because it does not keep the line that a value came from.

mod defaults;
mod kubernetes;
mod reading;
mod sources;
#[cfg(test)]
mod tests;
mod values;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::net::{Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use bytesize::ByteSize;
use clap::{Args as _, FromArgMatches as _};
use ipnet::IpNet;
use serde::Serialize;

use kubernetes::KubernetesConfig;
pub(crate) use sources::{Flags, Refused, ValueOrigin};

/// Advice for a node that is not among its own peers.
pub(crate) const LEFT_OUT: &str =
    "`peers` does not include this node. To create a cluster, list all nodes, including this one.";

/// More voters would only make writes slower.
const MAX_VOTERS: usize = 7;

/// The checked settings of a node.
#[derive(Clone, Debug, PartialEq, clap::Args, Serialize)]
pub(crate) struct Config {
    /// DNS name of the registry, such as registry.example.com, so that all nodes can share one file. `name` then defaults to
    /// the host name up to its first dot, the node advertises NAME.DOMAIN, and its certificate is valid for that and for DOMAIN
    #[arg(long, value_name = "DOMAIN", value_parser = values::domain)]
    pub(crate) domain: Option<String>,

    /// Name of this node: letters, digits, '-', '_' and '.'; default: the host name
    #[arg(long, value_name = "NAME", value_parser = values::node_name)]
    pub(crate) name: String,

    /// Address and port to listen on for clients. `[::]:5000` accepts both IPv6 and IPv4; default: 0.0.0.0:5000, or
    /// 127.0.0.1:5000 without `peers` and `domain`
    #[arg(long, value_name = "IP:PORT", value_parser = values::ip_and_port)]
    pub(crate) listen: SocketAddr,

    /// Address and port to listen on for other nodes; default: 0.0.0.0:7000, or 127.0.0.1:7000 without `peers`,
    /// `peer_advertise` and `domain`
    #[arg(long, value_name = "IP:PORT", value_parser = values::ip_and_port)]
    pub(crate) peer_listen: SocketAddr,

    /// URL that clients use to reach this node; default: `listen`, with 127.0.0.1 instead of 0.0.0.0
    #[arg(long, value_name = "URL", value_parser = values::base_url)]
    pub(crate) advertise_url: String,

    /// Host and port that other nodes use to reach this one; default: `peer_listen`, with 127.0.0.1 instead of 0.0.0.0.
    /// Without `domain`, required if `peer_listen` is 0.0.0.0 and some peers are on other machines
    #[arg(long, value_name = "HOST:PORT", value_parser = values::host_and_port)]
    pub(crate) peer_advertise: String,

    /// Directory for all data of this node; created if it does not exist
    #[arg(long, value_name = "DIR", default_value = "data")]
    pub(crate) data_dir: PathBuf,

    /// Addresses of all nodes of the cluster, including this one, separated by commas. With `domain`, their names are
    /// enough, such as n1; default: none, for a cluster of one node
    #[arg(long, value_name = "HOST:PORT,…", value_delimiter = ',', value_parser = values::peer)]
    pub(crate) peers: Vec<String>,

    /// File with the cluster secret, the same on every node; `flotilla secret new` prints a new one. Reloaded when it
    /// changes; default: cluster.secret in `data_dir`, which a node without peers creates
    #[arg(long, value_name = "FILE")]
    pub(crate) secret_file: PathBuf,

    /// Directory with the secrets that documents name. Those of issuers, hooks and other sites are in its subdirectories `issuers`, `hooks` and `follow`
    #[arg(long, value_name = "DIR", default_value = "/etc/flotilla/secrets")]
    pub(crate) secrets_dir: PathBuf,

    /// Number of nodes that form a new cluster, 1 to 7; ignored once the cluster exists; default: the number of peers
    #[arg(long, value_name = "NODES", value_parser = voters)]
    pub(crate) initial_cluster_size: usize,

    /// Whether a new cluster waits for `flotilla import --everything`, and only lets the cluster secret log in until
    /// then; ignored once the cluster exists
    #[arg(long, value_name = "BOOL", action = clap::ArgAction::Set, default_value = "false")]
    pub(crate) await_restore: bool,

    /// Number of copies of each blob, 1 to 7, but at most one per node
    #[arg(long, value_name = "COPIES", default_value = "3", value_parser = voters)]
    pub(crate) replicas: usize,

    /// Number of copies that must be on disk before an upload is acknowledged, but at most one per node; default: a
    /// majority of `replicas`
    #[arg(long, value_name = "COPIES", value_parser = voters)]
    pub(crate) min_copies: usize,

    /// Failure domain of this node, such as eu-1a; copies of a blob are spread over as many zones as possible. In Kubernetes, the default is the zone of its worker node
    #[arg(long, value_name = "NAME", default_value = "", value_parser = values::zone)]
    pub(crate) zone: String,

    /// Maximum rate at which this node fetches missing blobs from other nodes, in bytes per second; at least 1MiB
    #[arg(long, value_name = "SIZE", default_value = "100MiB", value_parser = values::rate)]
    #[serde(serialize_with = "values::write_size")]
    pub(crate) repair_rate: ByteSize,

    /// How often every stored blob is re-read and verified
    #[arg(long, value_name = "DURATION", default_value = "30d", value_parser = values::duration)]
    #[serde(serialize_with = "values::write_duration")]
    pub(crate) scrub_period: Duration,

    /// Disk space to keep free. Below this, the node refuses pushes; pulls still work
    #[arg(long, value_name = "SIZE", default_value = "512MiB", value_parser = values::size)]
    #[serde(serialize_with = "values::write_size")]
    pub(crate) min_free: ByteSize,

    /// Most memory for the index that searches use. Images that do not fit are reported as not indexed
    #[arg(long, value_name = "SIZE", default_value = "96MiB", value_parser = values::size)]
    #[serde(serialize_with = "values::write_size")]
    pub(crate) index_memory: ByteSize,

    /// Maximum size of all blobs on this node. Beyond it, the node refuses pushes; pulls still work; default: the size of its
    /// volume if the Helm chart created the cluster, otherwise no limit
    #[arg(long, value_name = "SIZE", value_parser = values::size)]
    #[serde(serialize_with = "values::write_optional_size")]
    pub(crate) storage_limit: Option<ByteSize>,

    /// Maximum size of a manifest; at most 16MiB, because manifests are kept in memory
    #[arg(long, value_name = "SIZE", default_value = "4MiB", value_parser = values::size)]
    #[serde(serialize_with = "values::write_size")]
    pub(crate) max_manifest_size: ByteSize,

    /// Maximum size of a blob
    #[arg(long, value_name = "SIZE", default_value = "2TiB", value_parser = values::size)]
    #[serde(serialize_with = "values::write_size")]
    pub(crate) max_blob_size: ByteSize,

    /// Maximum number of open upload sessions on this node
    #[arg(long, value_name = "UPLOADS", default_value = "10000", value_parser = at_least_one)]
    pub(crate) max_uploads: usize,

    /// How long an upload session may be idle before it is deleted
    #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = values::duration)]
    #[serde(serialize_with = "values::write_duration")]
    pub(crate) upload_ttl: Duration,

    /// How long a client may send nothing before it is disconnected. Longer uploads must average at least 1 KiB/s, and
    /// manifests 64 KiB/s. A client that reads nothing is disconnected after three times as long
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = values::duration)]
    #[serde(serialize_with = "values::write_duration")]
    pub(crate) body_timeout: Duration,

    /// How long to wait for requests and uploads in progress when the node is stopped
    #[arg(long, value_name = "DURATION", default_value = "20s", value_parser = values::duration)]
    #[serde(serialize_with = "values::write_duration")]
    pub(crate) shutdown_timeout: Duration,

    /// Whether clients must log in
    #[arg(long, value_name = "MODE", default_value = "required")]
    pub(crate) auth: Auth,

    /// Kubeconfig file for the Kubernetes API server whose ServiceAccounts can log in, and whose running images are kept; in a pod, the default is its own API
    /// server
    #[arg(long, value_name = "FILE")]
    pub(crate) kubeconfig: Option<PathBuf>,

    /// Name of the StatefulSet in Kubernetes that this node belongs to, as the Helm chart sets it. The node then creates
    /// the cluster secret if there is none, never forms a second cluster, replaces lost nodes, and reads the size of its volume.
    /// Ports on 0.0.0.0 then accept IPv6, too
    #[arg(long, value_name = "NAME")]
    pub(crate) kubernetes_release: Option<String>,

    /// When the upgrade to a new release completes. Until then, each node can go back to the previous release
    #[arg(long, value_name = "WHEN", default_value = "auto")]
    pub(crate) upgrade: Upgrade,

    /// Addresses or networks of proxies whose X-Forwarded headers are trusted, separated by commas; default: none
    #[arg(long, value_name = "NETWORK,…", value_delimiter = ',', value_parser = values::network)]
    pub(crate) trusted_proxies: Vec<IpNet>,

    /// Origins of web pages that may call this node from a browser, such as https://ui.example, separated by commas.
    /// Use * for all; default: none
    #[arg(long, value_name = "ORIGIN,…", value_delimiter = ',', value_parser = crate::values::url::origin)]
    pub(crate) cors_origins: Vec<String>,

    /// Log level (error, warn, info or debug), or a filter such as info,flotilla_raft=debug. Use
    /// info,flotilla::requests=info to log every request
    #[arg(long, value_name = "FILTER", default_value = "info", value_parser = values::log_filter)]
    pub(crate) log_level: String,

    /// Format of the log, which is written to standard error
    #[arg(long, value_name = "FORMAT", default_value = "text")]
    pub(crate) log_format: LogFormat,

    /// HTTPS on the client port.
    #[command(flatten)]
    pub(crate) tls: TlsConfig,

    /// The audit log.
    #[command(flatten)]
    pub(crate) audit: AuditConfig,

    /// Admission control for Kubernetes.
    #[command(flatten)]
    pub(crate) admission: AdmissionConfig,

    /// Nodes in Kubernetes.
    #[command(flatten)]
    pub(crate) kubernetes: KubernetesConfig,

    /// Consensus between the nodes.
    #[command(flatten)]
    pub(crate) raft: RaftConfig,

    /// The values that do not fit the others. They may be meant, so they only cause warnings.
    #[arg(skip)]
    #[serde(skip)]
    pub(crate) doubts: Vec<Refused>,
}

/// The audit log of this node, in the directory `audit` of `data_dir`.
#[derive(Clone, Debug, PartialEq, clap::Args, Serialize)]
pub(crate) struct AuditConfig {
    /// Also write the records to standard output, for log shippers
    #[arg(id = "audit.stdout", long = "audit-stdout", value_name = "BOOL", action = clap::ArgAction::Set)]
    #[arg(default_value = "false")]
    pub(crate) stdout: bool,

    /// Keep an audit log with `auth` = off, too. Everybody can then read it
    #[arg(id = "audit.without_auth", long = "audit-without-auth", value_name = "BOOL", action = clap::ArgAction::Set)]
    #[arg(default_value = "false")]
    pub(crate) without_auth: bool,

    /// Maximum size of all audit files together. Changes get up to half of it, and reads never displace them
    #[arg(id = "audit.max_size", long = "audit-max-size", value_name = "SIZE", default_value = "1GiB")]
    #[arg(value_parser = values::size)]
    #[serde(serialize_with = "values::write_size")]
    pub(crate) max_size: ByteSize,

    /// How long audit records are kept, if there is room for them
    #[arg(id = "audit.max_age", long = "audit-max-age", value_name = "DURATION", default_value = "90d")]
    #[arg(value_parser = values::duration)]
    #[serde(serialize_with = "values::write_duration")]
    pub(crate) max_age: Duration,
}

/// HTTPS on the client port.
#[derive(Clone, Debug, PartialEq, clap::Args, Serialize)]
pub(crate) struct TlsConfig {
    /// Whether clients use HTTPS; default: true, or false if `listen` is a loopback address, where `tls.cert` then has no
    /// effect. Use false behind a proxy that terminates TLS
    #[arg(id = "tls.enabled", long = "tls-enabled", value_name = "BOOL", action = clap::ArgAction::Set)]
    pub(crate) enabled: bool,

    /// Certificate chain (PEM), the server certificate first; reloaded when it changes; default: the CA in the
    /// cluster secret issues one, and `flotilla ca` prints what clients must trust
    #[arg(id = "tls.cert", long = "tls-cert", value_name = "FILE")]
    pub(crate) cert: Option<PathBuf>,

    /// Private key of the certificate (PEM); reloaded when it changes
    #[arg(id = "tls.key", long = "tls-key", value_name = "FILE")]
    pub(crate) key: Option<PathBuf>,

    /// Names and addresses that the issued certificate is valid for, separated by commas; default: the host name, the
    /// host in `advertise_url`, localhost and 127.0.0.1. Names that end with .svc include the address of that Service
    #[arg(id = "tls.names", long = "tls-names", value_name = "NAME,…", value_delimiter = ',')]
    pub(crate) names: Vec<String>,
}

impl TlsConfig {
    /// The operator's own certificate, if there is one.
    pub(crate) fn files(&self) -> Option<TlsFiles> {
        Some(TlsFiles { cert: self.cert.clone()?, key: self.key.clone()?, client_ca: None })
    }
}

/// The admission webhooks of this node.
#[derive(Clone, Debug, PartialEq, clap::Args, Serialize)]
pub(crate) struct AdmissionConfig {
    /// Address and port of the admission webhooks for Kubernetes (HTTPS); default: none, no webhooks
    #[arg(id = "admission.listen", long = "admission-listen", value_name = "IP:PORT", value_parser = values::ip_and_port)]
    pub(crate) listen: Option<SocketAddr>,

    /// Certificate chain of the webhooks (PEM), the server certificate first; reloaded when it changes. Default: the
    /// CA in the cluster secret issues a certificate for `tls.names`
    #[arg(id = "admission.tls_cert", long = "admission-tls-cert", value_name = "FILE")]
    pub(crate) tls_cert: Option<PathBuf>,

    /// Private key of the certificate (PEM); reloaded when it changes
    #[arg(id = "admission.tls_key", long = "admission-tls-key", value_name = "FILE")]
    pub(crate) tls_key: Option<PathBuf>,

    /// Certificate authorities for client certificates (PEM). Clients without a certificate from one of them are
    /// refused. Needs `admission.tls_cert`; default: any client may call the webhooks
    #[arg(id = "admission.client_ca", long = "admission-client-ca", value_name = "FILE")]
    pub(crate) client_ca: Option<PathBuf>,

    /// Addresses or networks from which the API server calls the webhooks, separated by commas. Others get 403, and these
    /// need no key; default: any address may call them
    #[arg(id = "admission.callers", long = "admission-callers", value_name = "NETWORK,…")]
    #[arg(value_delimiter = ',', value_parser = values::network)]
    pub(crate) callers: Vec<IpNet>,

    /// File or directory with initial policies, applied if the cluster has never had a policy. Until they are applied, the webhooks
    /// admit no pod: they deny it, or answer 503 while the cluster forms, which leaves the decision to `failurePolicy`
    #[arg(id = "admission.policies", long = "admission-policies", value_name = "PATH")]
    pub(crate) policies: Option<PathBuf>,

    /// How the webhooks decide without a quorum
    #[arg(id = "admission.without_quorum", long = "admission-without-quorum", value_name = "ANSWER")]
    #[arg(default_value = "local")]
    pub(crate) without_quorum: WithoutQuorum,

    /// How long this node may decide from its own data without a quorum; default: no limit
    #[arg(id = "admission.max_staleness", long = "admission-max-staleness", value_name = "DURATION")]
    #[arg(value_parser = values::duration)]
    #[serde(serialize_with = "values::write_optional_duration")]
    pub(crate) max_staleness: Option<Duration>,
}

/// How the webhooks decide without a quorum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum WithoutQuorum {
    /// Decide from this node's own data, and add a warning.
    Local,
    /// Deny everything.
    Deny,
}

/// The TLS files of a port.
#[derive(Clone, Debug)]
pub(crate) struct TlsFiles {
    pub(crate) cert: PathBuf,
    pub(crate) key: PathBuf,
    pub(crate) client_ca: Option<PathBuf>,
}

impl AdmissionConfig {
    /// The TLS files of the webhooks; `None` if there are none, or no webhooks.
    pub(crate) fn tls(&self) -> Option<TlsFiles> {
        self.listen?;
        let cert = self.tls_cert.clone()?;
        let key = self.tls_key.clone()?;
        Some(TlsFiles { cert, key, client_ca: self.client_ca.clone() })
    }
}

/// Consensus between the nodes. All nodes of a cluster should have the same values.
#[derive(Clone, Debug, PartialEq, clap::Args, Serialize)]
pub(crate) struct RaftConfig {
    /// Number of log entries between snapshots
    #[arg(id = "raft.snapshot_every", long = "raft-snapshot-every", value_name = "ENTRIES")]
    #[arg(default_value = "20000", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) snapshot_every: u64,

    /// Number of older log entries to keep after a snapshot, for nodes that were down for a short time
    #[arg(id = "raft.keep", long = "raft-keep", value_name = "ENTRIES", default_value = "5000")]
    pub(crate) keep: u64,

    /// Maximum number of voters, odd; further nodes are learners, which serve requests but do not vote
    #[arg(id = "raft.max_voters", long = "raft-max-voters", value_name = "NODES", default_value = "5")]
    #[arg(value_parser = values::odd_voters)]
    pub(crate) max_voters: usize,

    /// Interval between heartbeats of the leader
    #[arg(id = "raft.heartbeat", long = "raft-heartbeat", value_name = "DURATION")]
    #[arg(default_value = "100ms", value_parser = values::duration)]
    #[serde(serialize_with = "values::write_duration")]
    pub(crate) heartbeat: Duration,

    /// Minimum time without a heartbeat before a node starts an election
    #[arg(id = "raft.election_min", long = "raft-election-min", value_name = "DURATION")]
    #[arg(default_value = "500ms", value_parser = values::duration)]
    #[serde(serialize_with = "values::write_duration")]
    pub(crate) election_min: Duration,

    /// Maximum time without a heartbeat before a node starts an election
    #[arg(id = "raft.election_max", long = "raft-election-max", value_name = "DURATION")]
    #[arg(default_value = "900ms", value_parser = values::duration)]
    #[serde(serialize_with = "values::write_duration")]
    pub(crate) election_max: Duration,
}

/// Whether clients must log in.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Auth {
    /// Clients need an account, except where an access rule allows anonymous clients. Other machines can only log in
    /// with HTTPS.
    Required,
    /// The same, but passwords are also accepted without HTTPS. Anyone on the network path can read them.
    Insecure,
    /// Everyone may do everything.
    Off,
}

/// When the upgrade to a new release completes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Upgrade {
    /// After all nodes have run the new release for 24 hours.
    Auto,
    /// When somebody runs `flotilla cluster upgrade`.
    Manual,
}

/// The log format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum LogFormat {
    /// Plain text.
    Text,
    /// One JSON object per line.
    Json,
}

fn voters(text: &str) -> Result<usize, String> {
    number(text, MAX_VOTERS)
}

fn at_least_one(text: &str) -> Result<usize, String> {
    number(text, 1_000_000)
}

fn number(text: &str, max: usize) -> Result<usize, String> {
    let parsed = text.parse().ok().filter(|number| (1..=max).contains(number));
    parsed.ok_or_else(|| format!("expected a number from 1 to {max}"))
}

/// A configuration and the source of each value.
#[derive(Debug)]
pub(crate) struct Loaded {
    /// The settings in effect.
    pub(crate) config: Config,
    origins: BTreeMap<String, ValueOrigin>,
}

impl Loaded {
    /// Merges defaults, file, environment and flags, and checks the result.
    pub(crate) fn load(
        flags: &Flags,
        environment: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Result<Self, Refused> {
        let mut given = sources::merge(flags, environment)?;
        defaults::add(&mut given)?;
        given.check()?;
        let config =
            Config::from_arg_matches(&sources::parse(&given)).expect("each value was checked when it was read");
        let config = config.with_both_families_in_a_pod();
        let mut loaded = Self { config, origins: given.origins() };
        loaded.config.doubts = loaded.unused_certificate().into_iter().chain(loaded.wrong_addresses()).collect();
        match loaded.config.contradiction() {
            // Blame the setting that was given, not the default that it contradicts.
            Some((keys, reason)) => {
                let given = keys.iter().find(|key| loaded.origin(key) != ValueOrigin::Default);
                let key = given.or(keys.first()).copied().unwrap_or_default();
                Err(Refused::new(key, loaded.origin(key), reason))
            }
            None => Ok(loaded),
        }
    }

    fn unused_certificate(&self) -> Option<Refused> {
        let reason = if self.origin("tls.enabled") == ValueOrigin::Default {
            "has no effect, because `listen` is a loopback address, where the node serves plain HTTP: set `tls.enabled = true`"
        } else {
            "has no effect, because `tls.enabled` is false, so the node serves plain HTTP: remove one of the two"
        };
        let tls = &self.config.tls;
        (tls.cert.is_some() && !tls.enabled).then(|| Refused::new("tls.cert", self.origin("tls.cert"), reason))
    }

    /// Advertised addresses that cannot lead others to this node.
    fn wrong_addresses(&self) -> Vec<Refused> {
        let config = &self.config;
        let refused = |key, reason: &str| Refused::new(key, self.origin(key), reason);
        let mut found = Vec::new();
        if config.peer_advertise.parse::<SocketAddr>().is_ok_and(|address| address.ip().is_unspecified()) {
            found.push(refused(
                "peer_advertise",
                "other machines cannot connect to a wildcard address: use this machine's name or address",
            ));
        }
        if config.domain.is_some() && config.is_left_out() && self.origin("peer_advertise") == ValueOrigin::Default {
            let reason = format!(
                "this node is not listed as {}. Unless it joins an existing cluster, correct its host name or set `name`, and \
                 list the peers without a port",
                config.name
            );
            found.push(refused("peers", &reason));
        }
        // Elsewhere, a proxy may speak another protocol than the node.
        let is_direct = |url: &reqwest::Url| {
            url.port_or_known_default() == Some(config.listen.port())
                && url.host_str() == config.peer_advertise.rsplit_once(':').map(|(host, _)| host)
                && config.trusted_proxies.is_empty()
        };
        let url = reqwest::Url::parse(&config.advertise_url).ok().filter(is_direct);
        if url.is_some_and(|url| (url.scheme() == "https") != config.tls.enabled) {
            let served = if config.tls.enabled { "HTTPS" } else { "plain HTTP" };
            let reason = format!("the node serves {served} on this port: correct the URL, or `tls.enabled`");
            found.push(refused("advertise_url", &reason));
        }
        let named = config.advertise_url.split_once("://").and_then(|(_, host)| host.parse::<SocketAddr>().ok());
        // Behind a translation of addresses, a node listens on another one than its peers use, too.
        let is_at_listen =
            config.peer_advertise.parse::<SocketAddr>().is_ok_and(|peer| peer.ip() == config.listen.ip());
        let is_elsewhere = named.is_some_and(|named| named.port() == config.listen.port() && named != config.listen);
        if is_elsewhere && is_at_listen && config.trusted_proxies.is_empty() {
            let reason = format!("the node listens on {}, not there: if it has moved, correct the URL", config.listen);
            found.push(refused("advertise_url", &reason));
        }
        found
    }

    /// The source of the value of `key`, such as `raft.heartbeat`.
    pub(crate) fn origin(&self, key: &str) -> ValueOrigin {
        self.origins.get(key).cloned().unwrap_or(ValueOrigin::Default)
    }
}

impl Config {
    /// Whether only their key tells an API server from any pod that calls the admission webhooks.
    pub(crate) fn needs_webhook_key(&self) -> bool {
        self.auth != Auth::Off && self.admission.callers.is_empty() && self.admission.client_ca.is_none()
    }

    /// A pod must answer in whichever family its cluster uses.
    fn with_both_families_in_a_pod(mut self) -> Self {
        if self.kubernetes_release.is_some() {
            let ports = [&mut self.listen, &mut self.peer_listen].into_iter().chain(&mut self.admission.listen);
            for address in ports.filter(|address| address.ip().is_unspecified()) {
                address.set_ip(Ipv6Addr::UNSPECIFIED.into());
            }
        }
        self
    }

    /// Each value is already valid by itself. This finds values that contradict each other.
    fn contradiction(&self) -> Option<(&'static [&'static str], String)> {
        let raft = &self.raft;
        if self.min_copies > self.replicas {
            let reason = format!("min_copies ({}) is more than replicas ({})", self.min_copies, self.replicas);
            return Some((&["min_copies", "replicas"], reason));
        }
        // The encoded metadata of a manifest takes up to twice its size, and a message has at most 64 MiB.
        if self.max_manifest_size > ByteSize::mib(16) {
            return Some((&["max_manifest_size"], "must be at most 16MiB".to_owned()));
        }
        if self.initial_cluster_size > self.peers.len() + 1 {
            let reason = format!(
                "{} nodes cannot find each other with only {} peers: list all of them in `peers`",
                self.initial_cluster_size,
                self.peers.len()
            );
            return Some((&["initial_cluster_size", "peers"], reason));
        }
        if let Some(twice) =
            self.peers.iter().enumerate().find_map(|(i, peer)| self.peers[..i].iter().find(|p| *p == peer))
        {
            return Some((&["peers"], format!("{twice} is listed twice")));
        }
        if values::collide(self.listen, self.peer_listen) {
            let reason = format!("listen and peer_listen cannot both use port {}", self.listen.port());
            return Some((&["peer_listen", "listen"], reason));
        }
        let admission = &self.admission;
        let others = [self.listen, self.peer_listen];
        if let Some(webhooks) =
            admission.listen.filter(|webhooks| others.iter().any(|other| values::collide(*webhooks, *other)))
        {
            let reason = format!("this node already uses {webhooks} for something else");
            return Some((&["admission.listen", "listen", "peer_listen"], reason));
        }
        if self.tls.cert.is_some() != self.tls.key.is_some() {
            return Some((&["tls.cert", "tls.key"], "tls.cert and tls.key must both be set".to_owned()));
        }
        let tls = [&admission.tls_cert, &admission.tls_key, &admission.client_ca];
        if admission.listen.is_none() && tls.into_iter().any(Option::is_some) {
            let reason = "has no effect without admission.listen: set that, too, or remove this setting".to_owned();
            return Some((&["admission.tls_cert", "admission.tls_key", "admission.client_ca"], reason));
        }
        if admission.tls_cert.is_some() != admission.tls_key.is_some() {
            let reason = "admission.tls_cert and admission.tls_key must both be set".to_owned();
            return Some((&["admission.tls_cert", "admission.tls_key"], reason));
        }
        if admission.client_ca.is_some() && admission.tls_cert.is_none() {
            let reason = "needs admission.tls_cert and admission.tls_key".to_owned();
            return Some((&["admission.client_ca"], reason));
        }
        if raft.election_min < raft.heartbeat * 3 {
            let reason = "raft.election_min must be at least three times raft.heartbeat, or a single late heartbeat \
                          would start an election";
            return Some((&["raft.election_min", "raft.heartbeat"], reason.to_owned()));
        }
        // Raft uses whole milliseconds.
        if raft.election_max.as_millis() <= raft.election_min.as_millis() {
            let reason =
                "raft.election_max must be greater than raft.election_min, or nodes would start elections together";
            return Some((&["raft.election_max", "raft.election_min"], reason.to_owned()));
        }
        None
    }

    /// The URL under which programs on the same machine reach this node.
    pub(crate) fn local_url(&self) -> String {
        let scheme = if self.tls.enabled { "https" } else { "http" };
        format!("{scheme}://{}", values::reachable(self.listen))
    }

    /// Whether the node is missing from its own `peers`. Such a node can join a cluster but never create one.
    pub(crate) fn is_left_out(&self) -> bool {
        !self.peers.is_empty() && !self.peers.contains(&self.peer_advertise)
    }

    /// The keys of all settings, in order: `domain`, …, `raft.election_max`.
    pub(crate) fn keys() -> Vec<String> {
        let command = Config::augment_args(clap::Command::new("keys"));
        command.get_arguments().map(|argument| argument.get_id().to_string()).collect()
    }
}
