//! What would probably go wrong at a start. These are only warnings, because the configuration may be for another machine, or
//! for an unusual setup.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, TcpListener, ToSocketAddrs as _};
use std::path::Path;

use bytesize::ByteSize;
use rustix::process::{Resource, getrlimit};
use x509_parser::prelude::{FromDer as _, X509Certificate};

use crate::http::certificate::{CertificateEnd, CertificateSource, PortCertificate};
use crate::node::health::of_node::{certificate_expiry, certificate_name};
use crate::peers::secret::ClusterSecret;
use crate::process::config::{Auth, Config, LEFT_OUT, Loaded, TlsFiles, ValueOrigin};
use crate::values::pem;

/// With fewer open files, a node accepts less than a thousand connections.
const FILES_MIN: u64 = 4096;

/// With less memory, a node is killed under load.
const MEMORY_MIN: ByteSize = ByteSize::mib(256);

/// The key of a setting, and what is wrong with it.
pub(super) type Warning = (&'static str, String);

/// The warnings about settings. Looks up names, and reads files.
pub(super) fn of_settings(loaded: &Loaded) -> Vec<Warning> {
    let config = &loaded.config;
    let mut found = Vec::new();
    if config.is_left_out() {
        found.push(("peers", LEFT_OUT.to_owned()));
    }
    found.extend(addresses(config));
    found.extend(without_effect(loaded));
    found.extend(free_space(config));
    found.extend(missing_names(config));
    found.extend(expiring_certificates(config));
    for (key, files) in [("tls.cert", config.tls.files()), ("admission.tls_cert", config.admission.tls())] {
        found.extend(files.and_then(|files| broken_chain(&files.cert)).map(|reason| (key, reason)));
    }
    found
}

/// The limits of this process that are too low for a node.
pub(super) fn of_system() -> Vec<String> {
    let files = getrlimit(Resource::Nofile).maximum.filter(|files| *files < FILES_MIN).map(|files| {
        format!(
            "the hard limit of open files is {files}, so a node would accept {} connections. Raise it to 65536 \
             (LimitNOFILE in systemd, --ulimit nofile in docker)",
            files / 4
        )
    });
    let limits = [getrlimit(Resource::Data).current, getrlimit(Resource::As).current, memory_of_control_group()];
    let memory = limits.into_iter().flatten().min().map(ByteSize).filter(|memory| *memory < MEMORY_MIN);
    let memory = memory.map(|memory| format!("memory is limited to {memory}, but a node needs at least {MEMORY_MIN}"));
    files.into_iter().chain(memory).collect()
}

/// The limit that a container sees, with either version of control groups.
fn memory_of_control_group() -> Option<u64> {
    let files = ["/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory/memory.limit_in_bytes"];
    files.into_iter().find_map(|file| std::fs::read_to_string(file).ok()?.trim().parse().ok())
}

fn addresses(config: &Config) -> Vec<Warning> {
    let mut found = Vec::new();
    let peers = config.peers.iter().filter(|peer| **peer != config.peer_advertise).map(|peer| ("peers", peer));
    for (key, address) in peers.chain([("peer_advertise", &config.peer_advertise)]) {
        match address.to_socket_addrs().map(Vec::from_iter) {
            Err(_) => found.push((key, format!("{address}: no such host. Correct the name, or add it to DNS"))),
            Ok(sockets) if key == "peer_advertise" => found.extend(misses_port(config, &sockets)),
            Ok(_) => {}
        }
    }
    found.extend(url_misses_port(config));
    let ports = [("listen", config.listen), ("peer_listen", config.peer_listen)];
    for (key, address) in ports.into_iter().chain(config.admission.listen.map(|address| ("admission.listen", address)))
    {
        if !is_of_this_machine(address.ip()) {
            found.push((
                key,
                format!("{} is not an address of this machine, so a node would not start here", address.ip()),
            ));
        }
    }
    found
}

/// Warns if the advertised address does not lead to the port on which the node listens.
fn misses_port(config: &Config, advertised: &[SocketAddr]) -> Option<Warning> {
    let listen = config.peer_listen;
    let fits = |socket: &SocketAddr| {
        socket.port() == listen.port() && (listen.ip().is_unspecified() || listen.ip() == socket.ip())
    };
    (!advertised.iter().any(fits)).then(|| {
        let reason = format!(
            "other nodes only reach this one if something forwards {} to `peer_listen`, {listen}",
            config.peer_advertise
        );
        ("peer_advertise", reason)
    })
}

/// Warns if the URL for clients has this node's host, but another port than the node.
fn url_misses_port(config: &Config) -> Option<Warning> {
    if !config.trusted_proxies.is_empty() {
        return None;
    }
    let url = reqwest::Url::parse(&config.advertise_url).ok()?;
    let (host, _) = config.peer_advertise.rsplit_once(':')?;
    if url.host_str() != Some(host) || url.port_or_known_default() == Some(config.listen.port()) {
        return None;
    }
    let reason = format!("clients only reach this node there if something forwards it to `listen`, {}", config.listen);
    Some(("advertise_url", reason))
}

fn is_of_this_machine(ip: IpAddr) -> bool {
    ip.is_unspecified() || !TcpListener::bind((ip, 0)).is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable)
}

fn without_effect(loaded: &Loaded) -> impl Iterator<Item = Warning> {
    let config = &loaded.config;
    let has_no_webhooks = config.admission.listen.is_none();
    let idle: [(&[&'static str], bool, &str); 3] = [
        (
            &["audit.stdout", "audit.max_size", "audit.max_age"],
            config.auth == Auth::Off && !config.audit.without_auth,
            "with auth = off, there is no audit log",
        ),
        (
            &["admission.callers", "admission.without_quorum", "admission.max_staleness"],
            has_no_webhooks,
            "without `admission.listen`, there are no webhooks",
        ),
        (
            &["min_copies", "replicas"],
            config.peers.is_empty() && config.min_copies > 1,
            "a node without `peers` keeps one copy until others join it",
        ),
    ];
    let keys = idle.into_iter().filter(|(_, applies, _)| *applies);
    let keys =
        keys.flat_map(|(keys, _, reason)| keys.iter().map(move |key| (*key, format!("has no effect: {reason}"))));
    keys.filter(|(key, _)| loaded.origin(key) != ValueOrigin::Default)
}

fn free_space(config: &Config) -> Option<Warning> {
    let dir = std::path::absolute(&config.data_dir).ok()?;
    let disk = dir.ancestors().find_map(|path| rustix::fs::statvfs(path).ok())?;
    let free = ByteSize(disk.f_bavail.saturating_mul(disk.f_frsize));
    (free < config.min_free)
        .then(|| ("min_free", format!("only {free} are free in `data_dir`, so pushes would be refused")))
}

/// Loads or issues the certificate of a port as a start would. Files that cannot be read are reported elsewhere.
fn port_certificate(config: &Config, files: Option<TlsFiles>) -> Option<PortCertificate> {
    let source = match files {
        Some(files) => CertificateSource::Files(files),
        None => CertificateSource::Authority(ClusterSecret::read(&config.secret_file).ok()?, config.tls.names.clone()),
    };
    PortCertificate::load(source).ok()
}

/// The certificates of the ports that serve HTTPS, each with the key of the setting that it comes from.
pub(super) fn port_certificates(config: &Config) -> Vec<(&'static str, PortCertificate)> {
    let mut ports = Vec::new();
    if config.tls.enabled {
        ports.push(("tls.cert", config.tls.files()));
    }
    if config.admission.listen.is_some() {
        ports.push(("admission.tls_cert", config.admission.tls()));
    }
    let mut found = Vec::new();
    for (key, files) in ports {
        let key = if files.is_some() { key } else { "secret_file" };
        if let Some(certificate) = port_certificate(config, files) {
            found.push((key, certificate));
        }
    }
    // Both ports may have the same authority.
    found.dedup_by_key(|(key, _)| *key);
    found
}

fn missing_names(config: &Config) -> Option<Warning> {
    if !config.tls.enabled {
        return None;
    }
    let files = config.tls.files();
    let key = if files.is_some() { "tls.cert" } else { "tls.names" };
    let problem = certificate_name(config, &port_certificate(config, files)?)?;
    Some((key, format!("{}. {}", problem.message, problem.remedy)))
}

fn expiring_certificates(config: &Config) -> Vec<Warning> {
    let mut found = Vec::new();
    for (key, certificate) in port_certificates(config) {
        // A broken chain is reported as an error.
        if !certificate.chain_ends().iter().any(CertificateEnd::breaks_chain)
            && let Some(problem) = certificate_expiry(key, &certificate)
        {
            found.push((key, format!("{}. {}", problem.message, problem.remedy)));
        }
    }
    found
}

/// Why clients may be unable to verify the certificate in this file.
fn broken_chain(file: &Path) -> Option<String> {
    let encoded = pem::certificates(file).ok()?;
    let chain: Vec<_> = encoded.iter().filter_map(|der| Some(X509Certificate::from_der(der).ok()?.1)).collect();
    let (own, rest) = chain.split_first()?;
    let issuer = own.issuer();
    (issuer != own.subject() && !rest.iter().any(|other| other.subject() == issuer)).then(|| {
        format!(
            "{} lacks the certificate of its issuer, \"{issuer}\". Unless clients trust that one directly, append the \
             intermediate certificates, as in fullchain.pem",
            file.display()
        )
    })
}
