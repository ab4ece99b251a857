//! What the real Trivy makes of each kind of image. Run these tests to check a new version of Trivy.

use std::fs;
use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::process::Command;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use chaos_tests::client::{Client, Way};
use chaos_tests::cluster::Cluster;
use chaos_tests::image::{Image, OCI_INDEX, OCI_MANIFEST, descriptor, sha256};
use chaos_tests::scanner::database::{self, Database};
use chaos_tests::scanner::{OPENSSL, Scanner, alpine, layer_of};
use chaos_tests::tools;
use chaos_tests::wait::until_ok;
use chaos_tests::webhooks::{Hook, pod};
use flate2::write::GzEncoder;
use serde_json::{Value, json};

use super::{APP, admits, denies, except, on_policy, push, scans_of};
use crate::fixture::{SOON, command, succeeds};
use crate::problems::Views;
use crate::reporters;

const CVE: &str = OPENSSL[0];
const UNKNOWN: &str = "[unknown-distribution]";
const ENDED: &str = "[end-of-life]";
const CLEAN: &str = "";

type Files = Vec<(&'static str, String)>;

/// The id and the version in `os-release`, and the bucket. Where Trivy allows it, the release is made up, so that it never ends.
const FAMILIES: [(&str, &str, &str); 19] = [
    ("alpine", "3.99.1", "alpine 3.99"),
    ("wolfi", "20990101", "wolfi"),
    ("chainguard", "20990101", "chainguard"),
    ("minimos", "20990101", "minimos"),
    ("debian", "99.1", "debian 99"),
    ("ubuntu", "98.04", "ubuntu 98.04"),
    ("echo", "1", "echo"),
    ("almalinux", "99.1", "alma 99"),
    ("amzn", "2023.6.20250101 (Amazon Linux)", "amazon linux 2023"),
    ("azurelinux", "9.0.20990101", "Azure Linux 9.0"),
    ("mariner", "9.0.20990101", "CBL-Mariner 9.0"),
    ("ol", "99.1", "Oracle Linux 99"),
    ("opensuse-leap", "99.1", "openSUSE Leap 99.1"),
    ("opensuse-tumbleweed", "20990101", "openSUSE Tumbleweed"),
    ("photon", "9.0", "Photon OS 9.0"),
    ("rhel", "9.5", "Red Hat"),
    ("rocky", "99.1", "rocky 99"),
    ("sle-micro", "9.1", "SUSE Linux Enterprise Micro 9.1"),
    ("sles", "99.6", "SUSE Linux Enterprise 99.6"),
];

/// Further buckets, each with the id of its family.
const BUCKETS: [(&str, &str); 8] = [
    ("alpine", "alpine 3.12"),
    ("alpine", "alpine edge"),
    ("debian", "debian 10"),
    ("ubuntu", "ubuntu 18.04"),
    ("ubuntu", "ubuntu 24.04"),
    ("amzn", "amazon linux 1"),
    ("sles", "SUSE Linux Enterprise 99"),
    ("bottlerocket", "bottlerocket"),
];

fn uses_apk(id: &str) -> bool {
    ["alpine", "wolfi", "chainguard", "minimos"].contains(&id)
}

/// Version 1 of `openssl` and of the library `left-pad` is vulnerable everywhere.
fn database() -> Database {
    let mut database = Database::default();
    database.put(&["vulnerability"], CVE, json!({"Severity": "CRITICAL"}));
    for (id, bucket) in FAMILIES.map(|(id, _, bucket)| (id, bucket)).into_iter().chain(BUCKETS) {
        let advisory = match id {
            "rhel" => json!({"Entries": [{"FixedVersion": "0:2.0-1", "Affected": [1], "Cves": [{"Severity": 4}]}]}),
            _ => json!({"FixedVersion": if uses_apk(id) { "2.0-r0" } else { "2.0-1" }}),
        };
        database.put(&[bucket, "openssl"], CVE, advisory);
    }
    for repository in ["rhel-7-server-rpms", "rhel-9-for-x86_64-baseos-rpms"] {
        database.put(&["Red Hat CPE", "repository"], repository, json!([1]));
    }
    let advisory = json!({"VulnerableVersions": ["<2.0.0"], "PatchedVersions": ["2.0.0"]});
    database.put(&["npm::test", "left-pad"], CVE, advisory.clone());
    database.put(&["maven::test", "org.example:log"], CVE, advisory);
    database
}

/// A distribution with this major version of `openssl`.
fn system(id: &str, release: &str, major: u8) -> Files {
    let name = match id {
        "debian" => ("etc/debian_version", release.to_owned()),
        "ubuntu" => ("etc/lsb-release", format!("DISTRIB_ID=Ubuntu\nDISTRIB_RELEASE={release}\n")),
        "amzn" => ("etc/system-release", format!("Amazon Linux release {release}\n")),
        _ => ("etc/os-release", format!("ID={id}\nVERSION_ID={release}\n")),
    };
    let packages = match id {
        _ if uses_apk(id) => ("lib/apk/db/installed", format!("P:openssl\nV:{major}.0-r0\nA:x86_64\no:openssl\n\n")),
        "debian" | "ubuntu" | "echo" => {
            ("var/lib/dpkg/status", format!("Package: openssl\nStatus: install ok installed\nVersion: {major}.0-1\n\n"))
        }
        _ => (
            "var/lib/rpmmanifest/container-manifest-2",
            format!("openssl\t{major}.0-1\t0\t0\tvendor\t(none)\t1\tx86_64\t0\topenssl-{major}.0-1.src.rpm\n"),
        ),
    };
    vec![name, packages]
}

fn library(major: u8) -> (&'static str, String) {
    (
        "app/node_modules/left-pad/package.json",
        json!({"name": "left-pad", "version": format!("{major}.0.0")}).to_string(),
    )
}

fn with(mut files: Files, more: (&'static str, String)) -> Files {
    files.push(more);
    files
}

/// An image whose configuration states the ids of `stated`.
fn assembled(os: &str, layers: &[&Bytes], stated: &[&Bytes]) -> Image {
    let ids = Vec::from_iter(stated.iter().map(|layer| sha256(layer)));
    let config = json!({"architecture": "amd64", "os": os, "rootfs": {"type": "layers", "diff_ids": ids}});
    Image::of(config.to_string().into(), layers.iter().copied().cloned().collect())
}

fn gzip(layer: &[u8], level: u32) -> Result<Bytes> {
    let mut encoder = GzEncoder::new(Vec::new(), flate2::Compression::new(level));
    encoder.write_all(layer)?;
    Ok(encoder.finish()?.into())
}

/// A layer with a JAR file of `org.example:log`, as a ZIP archive with one uncompressed entry.
fn jar(major: u8) -> Result<Bytes> {
    let name = "META-INF/maven/org.example/log/pom.properties";
    let content = format!("groupId=org.example\nartifactId=log\nversion={major}.0.0\n");
    let mut checksum = flate2::Crc::new();
    checksum.update(content.as_bytes());
    let sizes =
        [checksum.sum(), content.len() as u32, content.len() as u32, name.len() as u32].map(u32::to_le_bytes).concat();
    let local = [b"PK\x03\x04".as_slice(), &[0; 10], &sizes, name.as_bytes(), content.as_bytes()].concat();
    let central = [b"PK\x01\x02".as_slice(), &[0; 12], &sizes, &[0; 14], name.as_bytes()].concat();
    let places = [central.len() as u32, local.len() as u32].map(u32::to_le_bytes).concat();
    let end = [b"PK\x05\x06\0\0\0\0\x01\0\x01\0".as_slice(), &places, &[0; 2]].concat();
    layer_of(&[("app/log.jar", [local, central, end].concat())])
}

/// Whether the Trivy of the tests has at least this minor version.
fn has_trivy(minor: u32) -> Result<bool> {
    let [trivy] = tools::find(["trivy"])?;
    let version = String::from_utf8(Command::new(trivy).arg("--version").output()?.stdout)?;
    // The build of conda-forge calls itself `dev`.
    Ok(version.split('.').nth(1).and_then(|number| number.parse().ok()).is_some_and(|own: u32| own >= minor))
}

/// Images with one layer, each with the words of its denial.
fn simple_images() -> Result<Vec<(String, Files, &'static str)>> {
    let mut rows = Vec::new();
    for (id, release, _) in FAMILIES {
        rows.push((format!("{id}-vulnerable"), system(id, release, 1), CVE));
        rows.push((format!("{id}-clean"), system(id, release, 2), CLEAN));
    }
    let repository = |release| ("etc/apk/repositories", format!("https://mirror.example/alpine/{release}/main\n"));
    let status = json!({"services": [{"name": "esm-infra", "status": "enabled"}]});
    let extended = ("var/lib/ubuntu-advantage/status.json", status.to_string());
    let conda =
        ("opt/conda/envs/base/conda-meta/zlib-1.0-0.json", json!({"name": "zlib", "version": "1.0"}).to_string());
    let [bottlerocket, fixed_bottlerocket] = if has_trivy(72)? { [CVE, CLEAN] } else { [UNKNOWN; 2] };
    let others = [
        ("bottlerocket-vulnerable", system("bottlerocket", "1.99.0", 1), bottlerocket),
        ("bottlerocket-clean", system("bottlerocket", "1.99.0", 2), fixed_bottlerocket),
        ("centos-vulnerable", system("centos", "7", 1), CVE),
        ("centos-clean", system("centos", "7", 2), ENDED),
        ("old-alpine", system("alpine", "3.12.12", 2), ENDED),
        ("old-debian", system("debian", "10.13", 2), ENDED),
        ("ubi-10", system("rhel", "10.0", 1), UNKNOWN),
        ("ubi-10-with-library", with(system("rhel", "10.0", 2), library(1)), CVE),
        ("new-service-pack", system("sles", "99.7", 1), UNKNOWN),
        ("new-amazon", system("amzn", "2099.1.1 (Amazon Linux)", 2), UNKNOWN),
        ("debian-testing", system("debian", "forky/sid", 1), UNKNOWN),
        ("fedora", system("fedora", "42", 1), UNKNOWN),
        ("coreos", system("coreos", "42", 1), UNKNOWN),
        ("edge-vulnerable", with(system("alpine", "3.100.0_alpha1", 1), repository("edge")), CVE),
        ("edge-clean", with(system("alpine", "3.100.0_alpha1", 2), repository("edge")), CLEAN),
        ("newer-repository", with(system("alpine", "3.99.1", 1), repository("v3.100")), UNKNOWN),
        ("extended-ubuntu", with(system("ubuntu", "18.04", 1), extended.clone()), UNKNOWN),
        ("early-extended-ubuntu", with(system("ubuntu", "24.04", 1), extended), CVE),
        ("no-list", system("debian", "99.1", 1)[..1].to_vec(), "[no-packages]"),
        ("library-vulnerable", vec![library(1)], CVE),
        ("library-clean", vec![library(2)], CLEAN),
        ("arch", vec![("etc/os-release", "ID=arch\n".to_owned()), library(2)], UNKNOWN),
        ("conda", vec![conda], "[no-packages]"),
    ];
    rows.extend(others.map(|(name, files, words)| (name.to_owned(), files, words)));
    Ok(rows)
}

fn table() -> Result<Vec<(String, Image, &'static str)>> {
    let mut rows = Vec::new();
    for (name, files, words) in simple_images()? {
        let layer = layer_of(&files)?;
        rows.push((name, assembled("linux", &[&gzip(&layer, 1)?], &[&layer]), words));
    }
    let [vulnerable, clean] = [1, 2].map(|major| layer_of(&system("alpine", "3.99.1", major)));
    let (vulnerable, clean) = (vulnerable?, clean?);
    let program = layer_of(&[library(2)])?;
    let arch = layer_of(&[("etc/os-release", "ID=arch\n")])?;
    let zstd = |layer: &Bytes| zstd::encode_all(&layer[..], 1).map(Bytes::from);
    let empty = Bytes::from(vec![0; 1024]);
    let others = [
        ("zstd-on-scratch", assembled("linux", &[&zstd(&program)?], &[&program]), CLEAN),
        ("zstd-on-arch", assembled("linux", &[&zstd(&arch)?, &zstd(&program)?], &[&arch, &program]), UNKNOWN),
        ("windows", assembled("windows", &[&program], &[&program]), UNKNOWN),
        ("unlisted-layer", assembled("linux", &[&clean, &vulnerable], &[&clean]), "[scan-failed]"),
        ("repeated-id", assembled("linux", &[&clean, &vulnerable], &[&clean, &clean]), "[scan-failed]"),
        (
            "empty-layers",
            assembled("linux", &[&clean, &gzip(&empty, 0)?, &gzip(&empty, 9)?], &[&clean, &empty, &empty]),
            CLEAN,
        ),
        ("java-vulnerable", Image::of_layers(vec![clean.clone(), jar(1)?]), CVE),
        ("java-clean", Image::of_layers(vec![clean, jar(2)?]), CLEAN),
    ];
    rows.extend(others.map(|(name, image, words)| (name.to_owned(), image, words)));
    Ok(rows)
}

fn scanner_with(database: &Database) -> Result<Scanner> {
    let scanner = Scanner::new(&[], &[])?;
    database.write(&scanner.path(""), SystemTime::now())?;
    Ok(scanner)
}

#[test]
#[ignore = "slow"]
fn each_kind_of_image_gets_its_verdict() -> Result<()> {
    on_policy(async |cluster, client| {
        let scanner = scanner_with(&database())?;
        let _process = scanner.start(cluster).await?;
        let mut wrong = Vec::new();
        for (name, image, words) in table()? {
            client.push(APP, &name, &image, Way::Put).await?;
            let (passed, said) = command(cluster, &["scanner", "wait", &format!("{APP}:{name}"), "--wait=1m"]).await?;
            if passed != (words == CLEAN) || !said.contains(words) {
                wrong.push(said);
            }
        }
        ensure!(wrong.is_empty(), "{}", wrong.concat());
        Ok(())
    })
}

async fn push_for_systems(client: &Client, tag: &str, platforms: &[(&str, &Image)]) -> Result<String> {
    let mut entries = Vec::<Value>::new();
    for (os, image) in platforms {
        client.push(APP, &image.digest, image, Way::Put).await?;
        let mut entry = descriptor(OCI_MANIFEST, &image.manifest);
        entry["platform"] = json!({"os": os, "architecture": "amd64"});
        entries.push(entry);
    }
    let index = Bytes::from(json!({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": entries}).to_string());
    client.put_manifest(APP, tag, OCI_INDEX, index.clone()).await?.expect(&[201])?;
    Ok(sha256(&index))
}

#[test]
#[ignore = "slow"]
fn windows_only_counts_for_pods_that_ask_for_it_or_if_there_is_nothing_else() -> Result<()> {
    on_policy(async |cluster, client| {
        let program = layer_of(&[library(2)])?;
        let windows = assembled("windows", &[&program], &[&program]);
        let scanner = Scanner::new(&[OPENSSL], &[])?;
        let _process = scanner.start(cluster).await?;
        let both = push_for_systems(client, "both", &[("windows", &windows), ("linux", &alpine(&["zlib"])?)]).await?;
        admits(cluster, "both", "").await?;
        ensure!(scans_of(client, &windows).await?.is_empty());

        for (field, value) in
            [("os", json!({"name": "windows"})), ("nodeSelector", json!({"kubernetes.io/os": "windows"}))]
        {
            let mut review = pod("shop", &[&format!("reg.example/{APP}@{both}")]);
            review["request"]["object"]["spec"][field] = value;
            until_ok(SOON, "Windows is judged", async || {
                let verdict = cluster.api_server()?.call(Hook::Validate, &review).await?;
                ensure!(verdict.message.contains("for windows/amd64, the scanner does not know"), "{verdict:?}");
                Ok(())
            })
            .await?;
        }
        push_for_systems(client, "only", &[("windows", &windows)]).await?;
        denies(cluster, "only", UNKNOWN).await
    })
}

#[test]
#[ignore = "slow"]
fn without_a_whole_java_index_nothing_is_signed_for_jar_files() -> Result<()> {
    on_policy(async |cluster, client| {
        let scanner = scanner_with(&database())?;
        let index = scanner.path("java-db/trivy-java.db");
        fs::write(&index, &fs::read(&index)?[..600])?;
        let _process = scanner.start(cluster).await?;
        let java = Image::of_layers(vec![jar(1)?]);
        client.push(APP, "java", &java, Way::Put).await?;
        push(client, "plain", &["zlib"]).await?;
        admits(cluster, "plain", "").await?;
        scanner.logs("it has JAR files, and the Java index is missing").await?;
        except(client, "scan-failed").await?;
        denies(cluster, "java", "not been scanned yet").await?;
        ensure!(scans_of(client, &java).await?.is_empty());
        Views::of(cluster).show(cluster, "scanner_behind", "images with JAR files are not scanned").await?;

        database::write_java_index(&scanner.path(""), SystemTime::now() - Duration::from_secs(8 * 24 * 60 * 60))?;
        let is_reported = async || Views::of(cluster).show(cluster, "scanner_behind", "the Java index is older").await;
        until_ok(SOON, "its age is a problem", is_reported).await?;
        let mut damaged = fs::read(&index)?;
        damaged[512..].fill(0);
        let metadata = scanner.path("java-db/metadata.json");
        fs::write(&index, damaged)?;
        fs::copy(scanner.path("db/metadata.json"), metadata)?;
        denies(cluster, "java", "not been scanned yet").await?;
        scanner.logs("Java index is damaged").await?;
        ensure!(scans_of(client, &java).await?.is_empty());

        database::write_java_index(&scanner.path(""), SystemTime::now())?;
        denies(cluster, "java", CVE).await?;
        ensure!(succeeds(cluster, &["scanner", "status"]).await?.contains("Its Java index is from"));
        Ok(())
    })
}

#[test]
#[ignore = "slow"]
fn an_image_that_cannot_be_stored_for_trivy_is_not_taken_for_a_crash() -> Result<()> {
    on_policy(async |cluster, _| {
        let scanner = Scanner::new(&[OPENSSL], &[])?;
        drop(scanner.start(cluster).await?);
        fs::rename(scanner.path("flotilla-work"), scanner.path("moved"))?;
        fs::write(scanner.path("flotilla-work"), "no folder")?;
        let request = json!({"Scan": {"media_type": OCI_MANIFEST, "database_ms": 0, "oldest_ms": 0}}).to_string();
        let mut socket = UnixStream::connect(scanner.path("socket"))?;
        socket.write_all(&(request.len() as u32).to_be_bytes())?;
        socket.write_all(request.as_bytes())?;
        let mut reply = Vec::new();
        socket.read_to_end(&mut reply)?;
        let reply = String::from_utf8_lossy(&reply);
        ensure!(reply.contains("Unavailable") && reply.contains("cannot store an image"), "{reply}");
        Ok(())
    })
}

#[test]
#[ignore = "slow"]
fn a_damaged_database_is_not_blamed_on_an_image() -> Result<()> {
    on_policy(async |cluster, client| {
        let mut database = database();
        database.put(&["vulnerability"], CVE, json!("no details"));
        database.put(&["alpine 3.99", "zlib"], CVE, json!("no advisory"));
        let scanner = scanner_with(&database)?;
        let _process = scanner.start(cluster).await?;
        for package in ["openssl", "zlib"] {
            let image = push(client, package, &[package]).await?;
            scanner.logs(&format!("cannot scan {APP}@{}", image.digest)).await?;
            ensure!(scans_of(client, &image).await?.is_empty());
        }
        Ok(())
    })
}

#[test]
#[ignore = "slow"]
fn an_image_that_loses_its_complete_scan_warns_and_is_reported() -> Result<()> {
    on_policy(async |cluster: &Cluster, client| {
        let scanner = Scanner::new(&[OPENSSL], &[])?;
        let _process = scanner.start(cluster).await?;
        let image = push(client, "v1", &["zlib"]).await?;
        admits(cluster, "v1", "").await?;
        client.apply("{kind: cluster, name: v1}").await?;
        reporters::report(client, &client.get(reporters::PATH).await?.json(), "uid", &[&image.digest], 200).await?;

        let mut without_alpine = Database::default();
        without_alpine.put(&["wolfi", "openssl"], CVE, json!({}));
        without_alpine.write(&scanner.path(""), SystemTime::now())?;
        admits(cluster, "v1", "unknown distribution").await?;
        Views::of(cluster).show(cluster, "new_critical_finding", "is no longer complete").await?;
        client.apply(&chaos_tests::scanner::POLICY.replace("true", "true, grace: 1s")).await?;
        denies(cluster, "v1", UNKNOWN).await
    })
}

#[test]
#[ignore = "slow"]
fn an_image_with_25000_findings_is_denied_with_exact_counts() -> Result<()> {
    on_policy(async |cluster, client| {
        let mut database = Database::default();
        for number in 0..5000 {
            let id = format!("CVE-2099-{number:05}");
            database.put(&["alpine 3.99", "linux"], &id, json!({"FixedVersion": "2.0-r0"}));
            database.put(&["vulnerability"], &id, json!({"Severity": "CRITICAL", "Description": "text ".repeat(800)}));
        }
        let scanner = scanner_with(&database)?;
        let process = scanner.start(cluster).await?;
        let packages = String::from_iter((0..5).map(|number| format!("P:linux-{number}\nV:1.0-r0\no:linux\n\n")));
        let layer = layer_of(&[("etc/alpine-release", "3.99.1"), ("lib/apk/db/installed", &packages)])?;
        client.push(APP, "v1", &Image::of_layers(vec![layer]), Way::Put).await?;
        except(client, "scan-failed").await?;
        let (passed, said) = command(cluster, &["scanner", "wait", "team/app:v1"]).await?;
        ensure!(!passed && said.contains("and 24995 more"), "{said}");
        let shown = succeeds(cluster, &["inspect", "team/app:v1"]).await?;
        ensure!(shown.replace(',', "").contains("25000 critical"), "{shown}");
        for id in [process.id(), scanner.trivy_id()] {
            let status = fs::read_to_string(format!("/proc/{id}/status"))?;
            let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).context("a peak")?;
            ensure!(peak.trim_end_matches("kB").trim().parse::<u64>()? < 200 << 10, "{peak}");
        }
        Ok(())
    })
}
