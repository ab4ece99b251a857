//! A window of the browser, used as a person does: by the words on links, buttons and labels.

use anyhow::{Context as _, Result, bail, ensure};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use thirtyfour::{Key, TypingData, WebDriver, WebElement};

use super::accounts::{AccountKind, CompanyUsers};
use crate::browser::Driver;
use crate::fixture::SOON;
use crate::wait::until_ok;

/// How often the tab key is pressed before a control counts as unreachable.
const TABS_MAX: usize = 200;

/// Returns the first visible link or button of the content with the words of the first argument, or null. Unless the
/// second one is empty, it must be in a row that contains that text.
const FIND_CONTROL: &str = "
    const [words, row] = arguments;
    return [...document.querySelectorAll('main a, main button, main summary')].find((control) =>
        control.checkVisibility() && control.innerText.trim() === words
            && (!row || control.closest('tr, li')?.textContent.includes(row))) ?? null;";

/// Returns the field whose label begins with the first argument, or null.
const FIND_FIELD: &str = "
    const names = (field) => [field.ariaLabel, ...[...field.labels ?? []].map((label) => label.innerText.trim())];
    return [...document.querySelectorAll('input, select, textarea')].find((field) =>
        names(field).some((name) => name?.startsWith(arguments[0]))) ?? null;";

/// The width and the colours of a window.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Screen {
    pub(super) width: u32,
    pub(super) is_dark: bool,
}

impl Screen {
    pub(super) const DESKTOP: Self = Self { width: 1280, is_dark: false };
    pub(super) const ALL: [Self; 4] = [
        Self::DESKTOP,
        Self { width: 1280, is_dark: true },
        Self { width: 390, is_dark: false },
        Self { width: 390, is_dark: true },
    ];
}

/// A window that shows the pages of the first node.
pub(super) struct BrowserWindow<'a> {
    pub(super) browser: WebDriver,
    pub(super) screen: Screen,
    pub(super) users: &'a CompanyUsers,
}

impl<'a> BrowserWindow<'a> {
    /// Opens a window, uses it, and closes it.
    pub(super) async fn with<T>(
        driver: &Driver,
        users: &'a CompanyUsers,
        screen: Screen,
        work: impl AsyncFnOnce(&Self) -> Result<T>,
    ) -> Result<T> {
        let window = Self { browser: driver.open(screen.width, screen.is_dark).await?, screen, users };
        let mut result = work(&window).await;
        if result.is_err() {
            let address = window.address().await.unwrap_or_default();
            let text = window.text().await.unwrap_or_default();
            result = result.with_context(|| format!("the browser is at {address}, which shows:\n{text:.1500}\n"));
        }
        window.browser.quit().await?;
        result
    }

    /// Ends the session, if there is one, and logs in unless the account is anonymous.
    pub(super) async fn log_in(&self, kind: AccountKind) -> Result<()> {
        // Only the cookies of the current site can be deleted.
        self.go("/login").await?;
        self.browser.delete_all_cookies().await?;
        self.go("/login").await?;
        // The page before may have complained that its session has ended.
        self.browser.browser_log().await?;
        self.enter_password(kind).await
    }

    /// Fills in the login page, unless the account is anonymous.
    pub(super) async fn enter_password(&self, kind: AccountKind) -> Result<()> {
        let Some(password) = self.users.password(kind) else { return Ok(()) };
        self.fill("Name", kind.name()).await?;
        self.fill("Password", password).await?;
        self.click("Log in", "").await?;
        ensure!(!self.address().await?.starts_with("/login"), "{} cannot log in", kind.name());
        Ok(())
    }

    pub(super) async fn go(&self, address: &str) -> Result<()> {
        Ok(self.browser.goto(format!("{}{address}", self.users.url())).await?)
    }

    /// The path and the query of the page.
    pub(super) async fn address(&self) -> Result<String> {
        self.run("return location.pathname + location.search", Vec::new()).await
    }

    /// The HTTP status of the page.
    pub(super) async fn status(&self) -> Result<u16> {
        self.run("return performance.getEntriesByType('navigation')[0].responseStatus", Vec::new()).await
    }

    /// The visible text of the content.
    pub(super) async fn text(&self) -> Result<String> {
        self.run("return (document.querySelector('main') ?? document.body).innerText", Vec::new()).await
    }

    /// Checks that the content has all these texts.
    pub(super) async fn shows(&self, wanted: &[&str]) -> Result<()> {
        let text = self.text().await?;
        for words in wanted {
            ensure!(text.contains(words), "the page does not show {words:?}");
        }
        Ok(())
    }

    /// The result of a script.
    pub(super) async fn run<T: DeserializeOwned>(&self, script: &str, arguments: Vec<Value>) -> Result<T> {
        Ok(self.browser.execute(script.to_owned(), arguments).await?.convert()?)
    }

    /// Runs a script that loads another page, and waits for that.
    pub(super) async fn run_and_leave(&self, script: &str, arguments: Vec<Value>) -> Result<()> {
        self.leave(async { self.run::<Value>(script, arguments).await.map(drop) }).await
    }

    /// The link or button with these words. Unless `row` is empty, it is in a row with that text.
    pub(super) async fn control(&self, words: &str, row: &str) -> Result<Option<WebElement>> {
        let found = self.browser.execute(FIND_CONTROL, vec![json!(words), json!(row)]).await?;
        if found.json().is_null() { Ok(None) } else { Ok(Some(found.element()?)) }
    }

    /// Clicks on a [control](Self::control), and waits for the next page.
    pub(super) async fn click(&self, words: &str, row: &str) -> Result<()> {
        let control = self.control(words, row).await?.with_context(|| format!("there is no {words:?} for {row:?}"))?;
        self.leave(async { Ok(control.click().await?) }).await
    }

    /// Replaces the text of the field whose label begins with these words.
    pub(super) async fn fill(&self, label: &str, text: &str) -> Result<()> {
        let found = self.browser.execute(FIND_FIELD, vec![json!(label)]).await?;
        ensure!(!found.json().is_null(), "there is no field {label:?}");
        let field = found.element()?;
        field.clear().await?;
        Ok(field.send_keys(text).await?)
    }

    /// Sends keys to whatever has the focus.
    pub(super) async fn press(&self, keys: impl Into<TypingData>) -> Result<()> {
        Ok(self.browser.action_chain().send_keys(keys).perform().await?)
    }

    /// Presses the enter key, and waits for the next page.
    pub(super) async fn enter(&self) -> Result<()> {
        self.leave(self.press(Key::Enter)).await
    }

    /// As [`Self::click`], with the tab key and the enter key. The control must show that it has the focus.
    pub(super) async fn tab_and_enter(&self, words: &str, row: &str) -> Result<()> {
        let control = self.control(words, row).await?.with_context(|| format!("there is no {words:?} for {row:?}"))?;
        let control = control.to_json()?;
        for _ in 0..TABS_MAX {
            self.press(Key::Tab).await?;
            let has_focus: bool =
                self.run("return document.activeElement === arguments[0]", vec![control.clone()]).await?;
            if has_focus {
                let outline: String =
                    self.run("return getComputedStyle(document.activeElement).outlineStyle", Vec::new()).await?;
                ensure!(outline != "none", "{words:?} does not show that it has the focus");
                return self.enter().await;
            }
        }
        bail!("the tab key does not reach {words:?}")
    }

    /// Does something that loads another page, and waits for that.
    async fn leave(&self, cause: impl Future<Output = Result<()>>) -> Result<()> {
        self.browser.execute("window.isLeft = true", Vec::new()).await?;
        cause.await?;
        until_ok(SOON, "the next page is loaded", async || {
            let is_loaded: bool =
                self.run("return !window.isLeft && document.readyState === 'complete'", Vec::new()).await?;
            ensure!(is_loaded, "it is still the same page");
            Ok(())
        })
        .await
    }
}
