//! Chromium, driven through chromedriver.

use std::process::Command;

use anyhow::Context as _;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::json;
use thirtyfour::{Capabilities, ChromiumLikeCapabilities as _, DesiredCapabilities, LoggingPrefsLogLevel, WebDriver};

use crate::client::{Client, Method};
use crate::fixture::SOON;
use crate::process::Process;
use crate::wait::until_ok;
use crate::{ports, tools};

const PROGRAM: &str = "chromedriver";

/// Where a screenshot of a whole page ends, in pixels.
const SCREENSHOT_HEIGHT_MAX: u64 = 5000;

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
        options.set_browser_log_level(LoggingPrefsLogLevel::Severe)?;
        let is_phone = width < 500;
        let metrics =
            json!({"width": width, "height": if is_phone { 2400 } else { 900 }, "pixelRatio": 2, "mobile": is_phone});
        options.add_experimental_option("mobileEmulation", json!({"deviceMetrics": metrics}))?;
        let address = self.url();
        let options = Capabilities::from(options);
        until_ok(SOON, "the browser starts", async || Ok(WebDriver::new(&address, options.clone()).await?)).await
    }

    /// A PNG of the page in a window, including what is below its edge.
    pub(crate) async fn whole_page(&self, window: &WebDriver) -> anyhow::Result<Vec<u8>> {
        let script = "return [document.documentElement.scrollWidth, document.documentElement.scrollHeight]";
        let [width, height]: [u64; 2] = window.execute(script, Vec::new()).await?.convert()?;
        // The scale undoes the pixel ratio of the window.
        let clip = json!({"x": 0, "y": 0, "width": width, "height": height.min(SCREENSHOT_HEIGHT_MAX), "scale": 0.5});
        let command = json!({"cmd": "Page.captureScreenshot", "params": {"captureBeyondViewport": true, "clip": clip}});
        let path = format!("/session/{}/goog/cdp/execute", window.session_id());
        let client = Client::new(vec![self.url()]);
        let reply = client.send(Method::POST, &path, &[], command.to_string().into()).await?.expect(&[200])?.json();
        Ok(BASE64_STANDARD.decode(reply["value"]["data"].as_str().context("the browser has sent no picture")?)?)
    }

    fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }
}
