//! Searches of the audit log by what its page shows, and downloads.

use anyhow::{Context as _, Result, ensure};
use chaos_tests::client::{Client, Method, Way};
use chaos_tests::cluster::Cluster;
use chaos_tests::image::Image;
use chaos_tests::wait::until_ok;

use super::records::{finds, sentences};
use super::{RULES, on_protected};
use crate::fixture::{SOON, add, flotilla};

#[test]
fn the_audit_log_is_searched_by_what_it_shows() -> Result<()> {
    on_protected(async |cluster, root| {
        let robot = cluster.client().logged_in("ci", &add(cluster, &["robot", "add", "ci"]).await?);
        by_name_tag_and_date(root, &robot).await?;
        by_right(cluster, root).await?;
        failed_logins_are_refusals(cluster, root).await?;
        a_mistake_keeps_the_form(root).await?;
        a_download_has_the_whole_search(root, &robot, 110).await
    })
}

#[test]
#[ignore = "slow"]
fn a_download_has_more_records_than_one_search_returns() -> Result<()> {
    on_protected(async |cluster, root| {
        let robot = cluster.client().logged_in("ci", &add(cluster, &["robot", "add", "ci"]).await?);
        root.push("team/app", "v2", &Image::random(&mut rand::rng(), &[2_000]), Way::Put).await?;
        a_download_has_the_whole_search(root, &robot, 1050).await
    })
}

async fn text(client: &Client, path: &str, status: u16) -> Result<String> {
    Ok(client.get(path).await?.expect(&[status])?.text())
}

async fn by_name_tag_and_date(root: &Client, robot: &Client) -> Result<()> {
    let first = Image::random(&mut rand::rng(), &[2_000]);
    let second = first.variant("second");
    robot.push("team/app", "live", &first, Way::Put).await?;
    robot.push("team/app", "live", &second, Way::Put).await?;
    robot.push("team/app", "v2", &second, Way::Put).await?;
    let replaced = format!("{:.19}…", first.digest);
    let moved = format!("robot:ci pushed team/app:live, replacing {replaced}.");
    let all = ["robot:ci pushed team/app:live.", &moved, "robot:ci pushed team/app:v2."];
    for query in ["who=ci", "who=CI+", "who=robot/ci", "who=ci&repository=team", "who=ci&repository=team/"] {
        finds(root, &format!("changes=true&{query}"), &all).await?;
    }
    finds(root, "changes=true&who=user:ci", &[]).await?;
    finds(root, "changes=true&repository=team/app:live", &all[..2]).await?;
    finds(root, &format!("changes=true&repository={replaced}"), &all[..2]).await?;

    let found = root.get("/api/v1/audit?changes=true&repository=team/app:v2").await?.json();
    let day = &found["records"][0]["time"].as_str().context("a time")?[..10];
    let pushed = "pushed team/app:v2.";
    ensure!(text(root, &format!("/ui/audit?since={day}&until={day}"), 200).await?.contains(pushed));
    ensure!(text(root, "/ui/audit?since=30d&until=9999-12-31", 200).await?.contains(pushed));
    ensure!(!text(root, "/ui/audit?since=2020-01-01&until=2020-12-31", 200).await?.contains(pushed));
    Ok(())
}

async fn by_right(cluster: &Cluster, root: &Client) -> Result<()> {
    let pullers = "['user:a', 'user:b', 'user:c', 'user:d', 'user:e', 'user:f']";
    root.apply(&format!(
        "{RULES}  - {{who: {pullers}, may: pull, repositories: ['payments/**']}}
  - {{who: ['user:zoe'], may: manage, repositories: ['payments/**']}}\n"
    ))
    .await?;
    let sentence = |rights: [&str; 5]| {
        let rights = rights.map(|right| format!("user:{right} on payments/**")).join(", ");
        format!("user:root changed the document access/default: {rights}, and 2 more rights change.")
    };
    let strongest = sentence(["zoe gains manage", "a gains pull", "b gains pull", "c gains pull", "d gains pull"]);
    for query in ["repository=payments/**&changes=true", "repository=payments/app&action=rights", "rights_of=zoe"] {
        finds(root, query, &[&strongest]).await?;
    }
    finds(root, "rights_of=zoe&repository=team", &[]).await?;
    let page = text(root, "/ui/audit?rights_of=zoe", 200).await?;
    ensure!(page.contains("Show all 8") && page.contains("user:f gains pull on payments/**"), "{page}");

    let secret = cluster.secret_file();
    let connection = ["--url", &cluster.node(0).url, "--secret-file", secret.to_str().context("a path")?];
    let (_, said) = flotilla(&[&["audit", "--rights-of", "f"][..], &connection].concat()).await?;
    let wanted = sentence(["f gains pull", "zoe gains manage", "a gains pull", "b gains pull", "c gains pull"]);
    ensure!(said.contains(&wanted) && !said.contains("robot:ci"), "{said}");
    Ok(())
}

async fn failed_logins_are_refusals(cluster: &Cluster, root: &Client) -> Result<()> {
    let form = [("content-type", "application/x-www-form-urlencoded")];
    for name in ["nobody", "root"] {
        let body = format!("name={name}&password=wrong");
        cluster.client().send(Method::POST, "/login", &form, body.into()).await?.expect(&[401])?;
    }
    until_ok(SOON, "both are refusals", async || {
        let all = sentences(root, "action=refused").await?;
        ensure!(all.len() == 2 && all.iter().all(|it| it.starts_with("anonymous failed to log in")), "{all:?}");
        let of_root = sentences(root, "action=refused&who=Root").await?;
        ensure!(of_root.len() == 1 && of_root[0].contains("log in as root"), "{of_root:?}");
        Ok(())
    })
    .await
}

async fn a_mistake_keeps_the_form(root: &Client) -> Result<()> {
    for (query, field) in [
        ("repository=Team/App", r#"name="repository" value="Team/App""#),
        ("since=soon", r#"name="since" value="soon""#),
        ("since=2027-02-01&until=2027-01-01", r#"name="since" value="2027-02-01""#),
    ] {
        let page = text(root, &format!("/ui/audit?who=ci&{query}"), 400).await?;
        let label = page.split("<label>").find(|label| label.contains(field)).with_context(|| page.clone())?;
        ensure!(label.contains(r#"class="mistake""#) && page.contains(r#"name="who" value="ci""#), "{page}");
    }
    Ok(())
}

/// `pulls` must be more than a page shows.
async fn a_download_has_the_whole_search(root: &Client, robot: &Client, pulls: usize) -> Result<()> {
    for _ in 0..pulls {
        robot.get("/v2/team/app/manifests/v2").await?.expect(&[200])?;
    }
    let link = |page: &str, words: &str| {
        let (before, _) = page.split_once(words).with_context(|| format!("no {words}: {page}"))?;
        let (_, address) = before.rsplit_once("href=\"").context("an address")?;
        anyhow::Ok(address.split('"').next().unwrap_or_default().replace("&amp;", "&"))
    };
    until_ok(SOON, "the download from the second page has all pulls", async || {
        let search = "/ui/audit?action=read&who=ci&repository=team%2Fapp%3Av2";
        let second = text(root, &link(&text(root, search, 200).await?, "Next page")?, 200).await?;
        ensure!(link(&second, "Previous page")? == search, "{second}");
        let csv = text(root, &link(&second, "Download as CSV")?, 200).await?;
        let listed = csv.matches("robot:ci pulled team/app:v2.").count();
        ensure!(listed == pulls, "{listed} of {pulls} pulls");
        Ok(())
    })
    .await
}
