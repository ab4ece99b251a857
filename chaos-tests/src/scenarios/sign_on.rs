//! Single sign-on in a real browser, behind a balancer without affinity, while the leader dies.

use anyhow::{Context as _, ensure};
use thirtyfour::prelude::ElementQueryable as _;
use thirtyfour::{By, WebDriver};

use crate::balancer::Balancer;
use crate::browser::Driver;
use crate::cluster::{Cluster, Options};
use crate::fixture::{GROWN, add};
use crate::issuer::{self, CLIENT_SECRET, Issuer};
use crate::tools;

/// Lets Alice log in and make a personal token. Then runs a check with the URL of the balancer, and the name and password
/// from the `docker login` line of her page.
///
/// # Errors
/// A page does not show what it should, or the check fails.
pub async fn sign_on(check: impl AsyncFnOnce(&str, &str, &str) -> anyhow::Result<()>) -> anyhow::Result<()> {
    let [program] = tools::find([issuer::PROGRAM])?;
    let driver = Driver::start()?;
    let secrets = issuer::secrets_dir(CLIENT_SECRET)?;
    let options = Options::with_args(["--secrets-dir", secrets.path().to_str().context("a path")?]);
    let cluster = Cluster::start(Options { auth: true, ..options }).await?;
    let result = async {
        let balancer = Balancer::start(&cluster.urls()).await?;
        let issuer = Issuer::start_for(program, &balancer.url).await?;
        let password = add(&cluster, &["user", "add", "root", "--admin"]).await?;
        cluster.client().logged_in("root", &password).apply(&issuer.documents(&balancer.url)).await?;
        let window = driver.open(1440, false).await?;
        let line = login_line(&cluster, &window, &balancer.url).await;
        window.quit().await?;
        let line = line?;
        let words: Vec<&str> = line.split(' ').collect();
        let ["echo", token, "|", "docker", "login", host, "-u", name, "--password-stdin"] = words[..] else {
            anyhow::bail!("the page shows {line}");
        };
        ensure!(balancer.url == format!("http://{host}"), "the page names {host}");
        // Tokens do not depend on it.
        drop(issuer);
        check(&balancer.url, name, token).await
    };
    let result = result.await;
    cluster.judged(result)
}

async fn login_line(cluster: &Cluster, window: &WebDriver, url: &str) -> anyhow::Result<String> {
    let find = async |by: By| window.query(by).first().await;
    window.goto(url).await?;
    find(By::LinkText("Log in with corp")).await?.click().await?;
    let person = find(By::Name("person")).await?;
    let leader = cluster.leader().await?;
    leader.kill();
    person.send_keys("alice\n").await?;
    find(By::Css("a.user [title='user:corp/alice']")).await?.click().await?;
    let button = find(By::XPath("//button[.='Create a token']")).await?;
    let shown = find(By::Tag("main")).await?.text().await?;
    ensure!(shown.contains("ops, payments") && shown.contains("manage **"), "{shown}");
    button.click().await?;
    let line = find(By::XPath("//code[contains(., 'docker login')]")).await?.text().await?;

    window.goto(format!("{url}/ui/account")).await?;
    find(By::XPath("//button[.='Log out']")).await?.click().await?;
    find(By::LinkText("Log in with corp")).await.context("the session has not ended")?;
    leader.restart()?;
    cluster.wait_ready(GROWN).await?;
    Ok(line)
}
