//! The web pages in a real browser: a user finds an image, compares two tags, and sees a push on another node.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use serde_json::{Value, json};
use thirtyfour::prelude::ElementQueryable as _;
use thirtyfour::{By, WebDriver};

use crate::browser::Driver;
use crate::client::{Client, Way};
use crate::cluster::{Cluster, Node, Options};
use crate::fixture::{SOON, add};
use crate::image::{Image, OCI_INDEX, OCI_MANIFEST, random_bytes, sha256};
use crate::reports::{SBOM, SCAN, Subject, sbom, scan};
use crate::signing::Key;

/// The command that created each layer, and its size in KiB.
type Layers = &'static [(&'static str, usize)];

/// Who pushes to which repository.
const IMAGES: [(&str, &str, Layers); 7] = [
    ("alice", "shop/frontend", &[("COPY dist /usr/share/nginx/html", 900), ("RUN nginx -t", 4)]),
    ("alice", "shop/cart", &[("RUN cargo build --release", 2_300), ("COPY cart.toml /etc/", 1)]),
    ("ci", "shop/checkout", &[("RUN cargo build --release", 3_100)]),
    ("ci", "payments/api", &[("RUN go build -o /api ./cmd/api", 4_200), ("COPY certs /etc/ssl", 180)]),
    ("ci", "payments/worker", &[("RUN go build -o /worker ./cmd/worker", 3_700)]),
    ("bob", "platform/ingress", &[("RUN apk add --no-cache haproxy", 5_800), ("COPY haproxy.cfg /etc/", 3)]),
    ("bob", "platform/postgres", &[("RUN apk add --no-cache postgresql17", 7_400)]),
];

const RULES: &str = "\
kind: access
rules:
- who: [anonymous]
  may: pull
  repositories: ['**']
- who: [user:alice, robot:ci]
  may: manage
  repositories: ['shop/**', 'payments/**']
---
kind: retention
rules:
- repositories: 'shop/**'
  keep_newest: 20
  keep_for: 30d
---
kind: policy
name: production
mode: enforce
namespaces: [default]
default: deny
rules:
- name: ready-for-production
  images: ['*/shop/**', '*/platform/**']
  verb: approve
";

/// Tries the pages, and saves screenshots in a directory.
pub async fn pages(screenshots: Option<&Path>) -> anyhow::Result<()> {
    let driver = Driver::start()?;
    let cluster = Cluster::start(Options { auth: true, ..Options::default() }).await?;
    let result = run(&cluster, &driver, screenshots).await;
    cluster.judged(result)
}

async fn run(cluster: &Cluster, driver: &Driver, screenshots: Option<&Path>) -> anyhow::Result<()> {
    let password = fill(cluster).await?;
    let browser = Browser { password };
    let window = driver.open(1440, false).await?;
    let result = click_through(cluster, &browser, &window).await;
    window.quit().await?;
    result?;
    if let Some(folder) = screenshots {
        fs::create_dir_all(folder)?;
        for (width, is_dark) in [(1440, false), (1440, true), (390, false), (390, true)] {
            let window = driver.open(width, is_dark).await?;
            let result = photograph(cluster.node(0), &browser, &window, folder, width, is_dark).await;
            window.quit().await?;
            result?;
        }
    }
    Ok(())
}

/// Pushes images as several users. Returns the password of the administrator.
async fn fill(cluster: &Cluster) -> anyhow::Result<String> {
    let password = add(cluster, &["user", "add", "alice", "--admin"]).await?;
    let alice = cluster.client().logged_in("alice", &password);
    alice.apply(RULES).await?;
    let bob = cluster.client().logged_in("bob", &add(cluster, &["user", "add", "bob", "--admin"]).await?);
    let ci = cluster.client().logged_in("ci", &add(cluster, &["robot", "add", "ci"]).await?);
    let keys = [Key::new()?, Key::new()?];
    alice.apply(&format!("{}---\n{}", keys[0].signer("release"), keys[1].signer("scanner"))).await?;
    let mut random = rand::rng();
    let base = random_bytes(&mut random, 3_400 << 10);
    for (who, repository, layers) in IMAGES {
        let client = [("alice", &alice), ("bob", &bob), ("ci", &ci)].into_iter().find(|(name, _)| *name == who);
        let (_, client) = client.context("a known user")?;
        for version in ["1.4.0", "1.4.1", "1.5.0"] {
            let mut content = vec![("ADD alpine-minirootfs-3.23.2-x86_64.tar.gz /", base.clone())];
            content.extend(layers.iter().map(|(step, kib)| (*step, random_bytes(&mut random, kib << 10))));
            let digest = push(client, repository, version, content).await?;
            vouch(Subject { client, repository, digest: &digest }, version, &keys).await?;
        }
    }
    Ok(password)
}

/// Signs an image and attaches reports, the more the newer it is.
async fn vouch(subject: Subject<'_>, version: &str, [release, scanner]: &[Key; 2]) -> anyhow::Result<()> {
    let findings = [
        ["CVE-2026-1234", "CRITICAL", "libssl3", "3.5.1-r0", "3.5.2-r0"],
        ["CVE-2026-4410", "MEDIUM", "busybox", "1.37.0-r1", ""],
        ["CVE-2026-0872", "LOW", "zlib", "1.3.1-r2", "1.3.2-r0"],
    ];
    if version == "1.4.1" {
        subject.attach("application/json", scan(&findings, "", 30).to_string(), json!({})).await?;
    } else if version == "1.5.0" {
        let workflow = json!({"repository": "https://git.example.com/shop", "path": ".github/workflows/release.yml"});
        let source = json!({"digest": {"gitCommit": "4f2a9c1e07b3d58a6c90f1e2d3b4a5c6d7e8f901"}});
        let build = json!({"externalParameters": {"workflow": workflow}, "resolvedDependencies": [source]});
        release.sign(subject.client, subject.repository, subject.digest).await?;
        subject.attest(release, "https://slsa.dev/provenance/v1", &json!({"buildDefinition": build})).await?;
        subject.attest(release, SBOM, &sbom(findings.map(|[_, _, name, it, _]| (name.into(), it.into())))).await?;
        subject.attest(scanner, SCAN, &scan(&findings[1..], "amd64", 4)).await?;
    }
    Ok(())
}

/// Pushes an image as docker does: as an index with one platform and an attestation. Returns its digest.
async fn push(client: &Client, repository: &str, version: &str, content: Vec<(&str, Bytes)>) -> anyhow::Result<String> {
    let history: Vec<Value> = content.iter().map(|(step, _)| json!({"created_by": step})).collect();
    let description = format!("The {} service", repository.rsplit('/').next().unwrap_or_default());
    let labels = json!({"org.opencontainers.image.description": description});
    let config = json!({
        "os": "linux", "architecture": "amd64", "created": "2026-12-17T09:12:44Z", "history": history,
        "config": {"Env": [format!("VERSION={version}")], "Entrypoint": ["/start"], "User": "65532", "Labels": labels},
    });
    let image = Image::of(config.to_string().into(), content.into_iter().map(|(_, layer)| layer).collect());
    client.push(repository, &format!("{version}-amd64"), &image, Way::Put).await?;
    let statement = Image::of(json!({"os": "unknown"}).to_string().into(), vec![Bytes::from(version.to_owned())]);
    client.push(repository, &format!("{version}-attestation"), &statement, Way::Put).await?;
    let child = |image: &Image, os: &str, architecture: &str| {
        json!({
            "mediaType": OCI_MANIFEST, "digest": image.digest, "size": image.manifest.len(),
            "platform": {"os": os, "architecture": architecture},
        })
    };
    let mut attestation = child(&statement, "unknown", "unknown");
    attestation["annotations"] = json!({"vnd.docker.reference.type": "attestation-manifest"});
    let index = json!({
        "schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": [child(&image, "linux", "amd64"), attestation],
    });
    client.put_manifest(repository, version, OCI_INDEX, index.to_string().into()).await?.expect(&[201])?;
    for suffix in ["amd64", "attestation"] {
        client.delete(&format!("/v2/{repository}/manifests/{version}-{suffix}")).await?.expect(&[202])?;
    }
    Ok(sha256(index.to_string().as_bytes()))
}

struct Browser {
    password: String,
}

impl Browser {
    /// Logs in to a node.
    async fn log_in(&self, window: &WebDriver, node: &Node) -> anyhow::Result<()> {
        window.goto(format!("{}/login", node.url)).await?;
        // Browsers send a cookie to all ports of a host, so the session of another node counts here.
        if let Some(name) = window.find_all(By::Name("name")).await?.first() {
            name.send_keys("alice").await?;
            window.find(By::Name("password")).await?.send_keys(format!("{}\n", self.password)).await?;
        }
        window.query(By::LinkText("user:alice")).first().await?;
        Ok(())
    }
}

async fn click_through(cluster: &Cluster, browser: &Browser, window: &WebDriver) -> anyhow::Result<()> {
    browser.log_in(window, cluster.node(0)).await?;
    let find = async |by: By| window.query(by).first().await;
    find(By::Name("search")).await?.send_keys("cart\n").await?;
    // The page before has this link, too.
    find(By::XPath("//p[@class='count'][contains(., '1 repository')]")).await?;
    find(By::LinkText("shop/cart")).await?.click().await?;
    find(By::LinkText("1.5.0")).await?.click().await?;
    let text = async || anyhow::Ok(find(By::Tag("main")).await?.text().await?);
    let shown = text().await?;
    ensure!(shown.contains("RUN cargo build --release") && shown.contains("Attestation"), "{shown}");
    ensure!(shown.contains("May run in the namespace default"), "{shown}");
    ensure!(
        ["By release", "From commit 4f2a9c1", "1 medium, 1 low"].iter().all(|fact| shown.contains(fact)),
        "{shown}"
    );
    find(By::Css("button.copy")).await?.click().await?;
    find(By::XPath("//button[.='Copied']")).await?;
    find(By::Name("with")).await?.send_keys("1.4.0\n").await?;
    find(By::XPath("//h1[contains(., '1.5.0 and 1.4.0')]")).await?;
    let shown = text().await?;
    ensure!(shown.contains("1 layer in common") && shown.contains("VERSION=1.4.0"), "{shown}");
    println!("found an image and compared two tags");

    let node = cluster.node(1);
    let other = cluster.client_of(cluster.node(2));
    browser.log_in(window, node).await?;
    window.goto(format!("{}/ui/repositories/shop/cart", node.url)).await?;
    window.execute("window.isSamePage = true", Vec::new()).await?;
    let image = Image::random(&mut rand::rng(), &[2_000]);
    other.logged_in("alice", &browser.password).push("shop/cart", "2.0.0-rc1", &image, Way::Put).await?;
    let shown = window.query(By::LinkText("2.0.0-rc1")).wait(SOON, Duration::from_millis(100)).first().await;
    shown.context("the page does not show a push to another node")?;
    let is_same = window.execute("return window.isSamePage === true", Vec::new()).await?;
    ensure!(is_same.json().as_bool() == Some(true), "the page was loaded again");
    println!("saw a push to another node");
    Ok(())
}

async fn photograph(
    node: &Node,
    browser: &Browser,
    window: &WebDriver,
    folder: &Path,
    width: u32,
    is_dark: bool,
) -> anyhow::Result<()> {
    browser.log_in(window, node).await?;
    let scheme = if is_dark { "dark" } else { "light" };
    for (name, path) in [
        ("images", "/"),
        ("repository", "/ui/repositories/shop/cart"),
        ("image", "/ui/repositories/shop/cart?image=1.5.0"),
        ("packages", "/ui/repositories/shop/cart?image=1.5.0&packages="),
        ("comparison", "/ui/repositories/shop/cart?image=1.5.0&with=1.4.0"),
        ("deleted", "/ui/repositories/shop/cart?deleted"),
        ("cluster", "/ui/cluster"),
        ("rules", "/ui/rules?image=registry.example.com/payments/api:1.5.0&namespace=default"),
        ("document", "/ui/rules?document=access/default"),
        ("audit", "/ui/audit?action=write"),
        ("missing", "/ui/repositories/shop/none"),
    ] {
        window.goto(format!("{}{path}", node.url)).await?;
        let picture = window.screenshot_as_png().await?;
        fs::write(folder.join(format!("{name}-{width}-{scheme}.png")), picture)?;
    }
    Ok(())
}
