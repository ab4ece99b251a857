//! Fills a registry like that of a company.

use anyhow::Result;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::json;

use super::accounts::{AccountKind, CompanyUsers};
use super::charts;
use super::releases::{BuildInput, FINDINGS, PipelineKeys};
use crate::client::{Client, Method, Way};
use crate::cluster::Cluster;
use crate::fixture::{SOON, add};
use crate::image::{Image, random_bytes};
use crate::reports::{Subject, scan};
use crate::wait::with_retries;

/// As in `company.yaml`.
pub(super) const TEAMS: [&str; 6] = ["payments", "shop", "platform", "data-science", "mobile", "identity"];

/// The access document of the team `payments`. It ends with its rules.
pub(super) const PAYMENTS_RULES: &str = include_str!("payments.yaml");

/// Each team has each of these services in each of the [`PARTS`], which makes 300 repositories.
const SERVICES: [&str; 10] =
    ["accounts", "billing", "events", "exports", "gateway", "ledger", "mailer", "reports", "scheduler", "webhooks"];
const PARTS: [&str; 5] = ["-api", "-worker", "-migrations", "/admin-console", "/load-tests"];

pub(super) const LONG_NAME: &str =
    "payments/regulatory-reporting/european-union/strong-customer-authentication-exemption-threshold-calculator";
pub(super) const LONG_TAG: &str = "2026.12.17-feature-PAY-4812-recalculate-thresholds-after-currency-conversion.7";
const LONG_DESCRIPTION: &str = "Calculates for each acquirer and each currency up to which amount a payment is exempt from \
    strong customer authentication, and reports the fraud rates behind that to the national authorities every quarter";

const AT_ONCE: usize = 16;

/// A repository with three versions, each for two platforms.
struct MainService {
    repository: &'static str,
    description: &'static str,
    /// The command that created its own layer.
    step: &'static str,
    layer_kib: usize,
}

const MAIN_SERVICES: [MainService; 5] = [
    MainService { repository: "shop/frontend", description: "The web shop", step: "COPY dist /srv", layer_kib: 900 },
    MainService {
        repository: "shop/cart",
        description: "Keeps the shopping carts",
        step: "RUN cargo build --release",
        layer_kib: 2_300,
    },
    MainService {
        repository: "shop/checkout",
        description: "Turns carts into orders",
        step: "RUN npm ci --omit=dev",
        layer_kib: 3_100,
    },
    MainService {
        repository: "payments/api",
        description: "Takes payments",
        step: "RUN go build -o /api ./cmd/api",
        layer_kib: 4_200,
    },
    MainService {
        repository: "platform/ingress",
        description: "Routes requests to the services",
        step: "RUN apk add --no-cache haproxy",
        layer_kib: 1_800,
    },
];

/// Creates accounts, documents and images. `partner` is another registry, without logins, to cache and to follow.
pub(super) async fn fill(cluster: &Cluster, partner: &Cluster) -> Result<CompanyUsers> {
    let users = CompanyUsers::add(cluster).await?;
    let administrator = users.client(AccountKind::Administrator);
    let keys = PipelineKeys::new()?;
    administrator.apply(include_str!("company.yaml")).await?;
    administrator.apply(PAYMENTS_RULES).await?;
    administrator.apply(&keys.documents()).await?;
    add(cluster, &["robot", "add", "payments.ci", "--team", "payments"]).await?;
    add(cluster, &["robot", "add", "payments.deploy", "--team", "payments", "--expires", "90d"]).await?;
    let ci = cluster.client().logged_in("ci", &add(cluster, &["robot", "add", "ci"]).await?);

    connect(&administrator, partner).await?;
    let pushes = stream::iter(small_services().into_iter().enumerate())
        .map(async |(number, repository)| push_small_service(&ci, &keys, &repository, number).await);
    pushes.buffer_unordered(AT_ONCE).try_collect::<()>().await?;
    push_long_names(&ci, &keys).await?;
    for (team, name) in [("shop", "storefront"), ("payments", "payments"), ("platform", "monitoring")] {
        charts::push(&ci, team, name, "1.9.0").await?;
        charts::push(&ci, team, name, "2.0.1").await?;
    }
    for service in &MAIN_SERVICES {
        push_main_service(&ci, &keys, service).await?;
    }
    delete_and_block(&users).await?;
    report_and_pull(&administrator).await?;
    Ok(users)
}

/// Caches an image of the partner, and follows one of its repositories.
async fn connect(administrator: &Client, partner: &Cluster) -> Result<()> {
    for repository in ["library/alpine", "partner/tax-rates"] {
        let image = Image::random(&mut rand::rng(), &[300_000]);
        partner.client().push(repository, "3.23", &image, Way::Put).await?;
    }
    let url = &partner.node(0).url;
    let settings = json!({
        "kind": "settings",
        "registry_names": ["registry.example.com"],
        "immutable_tags": [{"name": "releases", "repositories": "platform/ingress", "tags": "1.*"}],
        "upstreams": [{"images": "hub.example/**", "repositories": "hub/**", "url": url}],
    });
    administrator.apply(&settings.to_string()).await?;
    let follow = json!({"kind": "follow", "name": "partner", "urls": [url], "repositories": ["partner/**"]});
    administrator.apply(&follow.to_string()).await?;
    for repository in ["hub/library/alpine", "partner/tax-rates"] {
        let arrived = async || Ok(administrator.manifest(repository, "3.23").await?.expect(&[200])?);
        with_retries(SOON, &format!("{repository} arrives"), arrived).await?;
    }
    Ok(())
}

fn small_services() -> Vec<String> {
    let mut repositories = Vec::new();
    for service in SERVICES {
        for part in PARTS {
            repositories.extend(TEAMS.map(|team| format!("{team}/{service}{part}")));
        }
    }
    repositories
}

/// Its number decides on its version and its size, and whether it is described, signed and scanned.
async fn push_small_service(client: &Client, keys: &PipelineKeys, repository: &str, number: usize) -> Result<()> {
    let (team, service) = repository.split_once('/').unwrap_or_default();
    let description = if number % 7 == 3 { String::new() } else { format!("The {service} of the {team} team") };
    let version = format!("{}.{}.{}", number % 4, number % 23, number % 5);
    let layers = vec![("COPY . /app", random_bytes(&mut rand::rng(), 4_000 + number % 37 * 3_000))];
    let digest = BuildInput { repository, description: &description, version: &version, layers }.push(client).await?;
    let subject = Subject { client, repository, digest: &digest };
    if number % 5 < 3 {
        keys.sign(subject).await?;
    }
    if let Some(findings) = FINDINGS.get(number % 11..) {
        keys.scan(subject, findings, "amd64").await?;
    }
    Ok(())
}

async fn push_long_names(client: &Client, keys: &PipelineKeys) -> Result<()> {
    let step = "RUN --mount=type=cache,target=/root/.m2 ./mvnw --batch-mode --no-transfer-progress \
        -Dmaven.repo.local=/root/.m2/repository/of/the/regulatory/reporting/department -DskipTests package";
    let layers = vec![(step, random_bytes(&mut rand::rng(), 700_000))];
    let build = BuildInput { repository: LONG_NAME, description: LONG_DESCRIPTION, version: LONG_TAG, layers };
    let digest = build.push(client).await?;
    let subject = Subject { client, repository: LONG_NAME, digest: &digest };
    keys.sign(subject).await?;
    keys.describe(subject).await?;
    keys.scan(subject, &FINDINGS, "amd64").await
}

/// The newer a version is, the more is attached to it.
async fn push_main_service(client: &Client, keys: &PipelineKeys, service: &MainService) -> Result<()> {
    let &MainService { repository, description, step, layer_kib } = service;
    let base = random_bytes(&mut rand::rng(), 3_400 << 10);
    for version in ["1.4.0", "1.4.1", "1.5.0"] {
        let own = random_bytes(&mut rand::rng(), layer_kib << 10);
        let layers = vec![("ADD alpine-minirootfs-3.23.2.tar.gz /", base.clone()), (step, own)];
        let digest = BuildInput { repository, description, version, layers }.push_index(client).await?;
        let subject = Subject { client, repository, digest: &digest };
        if version == "1.4.1" {
            subject.attach("application/json", scan(&FINDINGS, "", 30).to_string(), json!({})).await?;
        } else if version == "1.5.0" {
            keys.sign(subject).await?;
            keys.describe(subject).await?;
            keys.scan(subject, &FINDINGS[2..5], "amd64").await?;
            keys.scan(subject, &FINDINGS[2..5], "arm64").await?;
        }
    }
    Ok(())
}

async fn delete_and_block(users: &CompanyUsers) -> Result<()> {
    let owner = users.client(AccountKind::Owner);
    owner.delete("/v2/payments/api/manifests/1.4.0").await?.expect(&[202])?;
    owner.delete("/api/v1/repositories/payments/mailer/load-tests").await?.expect(&[200])?;
    // A refusal for the audit log.
    users.client(AccountKind::Puller).delete("/v2/payments/api/manifests/1.5.0").await?.expect(&[403])?;

    let administrator = users.client(AccountKind::Administrator);
    let blocked = administrator.manifest("shop/checkout", "1.4.1").await?.expect(&[200])?;
    let block = json!({
        "kind": "block", "name": "checkout-1-4-1", "image": "shop/checkout:1.4.1", "reason": "contains a leaked key",
        "digests": [blocked.header("docker-content-digest")],
    });
    administrator.apply(&block.to_string()).await.map(drop)
}

/// Lets a Kubernetes cluster report that it runs the main services, and pulls them.
async fn report_and_pull(administrator: &Client) -> Result<()> {
    let mut images = vec![json!({"image": "docker.io/library/redis:8", "namespace": "shop"})];
    for (number, MainService { repository, .. }) in MAIN_SERVICES.iter().enumerate() {
        let manifest = administrator.manifest(repository, "1.5.0").await?.expect(&[200])?;
        let image = format!("registry.example.com/{repository}:1.5.0");
        images
            .push(json!({"image": image, "namespace": "default", "digest": manifest.header("docker-content-digest")}));
        for _ in 0..number * 9 {
            administrator.manifest(repository, "1.5.0").await?.expect(&[200])?;
        }
    }
    let path = "/api/v1/clusters/production-eu/report";
    let asked = administrator.get(path).await?.expect(&[200])?.json();
    let report = json!({
        "revision": asked["revision"], "time_ms": asked["time_ms"], "identity": "uid-1",
        "platforms": ["linux/amd64"], "unchecked_namespaces": [], "images": images,
    });
    let headers = [("content-type", "application/json")];
    administrator.send(Method::PUT, path, &headers, report.to_string().into()).await?.expect(&[200])?;
    Ok(())
}
