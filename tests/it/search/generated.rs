//! Compares the answers of the index with a plain reading of each image's reports, in generated histories.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, ensure};
use chaos_tests::client::{Client, Way};
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::fixture::report_running;
use chaos_tests::image::sha256;
use chaos_tests::reports::{Finding, SBOM, SCAN, Subject, sbom, scan};
use chaos_tests::signing::Key;
use chaos_tests::wait::until_ok;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::Value;

use super::{DOCUMENTS, image, running};
use crate::fixture::{SOON, add, command, on_cluster_with};

const REPOSITORIES: [&str; 3] = ["shop/cart", "shop/api", "pay/api"];
const TAGS: [&str; 3] = ["1", "2", "latest"];
const BASE: &str = "base/os";

const FINDINGS: [Finding<'_>; 3] = [
    ["CVE-2026-1000", "HIGH", "libssl3", "3.5.1", ""],
    ["CVE-2026-10001", "LOW", "libssl3", "3.6.0", ""],
    ["CVE-2026-2000", "HIGH", "zlib", "1.3", ""],
];

const QUESTIONS: [&str; 5] =
    ["cve=CVE-2026-1000", "cve=CVE-2026-2000", "package=ssl@3.5", "package=zlib", "base=base/os:1"];

const RULES: &str = "kind: access
rules:
  - {who: ['robot:reader'], may: pull, repositories: ['shop/**', 'base/**']}
  - {who: ['robot:auditor'], may: pull, repositories: ['pay/**']}
  - {who: ['robot:auditor'], may: audit}
";

/// A repository and a digest.
type Stored = (String, String);

/// A client, with the beginnings of the repositories that it may pull.
struct Asker {
    client: Client,
    pulls: &'static [&'static str],
    may_audit: bool,
}

struct World<'a> {
    cluster: &'a Cluster,
    root: Client,
    random: StdRng,
    key: Key,
    is_signer: bool,
    promotions: usize,
    /// The first layer of each image that was pushed, and whether it has another.
    layers: BTreeMap<String, (String, bool)>,
    /// The layers that [`BASE`] has had under its tag.
    bases: Vec<String>,
    running: Vec<Stored>,
    /// An earlier version of the index's file.
    old_file: Vec<u8>,
}

/// What a question finds.
#[derive(Debug, Default, PartialEq)]
struct Sorted {
    affected: BTreeSet<Stored>,
    unknown: BTreeSet<Stored>,
    total: usize,
}

#[test]
fn the_index_answers_as_a_plain_reading_of_all_reports_does() -> Result<()> {
    check_history(1, 48)
}

#[test]
#[ignore = "slow"]
fn the_index_answers_as_a_plain_reading_in_many_histories() -> Result<()> {
    (2..8).try_for_each(|seed| check_history(seed, 64))
}

fn check_history(seed: u64, steps: usize) -> Result<()> {
    on_cluster_with(Options { nodes: 1, auth: true, ..Options::default() }, async |cluster| {
        let log_in = async |arguments: &[&str]| {
            anyhow::Ok(cluster.client().logged_in(arguments[2], &add(cluster, arguments).await?))
        };
        let root = log_in(&["robot", "add", "root", "--group", "admins"]).await?;
        let askers = [
            Asker { client: root.clone(), pulls: &[""], may_audit: true },
            Asker { client: log_in(&["robot", "add", "reader"]).await?, pulls: &["shop/", "base/"], may_audit: false },
            Asker { client: log_in(&["robot", "add", "auditor"]).await?, pulls: &["pay/"], may_audit: true },
        ];
        root.apply(&format!("{DOCUMENTS}---\n{RULES}")).await?;
        let mut world = World {
            cluster,
            root,
            random: StdRng::seed_from_u64(seed),
            key: Key::new()?,
            is_signer: false,
            promotions: 0,
            layers: BTreeMap::new(),
            bases: Vec::new(),
            running: Vec::new(),
            old_file: Vec::new(),
        };
        world.move_base().await?;
        let mut found = 0;
        for step in 0..steps {
            world.step(step).await.with_context(|| format!("seed {seed}, step {step}"))?;
            if step % 4 == 3 {
                for asker in &askers {
                    found += world
                        .compare(asker)
                        .await
                        .with_context(|| format!("seed {seed}, step {step}, {:?}", asker.pulls))?;
                }
            }
        }
        ensure!(found > steps && world.promotions > 0, "seed {seed} has hardly anything to find, or no promotion");
        Ok(())
    })
}

impl World<'_> {
    async fn step(&mut self, step: usize) -> Result<()> {
        let repository = *REPOSITORIES.choose(&mut self.random).context("a choice")?;
        let tag = *TAGS.choose(&mut self.random).context("a choice")?;
        let mut known = Vec::from_iter(self.tagged().await?);
        known.extend(self.running.iter().cloned());
        known.retain(|(repository, _)| repository != BASE);
        let chosen = known.choose(&mut self.random).cloned();
        let (Some((source, digest)), kind @ 4..) = (chosen, self.random.random_range(0..20)) else {
            let base =
                self.bases.choose(&mut self.random).filter(|_| !step.is_multiple_of(3)).cloned().unwrap_or_default();
            let image = image(&[&format!("{base} "), &format!("step {step}")]);
            self.root.push(repository, tag, &image, Way::Post).await?;
            self.layers.insert(image.digest, (base, true));
            return Ok(());
        };

        let subject = Subject { client: &self.root, repository: &source, digest: &digest };
        let count = self.random.random_range(0..=FINDINGS.len());
        let findings = Vec::from_iter(FINDINGS.sample(&mut self.random, count).copied());
        let secret = format!("--secret-file={}", self.cluster.secret_file().display());
        match kind {
            4..=7 => {
                drop(subject.attest(&self.key, SCAN, &scan(&findings, "", if kind == 4 { 400 } else { 0 })).await?)
            }
            8 | 9 => {
                let packages = findings.iter().map(|it| (it[2].to_owned(), it[3].to_owned()));
                subject.attest(&self.key, SBOM, &sbom(packages.chain([("app".to_owned(), step.to_string())]))).await?;
            }
            // The image may be gone, or be there already. Whatever happens, the reading sees it.
            10 | 11 => {
                let (from, to) = (format!("{source}@{digest}"), format!("{repository}:{tag}"));
                self.promotions += usize::from(command(self.cluster, &["promote", &from, &to, &secret]).await?.0);
            }
            12 => drop(self.root.delete(&format!("/v2/{repository}/manifests/{tag}")).await?),
            13 => {
                let referrers = self.root.get(&format!("/v2/{source}/referrers/{digest}")).await?.json();
                let doomed = referrers["manifests"][0]["digest"].as_str().unwrap_or(&digest);
                self.root.delete(&format!("/v2/{source}/manifests/{doomed}")).await?;
            }
            14 | 15 => {
                self.running.push((source, digest));
                self.running.sort();
                self.running.dedup();
                let entries =
                    self.running.iter().map(|(repository, digest)| running(&format!("{repository}@{digest}"), digest));
                report_running(&self.root, "prod", &Vec::from_iter(entries)).await?;
            }
            16 => self.move_base().await?,
            17 if self.is_signer => {
                self.root.delete("/api/v1/documents/signer/ci").await?.expect(&[200])?;
                self.is_signer = false;
            }
            17 => self.is_signer = self.root.apply(&self.key.signer("ci")).await.map(|_| true)?,
            _ => self.restart().await?,
        }
        Ok(())
    }

    async fn move_base(&mut self) -> Result<()> {
        let base = format!("base {}", self.bases.len());
        let image = image(&[&format!("{base} ")]);
        self.root.push(BASE, "1", &image, Way::Post).await?;
        self.layers.insert(image.digest, (base.clone(), false));
        self.bases.push(base);
        Ok(())
    }

    /// Restarts the node with the file as it was saved, with an older one, or with a damaged one.
    async fn restart(&mut self) -> Result<()> {
        let node = self.cluster.node(0);
        let file = node.data_dir.join("image-index");
        node.stop().await?;
        let saved = fs::read(&file)?;
        let mut damaged = saved.clone();
        damaged[self.random.random_range(0..saved.len())] ^= 0x10;
        fs::write(
            &file,
            [&saved, &self.old_file, &self.old_file, &damaged].choose(&mut self.random).context("a choice")?,
        )?;
        self.old_file = saved;
        node.restart()?;
        self.cluster.wait_ready(SOON).await
    }

    async fn tagged(&self) -> Result<BTreeSet<Stored>> {
        let mut tagged = BTreeSet::new();
        for repository in REPOSITORIES.into_iter().chain([BASE]) {
            for tag in TAGS {
                let reply = self.root.manifest(repository, tag).await?.expect(&[200, 404])?;
                if reply.status == 200 {
                    tagged.insert((repository.to_owned(), sha256(&reply.body)));
                }
            }
        }
        Ok(tagged)
    }

    /// Returns how many images were found.
    async fn compare(&self, asker: &Asker) -> Result<usize> {
        let may_pull = |repository: &str| asker.pulls.iter().any(|beginning| repository.starts_with(beginning));
        let mut images = self.tagged().await?;
        if asker.may_audit {
            images.extend(self.running.iter().cloned());
        }
        images.retain(|(repository, _)| may_pull(repository));
        let mut readings = BTreeMap::new();
        for (repository, digest) in &images {
            let path = format!("/api/v1/inspection?image={repository}@{digest}&findings=&packages=");
            let reply = asker.client.get(&path).await?.expect(&[200, 404])?;
            if reply.status == 200 {
                readings.insert((repository.clone(), digest.clone()), reply.json());
            }
        }

        let mut found = 0;
        for question in QUESTIONS {
            let mut wanted = Sorted { total: images.len(), ..Sorted::default() };
            for (image, reading) in &readings {
                let (is_affected, is_judged) = match question.split_once('=').context("a question")? {
                    ("base", _) => {
                        let (base, is_derived) = &self.layers[&image.1];
                        (may_pull(BASE) && *is_derived && !base.is_empty(), !is_derived)
                    }
                    (kind, text) => read(reading, kind, text),
                };
                if is_affected {
                    wanted.affected.insert(image.clone());
                } else if !is_judged {
                    wanted.unknown.insert(image.clone());
                }
            }
            let mut answered = until_ok(SOON, question, async || self.ask(asker, question).await).await?;
            // An image that was deleted while it runs has no page to read. It is only counted.
            for deleted in images.iter().filter(|image| !readings.contains_key(*image)) {
                answered.unknown.remove(deleted);
                answered.affected.remove(deleted);
            }
            ensure!(answered == wanted, "{question}: {answered:#?}, not {wanted:#?}");
            found += wanted.affected.len();
        }
        Ok(found)
    }

    async fn ask(&self, asker: &Asker, question: &str) -> Result<Sorted> {
        let mut sorted = Sorted::default();
        for (list, images) in [("affected", &mut sorted.affected), ("unknown", &mut sorted.unknown)] {
            let path = format!("/api/v1/search?{question}&unknown={}", list == "unknown");
            let answer = asker.client.get(&path).await?.expect(&[200])?.json();
            ensure!(answer["gaps"]["not_indexed"] == 0, "{answer}");
            sorted.total = serde_json::from_value(answer["total"].clone())?;
            for image in answer[list].as_array().context("no list")? {
                let name = image["image"].as_str().context("no name")?.trim_start_matches("reg.example/");
                let repository = name.split([':', '@']).next().unwrap_or_default();
                let stored = (repository.to_owned(), image["digest"].as_str().context("no digest")?.to_owned());
                let runs = asker.may_audit && self.running.contains(&stored);
                assert_eq!(image["used_by"] != serde_json::json!([]), runs, "{image}");
                images.insert(stored);
            }
        }
        Ok(sorted)
    }
}

/// Whether the reports of an inspection have a vulnerability or a package, and whether they could tell.
fn read(inspection: &Value, kind: &str, text: &str) -> (bool, bool) {
    let rows = |list: &str| inspection[list].as_array().into_iter().flatten();
    let current =
        |role: &'static str| rows("attachments").filter(move |it| it["role"] == role && it["is_current"] == true);
    if kind == "cve" {
        let is_recent = |scan: &Value| {
            let time = humantime::parse_rfc3339(scan["time"].as_str().unwrap_or_default());
            time.is_ok_and(|time| time > SystemTime::now() - Duration::from_hours(7 * 24))
        };
        return (rows("findings").any(|finding| finding["id"] == text), current("scan").any(is_recent));
    }
    let (name, version) = text.split_once('@').unwrap_or((text, ""));
    let is_wanted = |row: &Value, field: &str| {
        row[field].as_str().unwrap_or_default().contains(name)
            && row["version"].as_str().unwrap_or_default().starts_with(version)
    };
    let is_affected =
        rows("packages").any(|it| is_wanted(it, "name")) || rows("findings").any(|it| is_wanted(it, "package"));
    (is_affected, current("sbom").next().is_some())
}
