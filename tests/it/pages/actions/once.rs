//! A form has its effect once, and the page says so truthfully, at whichever node it arrives again.

use anyhow::{Result, ensure};
use chaos_tests::client::{Client, Method, Way};
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::image::Image;

use super::browser::{FormBrowser, PostForm, between};
use super::{TEAMS, push};
use crate::fixture::{add, on_cluster_with, tags_of, want};

/// What a browser says when it follows a link or sends a form.
const HTML: [(&str, &str); 1] = [("accept", "text/html")];

#[test]
fn a_form_makes_its_change_once_at_any_node() -> Result<()> {
    on_cluster_with(Options { auth: true, ..Options::default() }, async |cluster| {
        let password = add(cluster, &["user", "add", "root", "--admin"]).await?;
        let root = cluster.client().logged_in("root", &password);
        root.apply(TEAMS).await?;
        let here = FormBrowser::logged_in(cluster.client_of(cluster.node(0)), "root", &password).await?;
        let there = here.over(cluster.client_of(cluster.node(1)));
        tokens(cluster, &here, &there).await?;
        deletions(&root, &here, &there).await?;
        sessions(cluster, &password, &here).await?;

        let revoke = here.plan("/ui/account/revoke").await?;
        here.post(&revoke, &[]).await?.expect(&[200])?;
        let again = there.post(&revoke, &HTML).await?.expect(&[409])?.text();
        ensure!(again.contains("have been revoked"), "{again}");
        Ok(())
    })
}

async fn tokens(cluster: &Cluster, here: &FormBrowser, there: &FormBrowser) -> Result<()> {
    here.act("/ui/actions/add-robot/pay?name=pay.ci&days=30&review=1").await?;
    let form = here.plan("/ui/actions/renew-token/pay?robot=pay.ci&days=30&earlier=end&review=1").await?;
    let (one, other) = tokio::try_join!(here.post(&form, &[]), there.post(&form, &[]))?;
    let (first, second) = if one.status == 200 { (one, other) } else { (other, one) };
    let token = between(&first.expect(&[200])?.text(), "<code>echo ", " | docker login")?;
    for page in [second.expect(&[409])?.text(), there.was_sent(&form).await?] {
        ensure!(page.contains("earlier tokens were revoked") && page.contains("Create another token"), "{page}");
        ensure!(!page.contains("docker login"), "{page}");
    }
    cluster.client().logged_in("robot", &token).get("/v2/").await?.expect(&[200])?;
    Ok(())
}

/// More tags than an address has room for, and an image without any.
async fn deletions(root: &Client, here: &FormBrowser, there: &FormBrowser) -> Result<()> {
    let image = Image::random(&mut rand::rng(), &[]);
    let untagged = Image::random(&mut rand::rng(), &[]);
    root.push("pay/app", &untagged.digest, &untagged, Way::Post).await?;
    root.push("pay/app", "v0", &image, Way::Post).await?;
    let change =
        |number| serde_json::json!({"repository": "pay/app", "tag": format!("v{number}"), "digest": image.digest});
    let changes = serde_json::json!({"changes": Vec::from_iter((1..60).map(change))}).to_string();
    want(root, Method::POST, "/api/v1/transactions", &[("content-type", "application/json")], changes, &[200]).await?;

    let delete = format!("/ui/actions/delete-images/pay/app?images={}&images={}", image.digest, untagged.digest);
    push(root, "pay/app", "kept").await?;
    let result = here.act(&delete).await?;
    ensure!(here.undo(&result).await?.contains("You restored 2 images of pay/app, with 60 tags."));
    let form = here.plan(&delete).await?;
    here.confirm(&form).await?;
    ensure!(tags_of(root, "pay/app").await? == ["kept"]);
    there.undo(&there.was_sent(&form).await?).await?;
    ensure!(tags_of(root, "pay/app").await?.len() == 61);
    root.manifest("pay/app", &untagged.digest).await?.expect(&[200])?;

    here.act(&format!("/ui/actions/delete-images/pay/app?images={}", untagged.digest)).await?;
    let listed =
        between(&here.page("/ui/actions/restore-images/pay/app", 200).await?, r#"name="images" value=""#, "\"")?;
    ensure!(listed == untagged.digest, "{listed}");
    here.act(&format!("/ui/actions/restore-images/pay/app?images={listed}&review=1")).await?;
    root.manifest("pay/app", &untagged.digest).await?.expect(&[200])?;

    ensure!(here.page("/ui/actions/delete-tags/pay/app?tags=kept", 200).await?.contains("Delete the image instead"));
    ensure!(!here.page("/ui/actions/delete-tags/pay/app?tags=v1", 200).await?.contains("instead"));
    here.act("/ui/actions/delete-repository/pay/app").await?;
    push(root, "pay/app", "new").await?;
    let page = here.page("/ui/actions/restore-tags/pay/app?tags=kept", 404).await?;
    ensure!(page.contains("/ui/actions/restore-repository/pay/app") && !page.contains("Nothing was changed"), "{page}");
    Ok(())
}

async fn sessions(cluster: &Cluster, password: &str, here: &FormBrowser) -> Result<()> {
    let plan = "/ui/actions/delete-tags/pay/app?tags=new";
    let form = here.plan(plan).await?;
    let expired = FormBrowser::without_session(cluster.client()).post(&form, &HTML).await?.expect(&[303])?;
    let next = form_urlencoded::parse(expired.header("location").unwrap_or_default().as_bytes()).next();
    ensure!(next == Some(("/login?next".into(), plan.into())), "{next:?}");

    // The tab with these forms is older than this session.
    let newer = FormBrowser::logged_in(cluster.client(), "root", password).await?;
    let page = newer.post(&form, &HTML).await?.expect(&[403])?.text();
    ensure!(page.contains(&format!("<a href=\"{plan}\">Load the page again")), "{page}");
    let log_out = PostForm { path: "/logout".to_owned(), ..form };
    newer
        .post(&log_out, &[("origin", &cluster.node(0).url), ("sec-fetch-site", "same-origin")])
        .await?
        .expect(&[303])?;
    newer.page("/ui/account", 401).await?;

    let token = add(cluster, &["robot", "add", "auditor"]).await?;
    let auditor = FormBrowser::logged_in(cluster.client(), "auditor", &token).await?;
    ensure!(auditor.get("/", &HTML).await?.expect(&[303])?.header("location") == Some("/ui/teams"));
    ensure!(!auditor.page("/ui/account", 200).await?.contains("href=\"/\""), "a link leads to a refusal");
    Ok(())
}
