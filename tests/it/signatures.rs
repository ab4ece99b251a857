//! The traps of signatures at admission, one in each test. `cosign.rs` has the real program.

use std::process::Command;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use chaos_tests::client::{Client, Way};
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::image::{Image, OCI_INDEX, OCI_MANIFEST, descriptor, sha256};
use chaos_tests::signing::{APPROVAL, BUNDLE, EMPTY, Key, attach};
use chaos_tests::wait::until_ok;
use serde_json::{Value, json};

use crate::fixture::{SOON, is_deleted, on_cluster_with, push_index, push_index_of, push_small, succeeds};
use crate::stand_in::{on_registries_with, status};
use crate::upstreams::settings;

const SCAN: &str = "https://cosign.sigstore.dev/attestation/vuln/v1";
const NAMES: &str = "registry_names: [reg.example]\n";
const APP: &str = "reg.example/app:v1";

/// A policy for each of the namespaces `signed` and `scanned`.
pub(crate) const POLICIES: &str = "
kind: policy
name: signed
mode: enforce
namespaces: [signed]
default: approve
rules: [{images: ['**'], verb: {require: {signed: [release, next]}}}]
---
kind: policy
name: scanned
mode: enforce
namespaces: [scanned]
default: approve
rules: [{images: ['**'], verb: {require: {attested: {type: vuln, by: [release], max_age: 7d}}}}]
";

/// A node with the signer `release`, and the image `app:v1`.
struct Signing<'a> {
    cluster: &'a Cluster,
    client: Client,
    key: Key,
    digest: String,
}

impl<'a> Signing<'a> {
    async fn on(cluster: &'a Cluster, settings: &str) -> Result<Self> {
        let client = cluster.client();
        let key = Key::new()?;
        client.apply(&format!("{settings}---\n{}---{POLICIES}", key.signer("release"))).await?;
        Ok(Self { cluster, client, key, digest: push_small(cluster, "app", "v1").await?.0.digest })
    }

    async fn admits(&self, namespace: &str, image: &str) -> Result<()> {
        let verdict = self.cluster.api_server()?.admit(namespace, image).await?;
        ensure!(verdict.allowed, "{}", verdict.message);
        Ok(())
    }

    /// The webhook denies the image, and it or `flotilla policy explain` gives this reason.
    async fn denies(&self, namespace: &str, image: &str, reason: &str) -> Result<()> {
        let verdict = self.cluster.api_server()?.admit(namespace, image).await?;
        let said = succeeds(self.cluster, &["policy", "explain", image, "-n", namespace]).await?;
        ensure!(
            !verdict.allowed && said.contains("may not run") && said.contains(reason),
            "{reason}: {}\n{said}",
            verdict.message
        );
        Ok(())
    }

    async fn attest(&self, predicate: &Value) -> Result<()> {
        attach(&self.client, "app", Some(&self.digest), BUNDLE, &self.key.bundle(&self.digest, SCAN, predicate)?)
            .await
            .map(drop)
    }
}

fn single() -> Options {
    Options { nodes: 1, webhooks: true, ..Options::default() }
}

fn signing(test: impl AsyncFnOnce(&Signing<'_>) -> Result<()>) -> Result<()> {
    on_cluster_with(single(), async |cluster| {
        test(&Signing::on(cluster, &format!("kind: settings\n{NAMES}")).await?).await
    })
}

/// A scan that ended so many days from now.
fn scan(days: i32) -> Value {
    let now = SystemTime::now();
    let span = Duration::from_hours(24) * days.unsigned_abs();
    let time = if days < 0 { now - span } else { now + span };
    json!({"metadata": {"scanFinishedOn": humantime::format_rfc3339(time).to_string()}})
}

#[test]
fn an_attestation_is_not_an_approval() -> Result<()> {
    signing(async |it| {
        it.attest(&scan(0)).await?;
        it.admits("scanned", APP).await?;
        it.denies("signed", APP, "an attestation does not approve an image").await
    })
}

#[test]
fn the_short_name_of_spdx_matches_the_versioned_type_that_github_attests() -> Result<()> {
    signing(async |it| {
        let rule = "{images: ['**'], verb: {require: {attested: {type: spdxjson, by: [release]}}}}";
        let scope = "kind: policy, name: listed, mode: enforce, namespaces: [listed], default: approve";
        it.client.apply(&format!("{{{scope}, rules: [{rule}]}}")).await?;
        ensure!(it.admits("listed", APP).await.is_err());
        let bundle = it.key.bundle(&it.digest, "https://spdx.dev/Document/v2.3", &json!({}))?;
        attach(&it.client, "app", Some(&it.digest), BUNDLE, &bundle).await?;
        it.admits("listed", APP).await
    })
}

#[test]
fn a_digest_after_the_tag_lifts_no_requirement() -> Result<()> {
    on_registries_with(single(), async |origin, proxy, cluster| {
        let it = Signing::on(cluster, &settings(&proxy.url, NAMES)).await?;
        let rules = "[{images: ['**:v*'], verb: approve}, {images: ['**:v*'], verb: {require: {signed: [release]}}}]";
        let head = "kind: policy\nname: releases\nmode: enforce\nnamespaces: [releases]\ndefault: deny";
        it.client.apply(&format!("{head}\nrules: {rules}")).await?;
        let (newer, _) = push_small(cluster, "app", "v1").await?;
        let (cached, _) = push_small(origin, "tool", "v1").await?;
        let moved = format!("{APP}@{}", it.digest);
        let cached = format!("hub.example/tool:v1@{}", cached.digest);
        for image in [APP, &moved, &format!("{APP}@{}", newer.digest), "hub.example/tool:v1", &cached] {
            it.denies("releases", image, "it has no signature by release").await?;
        }
        it.key.sign(&it.client, "app", &it.digest).await?;
        it.admits("releases", &moved).await?;
        it.denies("releases", &format!("reg.example/app:v2@{}", it.digest), "no rule approves it").await
    })
}

#[test]
fn no_key_is_taken_from_the_bundle() -> Result<()> {
    signing(async |it| {
        Key::new()?.sign(&it.client, "app", &it.digest).await?;
        it.denies("signed", APP, "signature by an unknown key: does not count").await?;
        for (image, cause) in [
            (APP, "(one does not count, because it was not made with the key"),
            ("reg.example/app:v9", "its repository has no such tag"),
            ("else.example/app:v1", "else.example is neither an upstream"),
        ] {
            it.denies("signed", image, cause).await?;
        }
        Ok(())
    })
}

#[test]
fn a_signature_of_another_image_does_not_count_wherever_it_is_attached() -> Result<()> {
    signing(async |it| {
        let (other, _) = push_small(it.cluster, "app", "other").await?;
        attach(&it.client, "app", Some(&it.digest), BUNDLE, &it.key.bundle(&other.digest, APPROVAL, &json!({}))?)
            .await?;
        it.denies("signed", APP, "it is about another image").await
    })
}

#[test]
fn a_signed_index_covers_its_platforms_but_a_signed_platform_not_its_index() -> Result<()> {
    signing(async |it| {
        let (index, images) = push_index(&it.client, "app", "multi", &["amd64", "arm64"]).await?;
        it.key.sign(&it.client, "app", &images[0]).await?;
        let other = format!("reg.example/app@{}", images[1]);
        for image in ["reg.example/app:multi", &other] {
            it.denies("signed", image, "it has no signature by release or next").await?;
        }
        it.key.sign(&it.client, "app", &index).await?;
        it.admits("signed", &other).await
    })
}

#[test]
fn a_signed_index_covers_the_platforms_of_an_index_inside_it() -> Result<()> {
    signing(async |it| {
        let (inner, images) = push_index(&it.client, "app", "inner", &["amd64"]).await?;
        let outer = push_index_of(&it.client, "app", "outer", &[(&inner, "")]).await?;
        it.key.sign(&it.client, "app", &outer).await?;
        it.admits("signed", &format!("reg.example/app@{}", images[0])).await
    })
}

#[test]
fn other_attachments_do_not_hide_a_signature() -> Result<()> {
    signing(async |it| {
        it.key.sign(&it.client, "app", &it.digest).await?;
        for number in 0..140 {
            let kind = ["application/sarif+json", "application/jose+json"][number % 2];
            attach(&it.client, "app", Some(&it.digest), kind, &json!(number)).await?;
        }
        it.admits("signed", APP).await
    })
}

#[test]
fn a_statement_of_25_megabytes_counts() -> Result<()> {
    signing(async |it| {
        it.attest(&json!({"metadata": scan(0)["metadata"], "packages": "x".repeat(25_000_000)})).await?;
        // A busy machine may need longer than one review has.
        until_ok(SOON, "it is verified", async || it.admits("scanned", APP).await).await
    })
}

/// The method of `openssl genpkey`, the arguments for signing, and why the signature does not count.
const METHODS: [(&str, &str, &str); 8] = [
    ("RSA", "-digest sha384", ""),
    ("RSA", "-digest sha512", ""),
    ("RSA", "-digest sha512 -pkeyopt rsa_padding_mode:pss -pkeyopt rsa_pss_saltlen:digest", ""),
    ("RSA", "-digest sha256 -pkeyopt rsa_padding_mode:pss -pkeyopt rsa_pss_saltlen:max", "salt that is longer"),
    ("EC -pkeyopt ec_paramgen_curve:P-256", "-digest sha384", ""),
    ("EC -pkeyopt ec_paramgen_curve:P-256", "-digest sha512", "ECDSA with SHA-512"),
    ("EC -pkeyopt ec_paramgen_curve:P-384", "-digest sha384", ""),
    ("ED25519", "", ""),
];

#[test]
#[ignore = "needs test tools"]
fn a_signature_by_another_tool_counts_or_is_refused_with_its_method() -> Result<()> {
    signing(async |it| {
        let folder = tempfile::tempdir()?;
        let openssl = |arguments: &str| {
            let output = Command::new("openssl").args(arguments.split_whitespace()).current_dir(&folder).output()?;
            ensure!(output.status.success(), "{arguments}: {}", String::from_utf8_lossy(&output.stderr));
            Ok(String::from_utf8(output.stdout)?)
        };
        let payload =
            json!({"Critical": {"Image": {"Docker-manifest-digest": it.digest}, "Type": "cosign container signature"}});
        let payload = Bytes::from(payload.to_string());
        let config = Bytes::from("{}");
        std::fs::write(folder.path().join("payload"), &payload)?;
        for blob in [&payload, &config] {
            it.client.push_blob("app", blob, Way::Post).await?;
        }
        for (key, method, objection) in METHODS {
            openssl(&format!("genpkey -out key -algorithm {key}"))?;
            it.client
                .apply(&format!("kind: signer\nname: release\nkey: {:?}", openssl("pkey -in key -pubout")?))
                .await?;
            openssl(&format!("pkeyutl -sign -rawin -inkey key -in payload -out signature {method}"))?;
            let mut layer = descriptor("application/vnd.dev.cosign.simplesigning.v1+json", &payload);
            // In lines of 64 characters.
            layer["annotations"] = json!({"dev.cosignproject.cosign/signature": openssl("base64 -in signature")?});
            let manifest = json!({"schemaVersion": 2, "mediaType": OCI_MANIFEST, "config": descriptor(EMPTY, &config), "layers": [layer]});
            let tag = format!("{}.sig", it.digest.replace(':', "-"));
            it.client.put_manifest("app", &tag, OCI_MANIFEST, manifest.to_string().into()).await?.expect(&[201])?;
            let checked = if objection.is_empty() {
                it.admits("signed", APP).await
            } else {
                it.denies("signed", APP, objection).await
            };
            checked.with_context(|| format!("{key} {method}"))?;
        }
        Ok(())
    })
}

#[test]
fn the_type_is_read_from_the_manifest_itself() -> Result<()> {
    signing(async |it| {
        // As cosign 3 leaves it in a registry without referrers.
        let manifest =
            attach(&it.client, "app", None, BUNDLE, &it.key.bundle(&it.digest, APPROVAL, &json!({}))?).await?;
        let mut entry = descriptor(OCI_MANIFEST, &manifest);
        entry["artifactType"] = EMPTY.into();
        let index = json!({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": [entry]}).to_string();
        it.client.put_manifest("app", &it.digest.replace(':', "-"), OCI_INDEX, index.into()).await?.expect(&[201])?;
        it.admits("signed", APP).await
    })
}

#[test]
fn a_full_quota_does_not_prevent_signing() -> Result<()> {
    signing(async |it| {
        it.client.apply("kind: retention\nquotas: [{repositories: app, limit: 1MiB}]").await?;
        let used =
            it.client.get("/api/v1/repositories").await?.json()["repositories"][0]["bytes"].as_u64().unwrap_or(0);
        it.client.push_blob("app", &vec![1; (1 << 20) - usize::try_from(used)?].into(), Way::Put).await?;
        let refused = push_small(it.cluster, "app", "v2").await.err().map(|error| error.to_string());
        ensure!(refused.as_ref().is_some_and(|reason| reason.contains("quota")), "{refused:?}");
        it.key.sign(&it.client, "app", &it.digest).await?;
        it.attest(&json!({"metadata": scan(0)["metadata"], "result": "x".repeat(100_000)})).await?;
        it.admits("signed", APP).await?;
        it.admits("scanned", APP).await
    })
}

#[test]
fn the_age_of_an_attestation_is_that_of_its_statement_and_not_of_its_push() -> Result<()> {
    signing(async |it| {
        for (predicate, reason) in
            [(scan(-8), "older than 7d"), (scan(1), "in the future"), (json!({}), "does not say when")]
        {
            it.attest(&predicate).await?;
            it.denies("scanned", APP, reason).await?;
        }
        it.attest(&scan(-6)).await?;
        it.admits("scanned", APP).await
    })
}

#[test]
fn a_verified_signature_stops_counting_when_its_signer_gets_another_key() -> Result<()> {
    signing(async |it| {
        it.key.sign(&it.client, "app", &it.digest).await?;
        it.admits("signed", APP).await?;
        it.client.apply(&Key::new()?.signer("release")).await?;
        it.denies("signed", APP, "unknown key").await?;
        it.client.apply(&it.key.signer("release")).await?;
        it.admits("signed", APP).await
    })
}

#[test]
fn a_key_is_rotated_by_a_second_signer() -> Result<()> {
    signing(async |it| {
        let next = Key::new()?;
        it.key.sign(&it.client, "app", &it.digest).await?;
        it.client.apply(&next.signer("next")).await?;
        it.admits("signed", APP).await?;
        let said = succeeds(it.cluster, &["delete", "signer/release", "--yes"]).await?;
        ensure!(said.contains("policy/signed names this signer"), "{said}");
        it.denies("signed", APP, "unknown key").await?;
        next.sign(&it.client, "app", &it.digest).await?;
        it.admits("signed", APP).await
    })
}

#[test]
fn signatures_of_notation_are_refused_with_the_reason() -> Result<()> {
    signing(async |it| {
        attach(&it.client, "app", Some(&it.digest), "application/jose+json", &json!({})).await?;
        it.denies("signed", APP, "Notation signatures are not supported").await
    })
}

#[test]
fn retention_keeps_the_signatures_in_the_repository_of_a_signer() -> Result<()> {
    signing(async |it| {
        it.key.sign(&it.client, "sigs", &it.digest).await?;
        it.denies("signed", APP, "no signatures here").await?;
        let (other, _) = push_small(it.cluster, "sigs", "other").await?;
        let rules = "kind: retention\nrules: [{repositories: sigs, keep_tags: [none]}]";
        let signer = it.key.signer("release");
        it.client
            .apply(&format!("{signer}repository: sigs\n---\nkind: settings\n{NAMES}garbage_grace: 1s\n---\n{rules}"))
            .await?;
        until_ok(SOON, "everything else is deleted", async || {
            for path in ["/api/v1/retention/run", "/api/v1/gc/run"] {
                it.client.post(path).await?.expect(&[200])?;
            }
            is_deleted(&it.client, "sigs", &other.digest).await
        })
        .await?;
        it.admits("signed", APP).await?;
        it.admits("signed", &format!("quay.io/any/name@{}", it.digest)).await
    })
}

#[test]
fn an_image_that_retention_deleted_is_restored_with_its_signature() -> Result<()> {
    signing(async |it| {
        it.key.sign(&it.client, "app", &it.digest).await?;
        let revision = it.client.get("/api/v1/images").await?.json()["revision"].to_string();
        let rules = "kind: retention\nrules: [{repositories: app, keep_tags: [none]}]";
        it.client.apply(&format!("kind: settings\n{NAMES}garbage_grace: 1s\n---\n{rules}")).await?;
        let (marker, _) = push_small(it.cluster, "app", "marker").await?;
        let is_collected = async |digest: &str| {
            for path in ["/api/v1/retention/run", "/api/v1/gc/run"] {
                it.client.post(path).await?.expect(&[200])?;
            }
            is_deleted(&it.client, "app", digest).await
        };
        until_ok(SOON, "the image is deleted", async || {
            is_collected(&it.digest).await.and(is_collected(&marker.digest).await)
        })
        .await?;
        // The signature has had no image for longer than this one has had no tag.
        let (later, _) = push_small(it.cluster, "app", "later").await?;
        until_ok(SOON, "a later image is deleted", async || is_collected(&later.digest).await).await?;
        succeeds(it.cluster, &["tag", "rollback", "app:v1", "--to", &revision]).await?;
        it.admits("signed", APP).await
    })
}

#[test]
#[ignore = "slow"]
fn daily_scans_at_the_upstream_do_not_hide_the_approval() -> Result<()> {
    on_registries_with(single(), async |origin, proxy, cluster| {
        let it = Signing::on(cluster, &settings(&proxy.url, NAMES)).await?;
        let client = origin.client();
        let digest = push_small(origin, "tool", "v1").await?.0.digest;
        // Referrers are listed by their digests, so most of these come before a signature that is among the last.
        for day in 1..100 {
            attach(&client, "tool", Some(&digest), BUNDLE, &it.key.bundle(&digest, SCAN, &scan(-day))?).await?;
        }
        for _ in 0..200 {
            match sha256(&it.key.sign(&client, "tool", &digest).await?) {
                last if last.as_str() >= "sha256:e" => break,
                early => client.delete(&format!("/v2/tool/manifests/{early}")).await?.expect(&[202])?,
            };
        }
        until_ok(SOON, "its signature is fetched", async || it.admits("signed", "hub.example/tool:v1").await).await
    })
}

#[test]
fn a_signature_whose_copy_is_missing_is_undecided_and_denied() -> Result<()> {
    signing(async |it| {
        let bundle = it.key.bundle(&it.digest, APPROVAL, &json!({"padding": "x".repeat(20_000)}))?;
        attach(&it.client, "app", Some(&it.digest), BUNDLE, &bundle).await?;
        let file = it.cluster.node(0).blob_file(&sha256(bundle.to_string().as_bytes()));
        let content = std::fs::read(&file)?;
        std::fs::remove_file(&file)?;
        it.denies("signed", APP, "cannot be checked now").await?;
        std::fs::write(&file, content)?;
        it.admits("signed", APP).await
    })
}

#[test]
fn the_cache_keeps_signatures_with_their_image_and_an_upstream_that_is_away_leaves_others_undecided() -> Result<()> {
    on_registries_with(single(), async |origin, proxy, cluster| {
        let it = Signing::on(cluster, &settings(&proxy.url, NAMES)).await?;
        let mut images = Vec::new();
        for tag in ["pulled", "reviewed", "unsigned", "later"] {
            let image = Image::random(&mut rand::rng(), &[400_000]);
            origin.client().push("tool", tag, &image, Way::Put).await?;
            if tag != "unsigned" {
                let signature = it.key.sign(&origin.client(), "tool", &image.digest).await?;
                images.push((image, serde_json::from_slice::<Value>(&signature)?["layers"][0]["digest"].clone()));
            }
        }
        let stored = async || anyhow::Ok(it.client.get("/api/v1/images?repository=hub/**").await?.text());
        it.client.manifest("hub/tool", "pulled").await?.expect(&[200])?;
        until_ok(SOON, "its signature is fetched", async || {
            ensure!(stored().await?.contains(&images[0].1.to_string()));
            Ok(())
        })
        .await?;
        it.admits("signed", "hub.example/tool:reviewed").await?;
        it.denies("signed", "hub.example/tool:unsigned", "it has no signature").await?;

        proxy.now(|_| status(503));
        for tag in ["pulled", "reviewed"] {
            it.admits("signed", &format!("hub.example/tool:{tag}")).await?;
        }
        for reference in [":later".to_owned(), format!("@{}", images[2].0.digest)] {
            it.denies("signed", &format!("hub.example/tool{reference}"), "cannot be checked now").await?;
        }
        proxy.now(|_| None);
        until_ok(SOON, "another attempt succeeds", async || it.admits("signed", "hub.example/tool:later").await)
            .await?;

        // The signature of `pulled` is the oldest of all, but its image stays in use.
        it.client.apply("kind: retention\nquotas: [{repositories: hub/**, limit: 1MiB}]").await?;
        for ((image, _), layers) in images.iter().zip([1, 2, 2]) {
            it.client.manifest("hub/tool", "pulled").await?.expect(&[200])?;
            it.client.pull_blob("hub/tool", &sha256(&image.blobs[1])).await?;
            // A client has the blob before it is stored, and only what is stored counts towards the quota.
            until_ok(SOON, "the layer is stored", async || {
                let sizes = it.client.get("/api/v1/repositories").await?.expect(&[200])?.json();
                ensure!(sizes["quotas"][0]["used_bytes"].as_u64() >= Some(400_000 * layers), "{sizes}");
                Ok(())
            })
            .await?;
        }
        until_ok(SOON, "an image is evicted", async || {
            ensure!(!stored().await?.contains(&format!("\"digest\":\"{}\"", images[1].0.digest)));
            Ok(())
        })
        .await?;
        proxy.now(|_| status(503));
        it.admits("signed", "hub.example/tool:pulled").await
    })
}

#[test]
fn a_promotion_asks_the_upstream_of_a_signer_whose_signatures_need_no_age_of_their_own() -> Result<()> {
    on_registries_with(single(), async |origin, proxy, cluster| {
        let client = cluster.client();
        let key = Key::new()?;
        let (image, _) = push_small(origin, "app", "v1").await?;
        client.apply(&format!("{}repository: hub/sigs\n", key.signer("release"))).await?;
        client.apply(&settings(&proxy.url, "")).await?;
        proxy.now(|request| if request.path().starts_with("/v2/sigs/") { status(500) } else { None });
        let said = succeeds(cluster, &["promote", "hub/app:v1", "prod:v1"]).await?;
        ensure!(said.contains("cannot fetch signatures into hub/sigs"), "{said}");

        proxy.now(|_| None);
        client.apply(&settings(&proxy.url, "").replace("fresh_for: 1s", "fresh_for: 1s, min_age: 7d")).await?;
        let signature = sha256(&key.sign(&origin.client(), "sigs", &image.digest).await?);
        until_ok(SOON, "the new signature is served", async || {
            Ok(client.manifest("hub/sigs", &signature).await?.expect(&[200])?)
        })
        .await
        .map(drop)
    })
}
