//! The chart's Ingress behind Traefik, which runs beside the control plane.

use std::process::Command;
use std::time::Duration;

use anyhow::ensure;
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use serde_json::json;

use super::SOON;
use super::installation::{CHART, Installation};
use crate::client::{Client, Way, http};
use crate::image::{Image, sha256};
use crate::scenarios::say;
use crate::tools;
use crate::wait::with_retries;

const HOST: &str = "registry.example.com";

/// Traefik reads none of its objects unless it can list all these kinds.
const KINDS: [&str; 10] = [
    "IngressRoute",
    "IngressRouteTCP",
    "IngressRouteUDP",
    "Middleware",
    "MiddlewareTCP",
    "ServersTransport",
    "ServersTransportTCP",
    "TLSOption",
    "TLSStore",
    "TraefikService",
];

/// Longer than Traefik allows by default.
const SLOW_UPLOAD_SECONDS: usize = 65;

pub(super) async fn traefik(on: &mut Installation) -> anyhow::Result<()> {
    start(on).await?;
    let values = json!({"hosts": [HOST], "ingress": {"enabled": true}, "trustedProxies": [on.cluster.address]});
    on.release("flotilla", &values, &[&format!("--values={}/platforms/k3s.yaml", *CHART)]).await?;
    on.rolled_out().await?;
    let login = on.first_administrator().await?;

    // Traefik shows its own default certificate.
    let http = http().tls_danger_accept_invalid_certs(true).resolve(HOST, ([127, 0, 0, 1], 443).into()).build()?;
    let client = Client::over(http.clone(), vec![format!("https://{HOST}")]);
    let client = client.with_timeout(SOON).logged_in("alice", &login.password);
    with_retries(SOON, "Traefik reaches the nodes", async || Ok(client.get("/v2/").await?.expect(&[200])?)).await?;

    let large = async {
        let pushed = client.push("large", "v1", &Image::random(&mut rand::rng(), &[256 << 20]), Way::Put).await?;
        Ok(client.verify(&pushed).await?)
    };
    let slow = upload_slowly(&http, &login.password);
    tokio::try_join!(say("push and pull 256 MiB", large), say("upload for over a minute", slow)).map(drop)
}

async fn upload_slowly(http: &reqwest::Client, password: &str) -> anyhow::Result<()> {
    let piece = Bytes::from(vec![7; 64 << 10]);
    let url = format!("https://{HOST}/v2/slow/blobs/uploads/?digest={}", sha256(&piece.repeat(SLOW_UPLOAD_SECONDS)));
    let pieces = stream::repeat(piece).take(SLOW_UPLOAD_SECONDS).then(async |piece| {
        tokio::time::sleep(Duration::from_secs(1)).await;
        Ok::<_, std::io::Error>(piece)
    });
    let request = http.post(url).basic_auth("alice", Some(password)).timeout(SOON);
    let response = request.body(reqwest::Body::wrap_stream(pieces)).send().await?;
    ensure!(response.status() == 201, "{response:?}");
    Ok(())
}

async fn start(on: &mut Installation) -> anyhow::Result<()> {
    let mut items = vec![json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "IngressClass", "metadata": {"name": "traefik"},
        "spec": {"controller": "traefik.io/ingress-controller"},
    })];
    for kind in KINDS {
        let plural = format!("{}s", kind.to_lowercase());
        let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
        items.push(json!({
            "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
            "metadata": {"name": format!("{plural}.traefik.io")},
            "spec": {
                "group": "traefik.io", "scope": "Namespaced", "names": {"kind": kind, "plural": plural},
                "versions": [{"name": "v1alpha1", "served": true, "storage": true, "schema": schema}],
            },
        }));
    }
    on.create(&json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string()).await?;
    on.kubectl(&["wait", "--for=condition=Established", "crd", "--all"]).await?;

    let [traefik] = tools::find(["traefik"])?;
    let mut command = Command::new(traefik);
    command.env_clear().env("KUBECONFIG", on.cluster.kubernetes.kubeconfig());
    command.args(["--providers.kubernetesingress", "--providers.kubernetescrd", "--global.checknewversion=false"]);
    for setting in ["address=127.0.0.1:443", "http.tls=true", "transport.respondingTimeouts.readTimeout=0"] {
        command.arg(format!("--entryPoints.websecure.{setting}"));
    }
    on.cluster.kubernetes.spawn("traefik", command)
}
