//! How containerd reaches the nodes: their addresses and zones, and the authority that it must trust.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, bail};
use reqwest::Url;
use tokio::net::lookup_host;
use tokio::runtime::Handle;
use tokio::time::timeout;

use crate::kubernetes::mirrors::{MirrorObjects, Seen};
use crate::values::pem::{self, Pem};

/// How long to wait for DNS.
const RESOLVE_WITHIN: Duration = Duration::from_secs(5);

/// The URL by which containerd reaches a node. Machines cannot resolve the names of Services, but can use their
/// addresses. DNS is only asked if the API server has not answered, because it remembers names that did not exist.
pub(super) fn reachable(runtime: &Handle, mirror: &Url, objects: &MirrorObjects) -> anyhow::Result<String> {
    let Some((host, name)) = mirror.host_str().zip(service(mirror)) else {
        return Ok(mirror.origin().ascii_serialization());
    };
    let port = mirror.port_or_known_default().unwrap_or_default();
    let address = match objects.services.get(name) {
        Some(Seen::Present(address)) => {
            let address: IpAddr = address.parse().with_context(|| format!("the Service {name} has no IP address"))?;
            SocketAddr::new(address, port)
        }
        Some(Seen::Absent) => bail!("the Service {name} does not exist"),
        _ => {
            let found =
                runtime.block_on(async { anyhow::Ok(timeout(RESOLVE_WITHIN, lookup_host((host, port))).await??) });
            let found = found.with_context(|| format!("cannot resolve {host}:{port}"))?;
            found.min().with_context(|| format!("{host} has no address"))?
        }
    };
    Ok(format!("{}://{address}", mirror.scheme()))
}

/// The zone of a node; empty if it has published none.
pub(super) fn zone(mirror: &Url, objects: &MirrorObjects) -> String {
    service(mirror).and_then(|name| objects.zones.get(name)).cloned().unwrap_or_default()
}

/// The name of the Service in a URL, if its host is one.
fn service(mirror: &Url) -> Option<&str> {
    mirror.host_str()?.strip_suffix(".svc")?.split('.').next()
}

/// The certificate authority in PEM format. The file is only read if the API server has not answered, because the kubelet
/// needs up to a minute to update a volume.
pub(super) fn authority(file: &Path, objects: &MirrorObjects) -> anyhow::Result<String> {
    let certificates = match &objects.authority {
        Seen::Present(text) => Pem::parse(text.as_bytes())
            .and_then(|found| found.certificates())
            .context("cannot read the certificate authority in the ConfigMap of the nodes")?,
        Seen::Absent => bail!("waiting for the nodes to form their cluster and publish its certificate authority"),
        Seen::Pending | Seen::Unknown(_) => pem::certificates(file)?,
    };
    Ok(pem::write(&certificates))
}
