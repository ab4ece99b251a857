//! What is known about an image, and its promotion. `tools.rs` has the real programs.

mod promotion;
mod tools;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use chaos_tests::client::{Client, Method, Way};
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::image::{Image, OCI_INDEX, OCI_MANIFEST, descriptor, sha256};
use chaos_tests::reports::{Finding, SBOM, SCAN, Subject, sbom, scan};
use chaos_tests::signing::{BUNDLE, EMPTY, Key};
use serde_json::{Value, json};

use crate::fixture::{command, has, on_cluster_with, succeeds, tags_of};
use crate::foreign_text::{AWKWARD, is_escaped};

const OPENSSL: Finding<'_> = ["CVE-2026-1234", "CRITICAL", "libssl3", "3.5.1", "3.5.2"];

const ENVELOPE: &str = "application/vnd.dsse.envelope.v1+json";

/// A node with the signer `scanner`, and the image `app:v1`.
struct Scanned<'a> {
    cluster: &'a Cluster,
    client: Client,
    key: Key,
    digest: String,
}

fn scanned(test: impl AsyncFnOnce(&Scanned<'_>) -> Result<()>) -> Result<()> {
    on_cluster_with(Options { nodes: 1, ..Options::default() }, async |cluster| {
        let client = cluster.client();
        let key = Key::new()?;
        client.apply(&key.signer("scanner")).await?;
        let digest = push_for(&client, "app", "v1", "amd64").await?.digest;
        test(&Scanned { cluster, client, key, digest }).await
    })
}

async fn push_for(client: &Client, repository: &str, tag: &str, architecture: &str) -> Result<Image> {
    let config = json!({"os": "linux", "architecture": architecture}).to_string();
    let image = Image::of(config.into(), vec![format!("{:20000}", format!("{repository}:{tag}")).into()]);
    client.push(repository, tag, &image, Way::Put).await?;
    Ok(image)
}

/// Pushes an index for amd64 and arm64. Returns its digest, and then theirs.
async fn push_both(client: &Client, repository: &str, tag: &str) -> Result<[String; 3]> {
    let mut entries = Vec::new();
    let mut digests = Vec::new();
    for architecture in ["amd64", "arm64"] {
        let image = push_for(client, repository, &format!("{tag}-{architecture}"), architecture).await?;
        let mut entry = descriptor(OCI_MANIFEST, &image.manifest);
        entry["platform"] = json!({"os": "linux", "architecture": architecture});
        entries.push(entry);
        digests.push(image.digest);
    }
    let index = json!({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": entries}).to_string();
    client.put_manifest(repository, tag, OCI_INDEX, index.clone().into()).await?.expect(&[201])?;
    Ok([sha256(index.as_bytes()), digests.remove(0), digests.remove(0)])
}

/// Runs a command, which must print all of `wanted`. A text that begins with `!` must be absent.
async fn says(cluster: &Cluster, line: &str, wanted: &[&str]) -> Result<String> {
    let said = succeeds(cluster, &Vec::from_iter(line.split(' '))).await?;
    contains(&said, wanted).context(line.to_owned())?;
    Ok(said)
}

fn contains(text: &str, wanted: &[&str]) -> Result<()> {
    for part in wanted {
        ensure!(part.strip_prefix('!').map_or(text.contains(part), |absent| !text.contains(absent)), "{part}: {text}");
    }
    Ok(())
}

/// Runs a command, which must fail and say this.
async fn refuses(cluster: &Cluster, line: &str, reason: &str) -> Result<()> {
    let (done, said) = command(cluster, &Vec::from_iter(line.split(' '))).await?;
    ensure!(!done && said.contains(reason), "{line}: {said}");
    Ok(())
}

impl Scanned<'_> {
    fn subject(&self) -> Subject<'_> {
        Subject { client: &self.client, repository: "app", digest: &self.digest }
    }

    /// Replaces what is under cosign's tag for attestations.
    async fn put_envelopes(&self, envelopes: &[Value]) -> Result<()> {
        let config = Bytes::from("{}");
        let mut layers = Vec::new();
        self.client.push_blob("app", &config, Way::Post).await?;
        for envelope in envelopes.iter().map(|envelope| Bytes::from(envelope.to_string())) {
            self.client.push_blob("app", &envelope, Way::Post).await?;
            layers.push(descriptor(ENVELOPE, &envelope));
        }
        let manifest = json!({"schemaVersion": 2, "config": descriptor(EMPTY, &config), "layers": layers});
        let tag = format!("{}.att", self.digest.replace(':', "-"));
        self.client.put_manifest("app", &tag, OCI_MANIFEST, manifest.to_string().into()).await?.expect(&[201])?;
        Ok(())
    }
}

#[test]
fn nothing_that_a_pusher_attaches_hides_a_verified_finding() -> Result<()> {
    scanned(async |it| {
        let subject = it.subject();
        let stranger = Key::new()?;
        let clean = scan(&[], "", 0);
        let old = it.key.bundle(&it.digest, SCAN, &scan(&[], "", 48))?;
        subject.attest(&it.key, SCAN, &scan(&[OPENSSL], "", 1)).await?;
        let of_other = it.key.bundle(&sha256(b"other"), SCAN, &clean)?;
        for number in 0..70 {
            let label = json!({"dev.sigstore.bundle.predicateType": SCAN, "number": number.to_string()});
            match number % 4 {
                0 => subject.attest(&stranger, SCAN, &clean).await?,
                1 => subject.attach("application/json", clean.to_string(), label).await?,
                2 => subject.attach(BUNDLE, format!("{old}{}", " ".repeat(number)), label).await?,
                _ => subject.attach(BUNDLE, of_other.to_string(), label).await?,
            };
        }
        let wanted = [
            "[verified] 1 critical (trivy, attested by scanner), 1h ago",
            "[unverified] no findings",
            "![verified] no",
        ];
        says(it.cluster, "inspect app:v1", &wanted).await?;
        says(
            it.cluster,
            "inspect app:v1 --findings critical",
            &["CVE-2026-1234  libssl3  3.5.1    3.5.2     verified"],
        )
        .await?;
        subject.attest(&it.key, SCAN, &clean).await?;
        says(it.cluster, "inspect app:v1 --findings", &["[verified] no findings", "No findings to show", "!CVE"])
            .await
            .map(drop)
    })
}

/// What Grype wrote so many hours ago, as the predicate of a scan.
fn by_grype(hours_ago: u64) -> Value {
    let mut report = scan(&[], "", hours_ago);
    let found = json!({"vulnerability": {"id": "CVE-2026-7777", "severity": "Critical"}, "artifact": {"name": "zlib"}});
    report["scanner"]["result"] = json!({"matches": [found], "descriptor": {"name": "grype"}});
    report
}

#[test]
fn no_number_of_clean_scans_hides_or_deletes_that_of_another_tool() -> Result<()> {
    scanned(async |it| {
        let unsigned = push_for(&it.client, "app", "unsigned", "amd64").await?.digest;
        let unsigned = Subject { digest: &unsigned, ..it.subject() };
        let bundle = |report: &Value| it.key.bundle(&it.digest, SCAN, report);
        for number in 0..12 {
            let report = if number == 0 { by_grype(0) } else { scan(&[], "", 0) };
            it.subject().attest(&it.key, SCAN, &report).await?;
            unsigned.attach("application/json", report.to_string(), json!({"number": number.to_string()})).await?;
        }
        let both = ["1 critical (grype", "no findings (trivy", "CVE-2026-7777", "!may be more"];
        // The second time, the node remembers the older ones.
        for _ in 0..2 {
            says(it.cluster, "inspect app:v1 --findings", &both).await?;
            says(it.cluster, "inspect app:unsigned --findings", &both).await?;
        }
        contains(&it.client.get("/ui/repositories/app").await?.text(), &["1 critical"])?;
        it.client.apply("{kind: retention, scans: [{repositories: app, keep_newest: 1}]}").await?;
        says(it.cluster, "retention run", &["Deleted 0 tags and 20 scans."]).await?;
        says(it.cluster, "inspect app:v1 --findings", &both).await?;

        // cosign 2 has them all under one tag. This newer scan by Grype is only there.
        let mut newer = by_grype(0);
        newer["scanner"]["result"]["matches"][0]["vulnerability"]["severity"] = "High".into();
        let mut envelopes = vec![bundle(&newer)?["dsseEnvelope"].take()];
        for _ in 0..6 {
            envelopes.push(bundle(&scan(&[], "", 0))?["dsseEnvelope"].take());
        }
        it.put_envelopes(&envelopes).await?;
        says(it.cluster, "inspect app:v1", &["1 high (grype", "no findings (trivy", "!critical"]).await.map(drop)
    })
}

#[test]
fn a_clean_scan_does_not_make_up_for_one_that_is_unreadable_or_has_no_time() -> Result<()> {
    scanned(async |it| {
        let advisory = json!({"id": "a".repeat(300), "affects": vec![json!({}); 900]});
        for (tag, report) in [
            ("costly", json!({"bomFormat": "CycloneDX", "vulnerabilities": [&advisory, &advisory]})),
            ("partial", json!({"matches": [7], "descriptor": {"name": "grype"}})),
            ("foreign", json!({"scanner": {"result": {"problems": ["CVE-2026-7777"]}}})),
        ] {
            let digest = push_for(&it.client, "app", tag, "amd64").await?.digest;
            let subject = Subject { digest: &digest, ..it.subject() };
            subject.attest(&it.key, SCAN, &report).await?;
            for _ in 0..6 {
                subject.attest(&it.key, SCAN, &scan(&[], "", 0)).await?;
            }
            let wanted = ["unknown: the report sha256:", "findings are unknown", "!No findings to show"];
            says(it.cluster, &format!("inspect app:{tag} --findings"), &wanted).await?;
            let found = it.client.get(&format!("/api/v1/inspection?image=app:{tag}")).await?.json();
            ensure!(found["unscanned"] == json!(["linux/amd64"]), "{found}");
            let page = it.client.get(&format!("/ui/repositories/app?image={tag}&findings=")).await?.text();
            contains(&page, &["may be incomplete", "!No findings to show"])?;
        }

        let undated = json!({"runs": [{"tool": {"driver": {"name": "Trivy"}}, "results": []}]});
        it.subject().attest(&it.key, SCAN, &scan(&[OPENSSL], "", 5)).await?;
        it.subject().attest(&it.key, SCAN, &undated).await?;
        let wanted = [
            "1 critical (trivy, attested by scanner), 5h ago",
            "no findings (trivy, attested by scanner, undated database), attached",
        ];
        says(it.cluster, "inspect app:v1", &wanted).await?;
        contains(&it.client.get("/ui/repositories/app").await?.text(), &["Scan incomplete", "Attached <time"])?;
        it.subject().attest(&it.key, SCAN, &scan(&[], "", 0)).await?;
        says(it.cluster, "inspect app:v1", &["!critical", "!scanner), attached"]).await.map(drop)
    })
}

#[test]
fn a_report_about_something_else_does_not_make_an_image_clean() -> Result<()> {
    scanned(async |it| {
        let of = |digest: &str| {
            let mut report = scan(&[], "", 0);
            report["scanner"]["result"]["Metadata"]["RepoDigests"] = json!([format!("r.example/app@{digest}")]);
            report
        };
        it.subject().attest(&it.key, SCAN, &scan(&[OPENSSL], "", 1)).await?;
        it.subject().attest(&it.key, SCAN, &of(&sha256(b"other"))).await?;
        says(it.cluster, "inspect app:v1", &["[verified] 1 critical", "describes another image", "![verified] no"])
            .await?;
        it.subject().attest(&it.key, "https://example.com/secrets", &scan(&[], "", 0)).await?;
        it.subject().attach("application/vnd.aquasec.trivy.report+json", "{\"Schema".to_owned(), json!({})).await?;
        says(it.cluster, "inspect app:v1", &["[verified] 1 critical", "Scan without a readable result"]).await?;
        it.subject().attest(&it.key, SCAN, &of(&it.digest)).await?;
        says(it.cluster, "inspect app:v1 --findings", &["!CVE"]).await.map(drop)
    })
}

#[test]
fn only_the_signed_part_of_an_envelope_counts_and_replacing_it_hides_nothing() -> Result<()> {
    scanned(async |it| {
        let mut envelope = it.key.bundle(&it.digest, SCAN, &scan(&[OPENSSL], "", 1))?["dsseEnvelope"].take();
        let forged = Key::new()?.bundle(&it.digest, SCAN, &scan(&[], "", 0))?["dsseEnvelope"].take();
        envelope["dsseEnvelope"] = forged.clone();
        envelope["predicate"] = scan(&[], "", 0);
        it.put_envelopes(&[envelope]).await?;
        says(it.cluster, "inspect app:v1", &["[verified] 1 critical", "!no findings"]).await?;
        it.put_envelopes(&[forged]).await?;
        says(it.cluster, "inspect app:v1", &["[verified] 1 critical", "[unverified] no findings"]).await?;
        says(it.cluster, "tag list app --long", &["v1", "not signed", "!.att"]).await?;
        let page = it.client.get("/ui/repositories/app").await?.expect(&[200])?.text();
        let attachments = "Attachment tags<span class=\"count\">1<";
        contains(&page, &["1 critical", "Not signed", "\"Pulls\">0</td>", attachments, "!.att"])
    })
}

#[test]
fn a_scan_of_one_platform_says_nothing_about_another() -> Result<()> {
    scanned(async |it| {
        let [index, amd, arm] = push_both(&it.client, "app", "both").await?;
        let on = |digest| Subject { digest, ..it.subject() };
        says(it.cluster, "inspect app:both --findings", &["no scan is attached", "findings are unknown"]).await?;
        on(&index).attest(&it.key, SCAN, &scan(&[], "", 3)).await?;
        says(it.cluster, "inspect app:both", &["for an unstated platform", "unknown for linux/amd64, linux/arm64"])
            .await?;
        on(&index).attest(&it.key, SCAN, &scan(&[OPENSSL], "amd64", 2)).await?;
        on(&arm).attest(&it.key, SCAN, &scan(&[], "amd64", 1)).await?;
        let wanted = ["1 critical for linux/amd64", "unknown for linux/arm64", "it describes an image for linux/amd64"];
        says(it.cluster, "inspect app:both", &wanted).await?;
        it.key.sign(&it.client, "app", &index).await?;
        says(
            it.cluster,
            &format!("inspect app@{amd:.19}"),
            &["[verified] its index, by scanner", "1 critical", "!Scanned      unknown"],
        )
        .await?;
        says(it.cluster, &format!("inspect app@{arm:.19}"), &["!critical", "unknown"]).await.map(drop)
    })
}

#[test]
fn reports_stay_text_and_are_only_sent_as_files() -> Result<()> {
    scanned(async |it| {
        let script = "<script>alert(1)</script>";
        let subject = it.subject();
        subject.attest(&it.key, SCAN, &scan(&[[script, "HIGH", AWKWARD, script, script]], "", 0)).await?;
        let packages = sbom([(script.to_owned(), "1".to_owned()), ("zlib".to_owned(), "2".to_owned())]);
        subject.attest(&it.key, SBOM, &packages).await?;
        subject.attach("text/html", script.to_owned(), json!({})).await?;
        let said = says(it.cluster, "inspect app:v1 --findings --packages", &["zlib"]).await?;
        is_escaped(&said, "")?;
        let page = async |query: &str| {
            anyhow::Ok(it.client.get(&format!("/ui/repositories/app?image=v1{query}")).await?.text())
        };
        for query in ["", "&findings=", "&packages=alert"] {
            contains(&page(query).await?, &["&lt;script&gt;alert", "!<script>alert", "!>zlib<"])?;
        }
        let page = page("&tab=attachments").await?;
        let mut files = Vec::new();
        for link in page.split('"').filter(|part| part.starts_with("/ui/attachments/")) {
            let file = it.client.get(&link.replace("&amp;", "&")).await?.expect(&[200])?;
            has(&file, "content-type", "application/octet-stream")?;
            ensure!(file.header("content-disposition").is_some_and(|it| it.starts_with("attachment")));
            files.push(file.text());
        }
        ensure!(
            files.len() == 5 && files.contains(&packages.to_string()) && files.contains(&script.to_owned()),
            "{files:?}"
        );
        Ok(())
    })
}

#[test]
fn a_rule_keeps_the_newest_scans_of_each_signer_and_deletes_nothing_else() -> Result<()> {
    scanned(async |it| {
        let subject = it.subject();
        let stranger = Key::new()?;
        let mut kept = vec![subject.attest(&it.key, SBOM, &sbom([("zlib".to_owned(), "1".to_owned())])).await?];
        kept.push(sha256(&it.key.sign(&it.client, "app", &it.digest).await?));
        // The order of the pushes is not that of the scans.
        for hours in [30, 50, 20, 40] {
            let manifest = subject.attest(&it.key, SCAN, &scan(&[OPENSSL], "", hours)).await?;
            kept.extend((hours <= 30).then_some(manifest));
        }
        for hours in [3, 2, 1] {
            let manifest = subject.attest(&stranger, SCAN, &scan(&[], "", hours)).await?;
            kept.extend((hours <= 2).then_some(manifest));
        }
        it.client.apply("{kind: retention, scans: [{repositories: 'ap*', keep_newest: 2}]}").await?;
        says(it.cluster, "retention plan", &["3 old scans would be deleted"]).await?;
        says(it.cluster, "retention run", &["Deleted 0 tags and 3 scans."]).await?;
        let left = it.client.get(&format!("/v2/app/referrers/{}", it.digest)).await?.json();
        let mut left = Vec::from_iter(
            left["manifests"].as_array().context("a list")?.iter().filter_map(|it| it["digest"].as_str()),
        );
        kept.sort();
        left.sort_unstable();
        ensure!(left == kept && tags_of(&it.client, "app").await? == ["v1"], "{left:?}");
        Ok(())
    })
}

#[test]
fn images_are_found_by_description_path_and_short_digest() -> Result<()> {
    scanned(async |it| {
        let labels = json!({
            "org.opencontainers.image.description": "Takes Payments", "org.opencontainers.image.revision": "c0ffee0123",
            "org.opencontainers.image.source": "javascript:alert(1)",
        });
        let image = Image::of(json!({"config": {"Labels": labels}}).to_string().into(), vec!["pay".into()]);
        it.client.push("shop/pay", "v1.10.0", &image, Way::Put).await?;
        for tag in ["v1.9.0", "main"] {
            says(it.cluster, &format!("tag move shop/pay:{tag}=v1.10.0"), &[]).await?;
        }
        let page = async |path: &str| anyhow::Ok(it.client.get(path).await?.expect(&[200])?.text());
        let short = &image.digest[..19];
        for query in
            ["search=payments", "path=shop", &format!("search={short}"), &format!("search={}", &image.digest[7..])]
        {
            contains(&page(&format!("/?{query}")).await?, &[">shop/pay<", "Takes Payments", ">v1.10.0<", "!>app<"])?;
        }
        contains(
            &page(&format!("/ui/repositories/shop/pay?image={short}")).await?,
            &["c0ffee0123", "!href=\"javascript"],
        )?;
        let name = format!("/shop/pay@{short}");
        let redirect = it.client.send(Method::GET, &name, &[("accept", "text/html")], Bytes::new());
        has(&redirect.await?, "location", &format!("/ui/repositories/shop/pay?image={short}"))?;
        says(it.cluster, "tag list shop/pay", &["main\nv1.10.0\nv1.9.0\n"]).await?;
        says(it.cluster, "tag list shop/pay --sort version", &["v1.10.0\nv1.9.0\nmain\n"]).await?;
        let listed = says(it.cluster, "tag list shop/pay --long", &[short]).await?;
        ensure!(listed.find("main") < listed.find("v1.10.0"), "{listed}");
        says(it.cluster, &format!("tag move shop/pay:a={short}"), &[&image.digest]).await?;
        says(it.cluster, &format!("gc explain shop/pay@{short}"), &["shop/pay"]).await?;
        says(it.cluster, "inspect shop/pay:a", &["[unverified] from commit c0ffee0123", "no pull is recorded"]).await?;
        it.client.manifest("shop/pay", "a").await?.expect(&[200])?;
        says(it.cluster, &format!("block shop/pay@{short} --reason leak --yes"), &[]).await?;
        says(it.cluster, "inspect shop/pay:a", &["yes: this image is blocked", "leak", "!no pull"]).await?;
        refuses(it.cluster, &format!("inspect app@{short}"), "app has no image").await?;
        refuses(it.cluster, &format!("tag rollback app:v1 --to 1 --if-match {short}"), "--if-match").await?;
        it.client.manifest("shop/pay", short).await?.expect(&[400, 404])?;
        Ok(())
    })
}
