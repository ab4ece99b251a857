//! The defaults that depend on other settings, or on the host name.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use clap::ArgMatches;

use super::sources::{self, Given};
use super::{MAX_VOTERS, Refused, ValueOrigin, values};

const CLIENT_PORT: u16 = 5000;
const PEER_PORT: u16 = 7000;

/// Adds each of them that was not given, and completes the addresses in `peers`.
pub(super) fn add(given: &mut Given) -> Result<(), Refused> {
    let explicit = sources::parse(given);
    let domain = explicit.get_one::<String>("domain").map(String::as_str);
    let peers: Vec<&String> = explicit.get_many("peers").map(Iterator::collect).unwrap_or_default();
    add_counts(&explicit, peers.len(), given)?;
    let data_dir = explicit.get_one::<PathBuf>("data_dir").expect("has a default");
    given.default_to("secret_file", data_dir.join("cluster.secret").display());

    // A single node that was started by hand should not be open to the whole network.
    let is_open = !peers.is_empty() || domain.is_some();
    let address = |key: &str, is_open: bool, port: u16| {
        let host = if is_open { [0; 4] } else { [127, 0, 0, 1] };
        explicit.get_one(key).copied().unwrap_or(SocketAddr::from((host, port)))
    };
    let listen = address("listen", is_open, CLIENT_PORT);
    let peer_listen = address("peer_listen", is_open || given.has("peer_advertise"), PEER_PORT);
    let is_tls = explicit.get_one("tls.enabled").copied().unwrap_or(!listen.ip().is_loopback());
    given.default_to("listen", listen);
    given.default_to("peer_listen", peer_listen);
    given.default_to("tls.enabled", is_tls);

    let name = match explicit.get_one::<String>("name") {
        Some(name) => name.clone(),
        None if domain.is_some() => host_name()?.split('.').next().unwrap_or_default().to_lowercase(),
        None => host_name()?,
    };
    add_checked(given, "name", name.clone())?;
    let own_host = domain.map(|domain| in_domain(&name, domain));
    let advertised = |address: SocketAddr| match &own_host {
        Some(host) => format!("{host}:{}", address.port()),
        None => values::reachable(address).to_string(),
    };

    complete_peers(&peers, domain, peer_listen.port(), given)?;
    if !given.has("peer_advertise") {
        let has_remote_peers = !peers.iter().all(|peer| values::is_loopback(peer));
        check_can_advertise(peer_listen, has_remote_peers && domain.is_none())?;
        add_checked(given, "peer_advertise", advertised(peer_listen))?;
    }
    let scheme = if is_tls { "https" } else { "http" };
    let url = explicit.get_one("advertise_url").cloned().unwrap_or(format!("{scheme}://{}", advertised(listen)));

    let mut names = BTreeSet::from(["localhost", "127.0.0.1"].map(str::to_owned));
    names.extend(host_of(&url));
    names.extend(domain.map(str::to_owned));
    // The CA may only be valid for the domain.
    names.extend(own_host.or_else(|| host_name().ok()));
    given.default_to("tls.names", Vec::from_iter(names).join(","));
    add_checked(given, "advertise_url", url)
}

/// Adds a default that is made of other values, and so may be invalid.
fn add_checked(given: &mut Given, key: &str, value: String) -> Result<(), Refused> {
    if given.has(key) { Ok(()) } else { given.insert_checked(key.to_owned(), value, ValueOrigin::Default) }
}

fn add_counts(explicit: &ArgMatches, peers: usize, given: &mut Given) -> Result<(), Refused> {
    let size = explicit.get_one("initial_cluster_size").copied().unwrap_or(peers.max(1));
    if size > MAX_VOTERS {
        let reason = format!(
            "{size} nodes are too many to form a cluster: list at most {MAX_VOTERS} peers, the others can join later"
        );
        return Err(Refused::new("peers", given.origin("peers"), reason));
    }
    let copies: &usize = explicit.get_one("replicas").expect("has a default");
    given.default_to("initial_cluster_size", size);
    given.default_to("min_copies", copies / 2 + 1);
    Ok(())
}

/// Gives the peers that are only names their domain and port.
fn complete_peers(peers: &[&String], domain: Option<&str>, port: u16, given: &mut Given) -> Result<(), Refused> {
    let origin = given.origin("peers");
    let mut addresses = Vec::new();
    for &peer in peers {
        match (values::host_and_port(peer), domain) {
            (Ok(address), _) => addresses.push(address),
            (Err(reason), _) if peer.parse::<IpAddr>().is_ok() => {
                return Err(Refused::new("peers", origin, format!("{reason}. Add the port")));
            }
            (Err(_), Some(domain)) => {
                addresses.push(format!("{}:{port}", in_domain(peer, domain)));
            }
            (Err(reason), _) => {
                return Err(Refused::new("peers", origin, format!("{reason}. Only with `domain` is a name enough")));
            }
        }
    }
    given.insert_checked("peers".to_owned(), addresses.join(","), origin)
}

/// The DNS name of a node. A name with a dot is complete.
fn in_domain(name: &str, domain: &str) -> String {
    let name = name.to_lowercase();
    if name.contains('.') { name } else { format!("{name}.{domain}") }
}

fn check_can_advertise(peer_listen: SocketAddr, needs_host: bool) -> Result<(), Refused> {
    // If other machines were told to use 127.0.0.1, the cluster would never form.
    if needs_host && peer_listen.ip().is_unspecified() {
        let reason = "must be set, because peer_listen is a wildcard address and some peers are on other machines: \
                      give the host and port that they use to reach this node";
        return Err(Refused::new("peer_advertise", ValueOrigin::Default, reason));
    }
    if peer_listen.port() == 0 {
        let reason = "must be set, because peer_listen has port 0: give the host and port that other nodes use to \
                      reach this one";
        return Err(Refused::new("peer_advertise", ValueOrigin::Default, reason));
    }
    Ok(())
}

fn host_of(url: &str) -> Option<String> {
    Some(reqwest::Url::parse(url).ok()?.host_str()?.trim_matches(['[', ']']).to_owned())
}

fn host_name() -> Result<String, Refused> {
    let uname = rustix::system::uname();
    values::node_name(&uname.nodename().to_string_lossy()).map_err(|reason| {
        let reason = format!("must be set, because the host name cannot be used: {reason}");
        Refused::new("name", ValueOrigin::Default, reason)
    })
}
