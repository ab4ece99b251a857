//! One repository: what its team and the robot do to it, and what it must hold after the undo.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use serde_json::{Value, json};

use crate::client::{Client, Pushed, Way};
use crate::image::{Image, OCI_MANIFEST, descriptor, sha256};
use crate::signing::BUNDLE;
use crate::wait::with_retries;

const RETRY_FOR: Duration = Duration::from_secs(60);

/// Larger than what a node keeps in its log, so that it becomes a file.
const LAYER_BYTES: usize = 14_000;

/// What the robot does to a tag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Harm {
    Move,
    Untag,
    Create,
    /// Deletes the image and its signatures, with their blobs.
    Destroy,
    /// Replaces the signatures with its own, and moves the tag to an image that it signs as well.
    Forge,
}

/// When the team pushes to the same tag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Overlap {
    Never,
    Afterwards,
    /// The robot then moves the tag again.
    Between,
    DuringUndo,
}

/// All pushes to one repository happen in turn, so their order is known.
pub(super) struct Team {
    pub(super) repository: String,
    client: Client,
    robot: Client,
    /// What the team has pushed and not replaced, the oldest first.
    pushes: Vec<Pushed>,
    /// The digests of the team's referrers, by their subject.
    referrers: BTreeMap<String, BTreeSet<String>>,
    /// The tags that the undo must report, and those that it may report, as `REPOSITORY:TAG`.
    pub(super) conflicts: BTreeSet<String>,
    pub(super) races: BTreeSet<String>,
    /// What the robot has pushed, as `REPOSITORY@DIGEST`.
    pub(super) planted: BTreeSet<String>,
}

impl Team {
    pub(super) fn new(repository: String, client: Client, robot: Client) -> Self {
        let [conflicts, races, planted] = Default::default();
        Self { repository, client, robot, pushes: Vec::new(), referrers: BTreeMap::new(), conflicts, races, planted }
    }

    /// Pushes what the robot will harm.
    pub(super) async fn prepare(&mut self, tag: &str, harm: Harm) -> Result<()> {
        if harm == Harm::Create {
            return Ok(());
        }
        let image = self.release(tag, "original").await?;
        if matches!(harm, Harm::Destroy | Harm::Forge) {
            let [by_tag, referrer] = self.signatures(&image, "team")?;
            self.referrers.insert(image.digest, [referrer.1.digest.clone()].into());
            for (reference, signature) in [by_tag, referrer] {
                self.pushes.push(self.push(&self.client, &reference, &signature).await?);
            }
        }
        Ok(())
    }

    pub(super) async fn suffer(&mut self, tag: &str, harm: Harm, overlap: Overlap) -> Result<()> {
        let original = self.image(tag, "original");
        let hostile = self.image(tag, "hostile");
        match harm {
            Harm::Move | Harm::Create => self.plant(tag, &hostile).await?,
            Harm::Untag => self.delete(&format!("/v2/{}/manifests/{tag}", self.repository)).await?,
            Harm::Destroy => {
                self.destroy_signatures(&original).await?;
                self.destroy(&original).await?;
            }
            Harm::Forge => {
                self.destroy_signatures(&original).await?;
                self.plant(tag, &hostile).await?;
                for subject in [&original, &hostile] {
                    for (reference, signature) in self.signatures(subject, "robot")? {
                        self.plant(&reference, &signature).await?;
                    }
                }
                self.referrers.insert(hostile.digest, BTreeSet::new());
            }
        }
        let name = format!("{}:{tag}", self.repository);
        match overlap {
            Overlap::Never => {}
            Overlap::Afterwards => {
                self.release(tag, "fix").await?;
                self.conflicts.insert(name);
            }
            Overlap::Between => {
                self.release(tag, "fix").await?;
                self.plant(tag, &self.image(tag, "hostile again")).await?;
            }
            Overlap::DuringUndo => drop(self.races.insert(name)),
        }
        Ok(())
    }

    pub(super) async fn lose_repository(&self) -> Result<()> {
        self.delete(&format!("/api/v1/repositories/{}", self.repository)).await
    }

    /// The team pushes an image.
    pub(super) async fn release(&mut self, tag: &str, version: &str) -> Result<Image> {
        let image = self.image(tag, version);
        let pushed = self.push(&self.client, tag, &image).await?;
        // The image that loses the tag must still be there.
        for replaced in self.pushes.iter_mut().filter(|earlier| earlier.tag == tag) {
            replaced.tag.clone_from(&replaced.digest);
        }
        self.pushes.push(pushed);
        Ok(image)
    }

    /// Checks that the repository is as if the robot had done nothing.
    pub(super) async fn verify(&self) -> Result<()> {
        let repository = &self.repository;
        let found = self.tags_by_age().await?;
        let tags = self.pushes.iter().filter(|pushed| pushed.tag != pushed.digest).map(|pushed| &pushed.tag);
        let differing = &BTreeSet::from_iter(tags.clone()) ^ &BTreeSet::from_iter(&found);
        ensure!(differing.is_empty(), "{repository} lacks these tags, or must not have them: {differing:?}");
        for pushed in &self.pushes {
            self.client.verify(pushed).await?;
        }
        for (expected, found) in tags.zip(&found) {
            ensure!(expected == found, "in the order of pushes, {repository}:{found} has the place of {expected}");
        }
        for (subject, expected) in &self.referrers {
            let list = self.client.get(&format!("/v2/{repository}/referrers/{subject}")).await?.expect(&[200])?.json();
            let listed = list["manifests"].as_array().into_iter().flatten();
            let found: BTreeSet<_> = listed.filter_map(|one| one["digest"].as_str().map(str::to_owned)).collect();
            ensure!(found == *expected, "{repository}@{subject} has the referrers {found:?} instead of {expected:?}");
        }
        Ok(())
    }

    async fn tags_by_age(&self) -> Result<Vec<String>> {
        let mut tags = BTreeSet::new();
        let mut next = Some(format!("/api/v1/images?manifests=false&repository={}", self.repository));
        while let Some(path) = next {
            let page = self.client.get(&path).await?.expect(&[200])?;
            for row in page.json()["tags"].as_array().context("a list of tags")? {
                let text = |field: &str| row[field].as_str().map(str::to_owned).with_context(|| row.to_string());
                ensure!(
                    tags.insert((text("pushed")?, row["rank"].as_u64().or(row["revision"].as_u64()), text("tag")?)),
                    "{row} is listed twice"
                );
            }
            next = page.header("link").and_then(|link| Some(link.strip_prefix('<')?.split_once('>')?.0.to_owned()));
        }
        Ok(tags.into_iter().map(|(_, _, tag)| tag).collect())
    }

    /// An image that shares no blob with another, so that nothing else keeps its blobs.
    fn image(&self, name: &str, version: &str) -> Image {
        let label = format!("{} {name} {version}", self.repository);
        Image::of(json!({"author": label}).to_string().into(), vec![format!("{label:LAYER_BYTES$}").into()])
    }

    /// A signature under cosign's tag and one that is a referrer, each with its reference.
    fn signatures(&self, subject: &Image, signer: &str) -> Result<[(String, Image); 2]> {
        let tag = format!("{}.sig", subject.digest.replace(':', "-"));
        let by_tag = self.image(&tag, signer);
        let Image { blobs, manifest, .. } = self.image(&subject.digest, signer);
        let mut manifest: Value = serde_json::from_slice(&manifest)?;
        manifest["artifactType"] = BUNDLE.into();
        manifest["subject"] = descriptor(OCI_MANIFEST, &subject.manifest);
        let manifest = Bytes::from(manifest.to_string());
        let digest = sha256(&manifest);
        Ok([(tag, by_tag), (digest.clone(), Image { blobs, manifest, digest })])
    }

    async fn plant(&mut self, reference: &str, image: &Image) -> Result<()> {
        self.planted.insert(format!("{}@{}", self.repository, image.digest));
        self.push(&self.robot, reference, image).await.map(drop)
    }

    async fn destroy_signatures(&self, subject: &Image) -> Result<()> {
        for (_, signature) in self.signatures(subject, "team")? {
            self.destroy(&signature).await?;
        }
        Ok(())
    }

    async fn destroy(&self, image: &Image) -> Result<()> {
        self.delete(&format!("/v2/{}/manifests/{}", self.repository, image.digest)).await?;
        for blob in &image.blobs {
            self.delete(&format!("/v2/{}/blobs/{}", self.repository, sha256(blob))).await?;
        }
        Ok(())
    }

    async fn push(&self, client: &Client, reference: &str, image: &Image) -> Result<Pushed> {
        with_retries(RETRY_FOR, "a push", async || {
            Ok(client.push(&self.repository, reference, image, Way::Post).await?)
        })
        .await
    }

    async fn delete(&self, path: &str) -> Result<()> {
        // An attempt that got no answer may have deleted it.
        let attempt = async || Ok(self.robot.delete(path).await?.expect(&[200, 202, 404])?);
        with_retries(RETRY_FOR, "a deletion", attempt).await.map(drop)
    }
}
