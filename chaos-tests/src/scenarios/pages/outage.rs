//! The page about the cluster does not stay green while its own node hangs.

use std::time::Duration;

use anyhow::{Result, ensure};

use super::accounts::{AccountKind, CompanyUsers};
use super::window::{BrowserWindow, Screen};
use crate::browser::Driver;
use crate::cluster::Cluster;
use crate::fixture::SOON;
use crate::wait::until_ok;

/// How soon the page must say so, according to the manual.
const NOTICED_WITHIN: Duration = Duration::from_secs(10);

const STOPPED: &str = "The node n1 has stopped answering.";

pub(super) async fn freeze_node(driver: &Driver, users: &CompanyUsers, cluster: &Cluster) -> Result<()> {
    BrowserWindow::with(driver, users, Screen::DESKTOP, async |window| {
        window.log_in(AccountKind::Auditor).await?;
        window.go("/ui/cluster").await?;
        // A selection holds up updates, but must not hold up the warning.
        window.browser.execute("getSelection().selectAllChildren(document.querySelector('h1'))", Vec::new()).await?;

        cluster.node(0).pause()?;
        let noticed = until_ok(NOTICED_WITHIN, "the page says that its node hangs", async || {
            window.shows(&[STOPPED, " UTC.", "Ask another node: n"]).await?;
            ensure!(!window.text().await?.contains("Healthy"), "it still says that the cluster is healthy");
            Ok(())
        })
        .await;
        let script = "return [...document.querySelectorAll('#outdated a')].map((link) => link.href).sort()";
        let offered = window.run::<Vec<String>>(script, Vec::new()).await;
        cluster.node(0).resume()?;
        noticed?;

        let offered = offered?;
        let mut others = [1, 2].map(|index| format!("{}/ui/cluster", cluster.node(index).url));
        others.sort();
        ensure!(offered == others, "the page offers {offered:?}");

        until_ok(3 * SOON, "the page is current again", async || {
            let is_outdated: bool = window.run("return !!document.getElementById('outdated')", Vec::new()).await?;
            ensure!(!is_outdated, "it still has its warning");
            Ok(())
        })
        .await
    })
    .await
}
