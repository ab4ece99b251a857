//! What no page may do: scroll sideways, cause an error in the console, or break a rule of axe-core.

use std::fs;
use std::path::Path;

use anyhow::{Result, ensure};
use parking_lot::Mutex;

use super::window::{BrowserWindow, Screen};
use crate::browser::Driver;
use crate::tools;

const AXE: &str = "axe/node_modules/axe-core/axe.min.js";

/// Returns a line for each broken rule. Without `preload`, axe-core fetches nothing that the page's policy forbids.
const RUN_AXE: &str = "
    return axe.run({preload: false, resultTypes: ['violations']}).then(({violations}) => violations.map(({id, help, nodes}) =>
        `axe-core: ${help} (${id}), ${nodes.length} times, first at ${nodes[0].html.slice(0, 200)}`));";

/// Examines pages. It goes on after a defect, so that one run finds all of them.
pub(super) struct DefectFinder<'a> {
    driver: &'a Driver,
    axe: String,
    screenshots: Option<&'a Path>,
    count: Mutex<usize>,
}

impl<'a> DefectFinder<'a> {
    pub(super) fn new(driver: &'a Driver, screenshots: Option<&'a Path>) -> Result<Self> {
        let [axe] = tools::find([AXE])?;
        if let Some(folder) = screenshots {
            fs::create_dir_all(folder)?;
        }
        Ok(Self { driver, axe: fs::read_to_string(axe)?, screenshots, count: Mutex::new(0) })
    }

    /// Examines the page in a window, which should have this HTTP status, and saves its screenshot.
    pub(super) async fn examine(&self, window: &BrowserWindow<'_>, name: &str, status: u16) -> Result<()> {
        let Screen { width, is_dark } = window.screen;
        let name = format!("{name}-{width}-{}", if is_dark { "dark" } else { "light" });
        let mut defects = Vec::new();
        let actual = window.status().await?;
        if actual != status {
            defects.push(format!("the status is {actual}, not {status}"));
        }
        let needed: u32 = window.run("return document.documentElement.scrollWidth", Vec::new()).await?;
        if needed > width {
            defects.push(format!("it scrolls sideways, because it is {needed} pixels wide"));
        }
        for entry in window.browser.browser_log().await? {
            // The console also reports the status of an error page.
            if !entry.message.contains(&format!("responded with a status of {status} ")) {
                defects.push(format!("console: {}", entry.message));
            }
        }
        window.browser.execute(self.axe.clone(), Vec::new()).await?;
        defects.extend(window.run::<Vec<String>>(RUN_AXE, Vec::new()).await?);

        let address = window.address().await?;
        for defect in &defects {
            println!("{name} ({address}): {defect}");
        }
        *self.count.lock() += defects.len();
        self.photograph(window, &name).await
    }

    /// An error if any page has had a defect.
    pub(super) fn verdict(&self) -> Result<()> {
        let count = *self.count.lock();
        ensure!(count == 0, "the pages have {count} defects, which are printed above");
        Ok(())
    }

    async fn photograph(&self, window: &BrowserWindow<'_>, name: &str) -> Result<()> {
        let Some(folder) = self.screenshots else { return Ok(()) };
        // `docs/images/take` needs these in the size of the window.
        if name.starts_with("image-1280-") || name.starts_with("cluster-1280-") {
            fs::write(folder.join(format!("{name}-top.png")), window.browser.screenshot_as_png().await?)?;
        }
        Ok(fs::write(folder.join(format!("{name}.png")), self.driver.whole_page(&window.browser).await?)?)
    }
}
