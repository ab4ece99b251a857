//! The comparison of two images.

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use chaos_tests::client::{Client, Way};
use chaos_tests::image::Image;
use chaos_tests::reports::{SBOM, SCAN, Subject, sbom, scan};
use chaos_tests::signing::Key;
use serde_json::{Value, json};

use super::image::{archive, push_chart};
use super::{neighbour, page};
use crate::fixture::on_cluster;

const SAME: &str = "They are the same";

async fn push(client: &Client, repository: &str, tag: &str, config: &Value) -> Result<String> {
    let image = Image::of(config.to_string().into(), vec![Bytes::from("compared")]);
    client.push(repository, tag, &image, Way::Put).await?;
    Ok(image.digest)
}

/// The card with this title must have all of `wanted`, and none of `unwanted`.
fn card_has(page: &str, title: &str, wanted: &[&str], unwanted: &[&str]) -> Result<()> {
    let (_, rest) = page.split_once(&format!("<h2>{title}</h2>")).with_context(|| format!("no {title}: {page}"))?;
    let card = rest.split("</section>").next().unwrap_or_default();
    for text in wanted {
        ensure!(card.contains(text), "{title} lacks {text}: {card}");
    }
    for text in unwanted {
        ensure!(!card.contains(text), "{title} has {text}: {card}");
    }
    Ok(())
}

#[test]
fn every_difference_in_the_configuration_is_shown() -> Result<()> {
    on_cluster(async |cluster| {
        let client = cluster.client();
        let show = async |query: &str| page(&client, &format!("/ui/repositories/compare/config?{query}"), 200).await;
        let options = |heap: &str| format!("JAVA_OPTS={}-Xmx{heap}", "-Da=b ".repeat(70));
        let old = json!({"config": {"Env": [options("512m"), "KEPT=1"]}});
        let new = json!({"novel": "<b>", "config": {
            "Env": [options("4g"), "KEPT=1"], "Unheard": 7,
            "Healthcheck": {"Test": ["CMD", "probe"], "Interval": 30_000_000_000_u64},
        }});
        let reordered = json!({"config": {"Env": ["KEPT=1", options("512m")]}});
        for (tag, config) in [("old", old), ("new", new), ("reordered", reordered), ("odd", json!("text"))] {
            push(&client, "compare/config", tag, &config).await?;
        }
        let compared = show("image=new&with=old").await?;
        let wanted = ["<mark>Xmx512m<", "<mark>Xmx4g<", "Health check", "probe", "Unheard", "Only in new:"];
        card_has(&compared, "Settings", &wanted, &["KEPT", SAME])?;
        card_has(&compared, "Other configuration", &["novel", "&lt;b&gt;"], &["<b>", SAME])?;
        card_has(&compared, "Layers", &[SAME], &[])?;
        card_has(&show("image=old&with=reordered").await?, "Other configuration", &["how they are written"], &[])?;
        card_has(&show("image=old&with=odd").await?, "Configuration", &["not compared"], &[SAME])?;
        let tab = show("image=new&tab=configuration").await?;
        card_has(&tab, "Container settings", &["-Xmx4g", "Health check", "Interval=30s", "Unheard"], &[])
    })
}

#[test]
fn the_metadata_and_the_values_of_charts_are_compared() -> Result<()> {
    on_cluster(async |cluster| {
        let client = cluster.client();
        let values = |tag: &str| archive(&[("shop/values.yaml", &format!("image:\n  tag: {tag}\n"))]);
        for (version, app, files) in
            [("1.0.0", "a", values("one")?), ("1.1.0", "b", values("two")?), ("1.2.0", "b", "damaged".into())]
        {
            let metadata = json!({"name": "shop", "version": version, "appVersion": app});
            push_chart(&client, "compare/chart", version, &metadata, &files).await?;
        }
        let compared = page(&client, "/ui/repositories/compare/chart?image=1.1.0&with=", 200).await?;
        card_has(&compared, "Chart metadata", &[">version<", ">appVersion<"], &["shop", SAME])?;
        card_has(&compared, "Values", &["image:", "<mark>one", "<mark>two"], &[SAME])?;
        let compared = page(&client, "/ui/repositories/compare/chart?image=1.2.0&with=", 200).await?;
        card_has(&compared, "Values", &["cannot be compared"], &[SAME, "two"])
    })
}

#[test]
fn packages_and_findings_are_only_the_same_if_both_were_read() -> Result<()> {
    on_cluster(async |cluster| {
        let client = cluster.client();
        let repository = "compare/reports";
        let show = async |query: &str| page(&client, &format!("/ui/repositories/{repository}?{query}"), 200).await;
        let key = Key::new()?;
        let log4shell = ["CVE-2021-44228", "CRITICAL", "log4j", "2.14.1", "2.15.0"];
        let kept = ["CVE-2020-0001", "LOW", "zlib", "1.3", ""];
        for (tag, version, findings) in [
            ("old", "2.14.1", &[log4shell, kept][..]),
            ("new", "2.17.1", &[kept]),
            ("rebuilt", "2.17.1", &[kept]),
            ("damaged", "2.17.1", &[kept]),
        ] {
            let digest = push(&client, repository, tag, &json!({"author": tag})).await?;
            let subject = Subject { client: &client, repository, digest: &digest };
            let mut packages = vec![("zlib".to_owned(), "1.3".to_owned())];
            packages.extend((0..60).map(|number| (format!("log4j-{number:02}"), version.to_owned())));
            subject.attest(&key, SBOM, &sbom(packages)).await?;
            subject.attest(&key, SCAN, &scan(findings, "", 1)).await?;
            if tag == "damaged" {
                subject.attach("application/spdx+json", "{".to_owned(), json!({})).await?;
            }
        }
        push(&client, repository, "bare", &json!({})).await?;

        let compared = show("image=new&with=old").await?;
        card_has(&compared, "Findings", &["CVE-2021-44228", "Only in old:", "unverified"], &["CVE-2020-0001", SAME])?;
        let next = "list=packages&amp;after=";
        card_has(&compared, "Packages", &["log4j-49", "2.<mark>17.</mark>1", "of 60", next], &["log4j-50", "zlib"])?;
        let second = page(&client, &neighbour(&compared, "next")?, 200).await?;
        card_has(&second, "Packages", &["log4j-59"], &["log4j-49"])?;
        let compared = show("image=new&with=rebuilt").await?;
        card_has(&compared, "Findings", &[SAME], &[])?;
        card_has(&compared, "Packages", &[SAME], &[])?;
        let compared = show("image=new&with=bare").await?;
        card_has(&compared, "Findings", &["has no scan"], &[SAME, "CVE"])?;
        card_has(&compared, "Packages", &["has no SBOM"], &[SAME, "zlib"])?;
        card_has(&show("image=new&with=damaged").await?, "Packages", &["is unreadable"], &[SAME])
    })
}

#[test]
fn the_previous_version_is_one_click_away_and_a_typo_keeps_the_form() -> Result<()> {
    on_cluster(async |cluster| {
        let client = cluster.client();
        let show =
            async |query: &str, status| page(&client, &format!("/ui/repositories/compare/near?{query}"), status).await;
        let mut digests = Vec::new();
        for (number, tag) in ["latest", "latest", "3.9.0", "3.10.0", "3.9.1-login", "1.0.0"].into_iter().enumerate() {
            digests.push(push(&client, "compare/near", tag, &json!({"author": number})).await?);
        }
        ensure!(show("image=3.10.0", 200).await?.contains("?image=3.10.0&amp;with=\">Compare with previous"));
        for (tag, previous) in [("3.10.0", "3.9.0"), ("latest", &digests[0])] {
            let compared = show(&format!("image={tag}&with="), 200).await?;
            ensure!(compared.contains(&format!("?image={previous}\"")), "{compared}");
        }
        ensure!(show("image=1.0.0&with=", 200).await?.contains("no earlier version"));
        for (typed, shown) in [("3.9.O", "3.9.O"), ("../%3Cb%3E", "../&lt;b&gt;")] {
            let form = show(&format!("image=3.10.0&with={typed}"), 404).await?;
            ensure!(form.contains("has no image") && form.contains(&format!("value=\"{shown}\"")), "{form}");
            let place = |tag: &str| form.find(&format!("<option value=\"{tag}\"")).with_context(|| form.clone());
            ensure!(place("3.9.0")? < place("1.0.0")?, "{form}");
        }
        Ok(())
    })
}
