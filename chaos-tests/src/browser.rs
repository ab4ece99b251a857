//! Chromium, driven through chromedriver.

use std::process::Command;

use serde_json::json;
use thirtyfour::{Capabilities, ChromiumLikeCapabilities as _, DesiredCapabilities, WebDriver};

use crate::fixture::SOON;
use crate::process::Process;
use crate::wait::until_ok;
use crate::{ports, tools};

const PROGRAM: &str = "chromedriver";

/// A running chromedriver. Dropping it ends it.
pub(crate) struct Driver {
    port: u16,
    _process: Process,
}

impl Driver {
    /// Starts it.
    pub(crate) fn start() -> anyhow::Result<Self> {
        tools::require(&[PROGRAM])?;
        let port = ports::free(1)?[0];
        let mut command = Command::new(PROGRAM);
        command.arg(format!("--port={port}")).arg("--silent");
        Ok(Self { port, _process: Process::start(command)? })
    }

    /// Opens a window of this width in pixels, without cookies.
    pub(crate) async fn open(&self, width: u32, is_dark: bool) -> anyhow::Result<WebDriver> {
        let mut options = DesiredCapabilities::chrome();
        for argument in ["--headless=new", "--no-sandbox", "--disable-dev-shm-usage", "--hide-scrollbars"] {
            options.add_arg(argument)?;
        }
        options.add_arg(&format!("--blink-settings=preferredColorScheme={}", u8::from(!is_dark)))?;
        let is_phone = width < 500;
        let metrics =
            json!({"width": width, "height": if is_phone { 2400 } else { 900 }, "pixelRatio": 2, "mobile": is_phone});
        options.add_experimental_option("mobileEmulation", json!({"deviceMetrics": metrics}))?;
        let address = format!("http://127.0.0.1:{}", self.port);
        let options = Capabilities::from(options);
        until_ok(SOON, "the browser starts", async || Ok(WebDriver::new(&address, options.clone()).await?)).await
    }
}
