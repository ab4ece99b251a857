//! Keyless signatures. The real cosign 2 and 3 have made those in `data`, with servers that no longer run:
//! `tests/tools/sign-keyless` makes them again.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::image::OCI_MANIFEST;
use chaos_tests::kubernetes::Kubernetes;
use chaos_tests::signing::{BUNDLE, attach};
use chaos_tests::tools;
use chaos_tests::webhooks::Verdict;
use serde_json::{Value, json};

use crate::cosign::ask;
use crate::fixture::{SOON, on_cluster_with, push_small, succeeds};
use crate::problems::Views;
use crate::stand_in::on_registries_with;
use crate::upstreams::settings;

const ISSUER: &str = "http://127.0.0.1:24100/ci";
const WORKFLOW: &str = "https://github.com/acme/workflows/.github/workflows/release.yaml@refs/tags/";
const ROOT: &str = "trusted_root.json";
const ROOT_WITHOUT_LOGS: &str = "trusted_root_without_logs.json";
const NAMES: &str = "registry_names: [reg.example]\n";
const CERTIFICATE: &str = "dev.sigstore.cosign/certificate";
const LOG_ENTRY: &str = "dev.sigstore.cosign/bundle";

fn data(name: &str) -> PathBuf {
    [env!("CARGO_MANIFEST_DIR"), "it/keyless/data", name].iter().collect()
}

/// The signer `ci`, for the workflow when a repository of acme calls it.
fn signer(root: &str) -> Result<Value> {
    Ok(json!({
        "kind": "signer", "name": "ci", "issuer": ISSUER, "identity": format!("{WORKFLOW}*"),
        "claims": {"repository": "https://github.com/acme/*", "owner_id": "1234567"},
        "root": std::fs::read_to_string(data(root))?,
    }))
}

/// A policy for the namespace of the same name.
fn policy(name: &str, require: Value) -> String {
    let rules = json!([{"images": ["**"], "verb": {"require": require}}]);
    json!({"kind": "policy", "name": name, "mode": "enforce", "namespaces": [name], "default": "approve", "rules": rules})
        .to_string()
}

/// Neither predicate has a time, so `max_age` depends on that of the signature.
fn policies() -> String {
    let attested = |kind: &str, max_age: &str| json!({"attested": {"type": kind, "by": ["ci"], "max_age": max_age}});
    [
        policy("signed", json!({"signed": ["ci"]})),
        policy("scanned", attested("vuln", "7000d")),
        policy("built", attested("slsaprovenance1", "7000d")),
        policy("fresh", attested("slsaprovenance1", "1s")),
    ]
    .join("\n---\n")
}

async fn import(cluster: &Cluster) -> Result<()> {
    succeeds(cluster, &["import", "--into", "app", &data("layout").display().to_string()]).await.map(drop)
}

fn with_images(test: impl AsyncFnOnce(&Cluster) -> Result<()>) -> Result<()> {
    on_cluster_with(Options { nodes: 1, webhooks: true, ..Options::default() }, async |cluster| {
        import(cluster).await?;
        cluster.client().apply(&format!("kind: settings\n{NAMES}---\n{}\n---\n{}", signer(ROOT)?, policies())).await?;
        test(cluster).await
    })
}

async fn review(cluster: &Cluster, namespace: &str, tag: &str) -> Result<Verdict> {
    cluster.api_server()?.admit(namespace, &format!("reg.example/app:{tag}")).await
}

async fn admits(cluster: &Cluster, namespace: &str, tag: &str) -> Result<()> {
    let verdict = review(cluster, namespace, tag).await?;
    ensure!(verdict.allowed, "{tag}: {}", verdict.message);
    Ok(())
}

async fn denies(cluster: &Cluster, namespace: &str, tag: &str, words: &str) -> Result<()> {
    let verdict = review(cluster, namespace, tag).await?;
    ensure!(!verdict.allowed && verdict.message.contains(words), "{tag}, {words}: {}", verdict.message);
    Ok(())
}

async fn explain(cluster: &Cluster, namespace: &str, tag: &str) -> Result<String> {
    succeeds(cluster, &["policy", "explain", &format!("reg.example/app:{tag}"), "-n", namespace]).await
}

async fn digest_of(cluster: &Cluster, tag: &str) -> Result<String> {
    let reply = cluster.client().get(&format!("/v2/app/manifests/{tag}")).await?.expect(&[200])?;
    Ok(chaos_tests::image::sha256(&reply.body))
}

/// The path and the manifest of cosign 2's signature of an image.
async fn classic_signature(cluster: &Cluster, tag: &str) -> Result<(String, Value)> {
    let tag = format!("{}.sig", digest_of(cluster, tag).await?.replace(':', "-"));
    let manifest = cluster.client().get(&format!("/v2/app/manifests/{tag}")).await?.expect(&[200])?.json();
    Ok((tag, manifest))
}

#[test]
#[ignore = "slow"]
fn a_real_api_server_admits_each_layout_of_pushed_and_cached_images() -> Result<()> {
    let programs = tools::find(["etcd", "kube-apiserver", "kubectl"])?;
    on_registries_with(Options { webhooks: true, ..Options::default() }, async |origin, proxy, cluster| {
        let kubernetes = Kubernetes::start(programs).await?;
        import(origin).await?;
        import(cluster).await?;
        let documents = format!("{}---\n{}\n---\n{}", settings(&proxy.url, NAMES), signer(ROOT)?, policies());
        cluster.client().apply(&documents).await?;
        for namespace in ["signed", "scanned"] {
            ensure!(kubernetes.kubectl(&["create", "namespace", namespace]).await?.done);
        }
        let tags = [
            ("unsigned", ""),
            ("other-owner", ""),
            ("email", ""),
            ("cosign3-no-log", ""),
            ("cosign2", "signed scanned"),
            ("cosign2-timestamp", "signed scanned"),
            ("cosign2-referrers", "signed"),
            ("cosign3", "signed"),
            ("cosign3-rekor1", "signed"),
        ];
        let on = |host: &'static str| tags.map(|(tag, admitting)| (format!("{host}/app:{tag}"), admitting));
        ask(&kubernetes, cluster, 0, &on("reg.example")).await?;
        ask(&kubernetes, cluster, 1, &on("hub.example")).await
    })
}

#[test]
fn the_root_decides_which_proofs_are_needed() -> Result<()> {
    with_images(async |cluster| {
        denies(cluster, "signed", "cosign2-no-log", "no entry of a transparency log").await?;
        denies(cluster, "signed", "cosign3-no-log", "inclusion proof").await?;
        cluster.client().apply(&signer(ROOT_WITHOUT_LOGS)?.to_string()).await?;
        for tag in ["cosign2-no-log", "cosign3-no-log", "cosign2-timestamp"] {
            admits(cluster, "signed", tag).await?;
        }
        denies(cluster, "signed", "cosign2", "no signed timestamp").await?;

        let mut public = signer(ROOT)?;
        public.as_object_mut().context("a map")?.remove("root");
        cluster.client().apply(&public.to_string()).await?;
        for tag in ["cosign2", "cosign3"] {
            denies(cluster, "signed", tag, "give the signer that `root`").await?;
        }
        ensure!(explain(cluster, "signed", "cosign3").await?.contains(&format!("claims to be by {WORKFLOW}v1")));
        Ok(())
    })
}

#[test]
fn denials_tell_their_causes_apart_and_explain_prints_a_signer_that_works() -> Result<()> {
    with_images(async |cluster| {
        admits(cluster, "built", "cosign3").await?;
        for (namespace, tag, short, long) in [
            ("signed", "unsigned", "not signed", "it has no signature by ci;"),
            ("signed", "other-owner", "signed by somebody else", "its owner_id is 666, not 1234567"),
            ("signed", "email", "signed by somebody else", "its issuer is"),
            ("fresh", "cosign3", "attestation too old", "it is older than 1s"),
            ("signed", "absent", "no such tag", "its repository has no such tag"),
            ("signed", "cosign30-rekor2", "signature not verified", "cosign 3.1"),
            ("built", "cosign2-intoto", "signature not verified", "cosign 2.2"),
        ] {
            denies(cluster, namespace, tag, long).await?;
            let said = explain(cluster, namespace, tag).await?;
            ensure!(said.contains(&format!("denies it: {short} ")), "{said}");
        }
        let said = explain(cluster, "signed", "cosign3").await?;
        ensure!(said.contains("write `attested: {type: slsaprovenance1, by: [ci]}`"), "{said}");

        let said = explain(cluster, "signed", "other-owner").await?;
        ensure!(said.contains(&format!("by {WORKFLOW}v1 (issuer {ISSUER})")), "{said}");
        let printed =
            said.split_once("in the policy:\n").and_then(|(_, rest)| rest.split_once("root: …")).context("a signer")?.0;
        let name = printed.lines().find_map(|line| line.strip_prefix("name: ")).context("a name")?;
        let root = &signer(ROOT)?["root"];
        let policy = policy("other", json!({"signed": [name]}));
        cluster.client().apply(&format!("{printed}root: {root}\n---\n{policy}")).await?;
        admits(cluster, "other", "other-owner").await?;
        denies(cluster, "other", "cosign3", "somebody else").await?;
        admits(cluster, "signed", "cosign3").await
    })
}

#[test]
fn a_copy_of_a_signature_with_other_evidence_is_verified_on_its_own() -> Result<()> {
    with_images(async |cluster| {
        let (tag, good) = classic_signature(cluster, "cosign2").await?;
        let (_, other) = classic_signature(cluster, "cosign2-timestamp").await?;
        let put = async |manifest: &Value| {
            cluster.client().put_manifest("app", &tag, OCI_MANIFEST, manifest.to_string().into()).await?.expect(&[201])
        };
        for annotation in [CERTIFICATE, LOG_ENTRY] {
            let mut bad = good.clone();
            bad["layers"][0]["annotations"][annotation] = other["layers"][0]["annotations"][annotation].clone();
            put(&bad).await?;
            denies(cluster, "signed", "cosign2", "cannot be verified").await?;
            put(&good).await?;
            admits(cluster, "signed", "cosign2").await?;
        }
        Ok(())
    })
}

/// The library would verify the signature of a file, and this registry would read the unsigned statement beside it.
#[test]
fn a_statement_beside_a_valid_signature_of_something_else_does_not_count() -> Result<()> {
    with_images(async |cluster| {
        let image = push_small(cluster, "app", "forged").await?.0.digest;
        let client = cluster.client();
        let signed = digest_of(cluster, "cosign3-rekor1").await?;
        let referrers: Value = client.get(&format!("/v2/app/referrers/{signed}")).await?.json();
        let manifest = referrers["manifests"][0]["digest"].as_str().context("a referrer")?;
        let manifest: Value = client.get(&format!("/v2/app/manifests/{manifest}")).await?.json();
        let layer = manifest["layers"][0]["digest"].as_str().context("a layer")?;
        let good: Value = client.get(&format!("/v2/app/blobs/{layer}")).await?.json();
        let forged = chaos_tests::signing::Key::new()?.bundle(&image, chaos_tests::signing::APPROVAL, &json!({}))?;

        let mut swapped = good.clone();
        swapped["dsseEnvelope"]["payload"] = forged["dsseEnvelope"]["payload"].clone();
        let mut beside = json!({"mediaType": good["mediaType"], "verificationMaterial": good["verificationMaterial"]});
        beside["messageSignature"] = json!({"signature": good["dsseEnvelope"]["signatures"][0]["sig"]});
        beside["dsse_envelope"] = forged["dsseEnvelope"].clone();
        for bundle in [good, swapped, beside] {
            attach(&client, "app", Some(&image), BUNDLE, &bundle).await?;
        }
        denies(cluster, "signed", "forged", "does not count").await?;
        let said = explain(cluster, "signed", "forged").await?;
        ensure!(
            ["about another image", "signature invalid", "signs something else"].iter().all(|it| said.contains(it)),
            "{said}"
        );
        Ok(())
    })
}

#[test]
fn a_root_whose_authority_or_logs_have_ended_verifies_nothing_later_and_is_a_problem() -> Result<()> {
    with_images(async |cluster| {
        let views = Views::of(cluster);
        for windows in [
            &["/certificateAuthorities/0/validFor"][..],
            &["/tlogs/0/publicKey/validFor", "/tlogs/1/publicKey/validFor"],
        ] {
            let mut ended = signer(ROOT)?;
            let mut root: Value = serde_json::from_str(ended["root"].as_str().context("a root")?)?;
            for window in windows {
                *root.pointer_mut(window).context("a window")? =
                    json!({"start": "2020-01-01T00:00:00Z", "end": "2021-01-01T00:00:00Z"});
            }
            ended["root"] = root.to_string().into();
            cluster.client().apply(&ended.to_string()).await?;
            views.show(cluster, "root_outdated", "valid after 2021-01-01").await?;
            denies(cluster, "signed", "cosign3", "`root` may be out of date").await?;
            denies(cluster, "signed", "cosign2", "cannot be verified").await?;
            cluster.client().apply(&signer(ROOT)?.to_string()).await?;
            views.lose(cluster, "root_outdated").await?;
        }
        Ok(())
    })
}

#[test]
fn a_signature_of_an_authority_or_a_log_that_the_root_lacks_is_a_problem_at_once() -> Result<()> {
    with_images(async |cluster| {
        let views = Views::of(cluster);
        let current: Value = serde_json::from_str(&std::fs::read_to_string(data(ROOT))?)?;
        // Valid for years to come, so only a signature can show what is missing.
        let mut other_authority = current.clone();
        other_authority["certificateAuthorities"][0]["certChain"] =
            current["timestampAuthorities"][0]["certChain"].clone();
        // The keys of these two logs are of different kinds.
        let with_log = |number: usize| {
            let mut root = current.clone();
            root["ctlogs"][0] = current["tlogs"][number].clone();
            root
        };
        for root in [other_authority, with_log(0), with_log(1)] {
            let mut outdated = signer(ROOT)?;
            outdated["root"] = root.to_string().into();
            cluster.client().apply(&outdated.to_string()).await?;
            // That has searched all images for the signer's signatures, and so does the index. Once saved, it reads none again.
            crate::search::says(cluster, "search CVE-2026-1234", &["could not be judged", "!not indexed"]).await?;
            cluster.node(0).stop().await?;
            cluster.node(0).restart()?;
            cluster.wait_ready(SOON).await?;
            denies(cluster, "signed", "other-owner", "cannot be verified").await?;
            views.lose(cluster, "root_outdated").await?;
            denies(cluster, "signed", "cosign3", "`root` may be out of date").await?;
            views.show(cluster, "root_outdated", "a signature in app claims the signer's identity").await?;
            cluster.client().apply(&signer(ROOT)?.to_string()).await?;
            views.lose(cluster, "root_outdated").await?;
        }
        Ok(())
    })
}

#[test]
#[ignore = "slow"]
fn first_reviews_of_keyless_signatures() -> Result<()> {
    with_images(async |cluster| {
        let api_server = cluster.api_server()?;
        let mut times = Vec::<Duration>::new();
        for round in 0..200 {
            // Another signer makes the node verify everything again.
            let mut other = signer(ROOT)?;
            other["claims"]["owner_id"] = format!("{{1234567,{round}}}").into();
            cluster.client().apply(&other.to_string()).await?;
            for tag in ["unsigned", "cosign2", "cosign3", "cosign3-rekor1"] {
                let verdict = api_server.admit("signed", &format!("reg.example/app:{tag}")).await?;
                ensure!(verdict.allowed == (tag != "unsigned"), "{}", verdict.message);
                times.extend(verdict.allowed.then_some(verdict.took));
            }
        }
        times.sort();
        println!("median {:.2?}, p99 {:.2?}", times[times.len() / 2], times[times.len() * 99 / 100]);
        Ok(())
    })
}
