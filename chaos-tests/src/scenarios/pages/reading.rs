//! A user finds an image, compares two tags, and sees a push to another node.

use anyhow::{Context as _, Result, ensure};

use super::accounts::{AccountKind, CompanyUsers};
use super::releases::COMMIT;
use super::window::{BrowserWindow, Screen};
use crate::browser::Driver;
use crate::client::Way;
use crate::fixture::SOON;
use crate::image::Image;
use crate::wait::with_retries;

pub(super) async fn read(driver: &Driver, users: &CompanyUsers) -> Result<()> {
    BrowserWindow::with(driver, users, Screen::DESKTOP, async |window| {
        window.log_in(AccountKind::Administrator).await?;
        find_and_compare(window).await?;
        see_a_push(window).await
    })
    .await
}

async fn find_and_compare(window: &BrowserWindow<'_>) -> Result<()> {
    for text in ["CVE-2026-2817", COMMIT, "shopping"] {
        // The first search may be cut short, before all reports are read.
        with_retries(SOON, &format!("a search for {text} finds shop/cart"), async || {
            window.fill("Search the registry", text).await?;
            window.enter().await?;
            window.shows(&["shop/cart"]).await
        })
        .await?;
    }
    window.click("shop/cart", "").await?;
    window.click("1.5.0", "").await?;
    let runs = "Namespace default in cluster production-eu";
    window.shows(&["Signed by release", &COMMIT[..7], "CVE-2026-2817", runs]).await?;

    let image = window.address().await?;
    window.fill("Namespace", "default").await?;
    window.click("May it run?", "").await?;
    window.shows(&["may run in namespace default.", "ready-for-production"]).await?;
    window.go(&image).await?;

    window.control("Copy", "").await?.context("no command can be copied")?.click().await?;
    with_retries(SOON, "the command is copied", async || window.control("Copied", "").await?.context("not yet"))
        .await?;

    window.click("History", "").await?;
    window.fill("Compare with", "1.4.0").await?;
    window.click("Compare", "").await?;
    window.shows(&["1 layer in common", "VERSION=1.4.0"]).await
}

async fn see_a_push(window: &BrowserWindow<'_>) -> Result<()> {
    window.go("/ui/repositories/shop/cart").await?;
    window.browser.execute("window.isSamePage = true", Vec::new()).await?;
    window.fill("Filter by tag", "half typed").await?;
    window.browser.execute("document.activeElement.blur()", Vec::new()).await?;
    let other_node = window.users.client(AccountKind::Administrator).only(2);
    let image = Image::random(&mut rand::rng(), &[2_000]);
    other_node.push("shop/cart", "2.0.0-rc1", &image, Way::Put).await?;
    with_retries(SOON, "the page shows a push to another node", async || window.shows(&["2.0.0-rc1"]).await).await?;
    let is_same_page: bool = window.run("return window.isSamePage === true", Vec::new()).await?;
    ensure!(is_same_page, "the page was loaded again");
    let typed: String = window.run("return document.querySelector('main [name=search]').value", Vec::new()).await?;
    ensure!(typed == "half typed", "the update has left {typed:?} of what was typed");
    Ok(())
}
