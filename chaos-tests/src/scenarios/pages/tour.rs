//! Every page and every tab, apart from those of actions.

use anyhow::{Result, ensure};

use super::accounts::AccountKind::{self, Administrator, Anonymous, Auditor, Owner, Puller};
use super::accounts::CompanyUsers;
use super::company::{LONG_NAME, LONG_TAG};
use super::defects::DefectFinder;
use super::releases::COMMIT;
use super::window::{BrowserWindow, Screen};
use crate::browser::Driver;

/// Returns a name and the address for each tab that is not the current one.
const FIND_TABS: &str = "
    return [...document.querySelectorAll('main nav:has([aria-current]) a:not([aria-current])')].map((tab) =>
        [tab.innerText.toLowerCase().match(/[a-z]+/g).join('-'), tab.pathname + tab.search]);";

/// A page as an account sees it.
pub(super) struct TourStop {
    /// The beginning of the names of its screenshots.
    pub(super) name: String,
    pub(super) account: AccountKind,
    pub(super) address: String,
    pub(super) status: u16,
    /// The other tabs that it must have. If there are any, all its tabs are stops, too.
    tabs: &'static [&'static str],
}

impl TourStop {
    pub(super) fn new(name: impl Into<String>, account: AccountKind, address: impl Into<String>) -> Self {
        Self { name: name.into(), account, address: address.into(), status: 200, tabs: &[] }
    }

    fn with_tabs(self, tabs: &'static [&'static str]) -> Self {
        Self { tabs, ..self }
    }

    fn with_status(self, status: u16) -> Self {
        Self { status, ..self }
    }
}

/// Examines each stop on each screen.
pub(super) async fn visit_all(driver: &Driver, users: &CompanyUsers, finder: &DefectFinder<'_>) -> Result<()> {
    let stops = stops(driver, users).await?;
    for screen in Screen::ALL {
        BrowserWindow::with(driver, users, screen, async |window| visit(window, &stops, finder).await).await?;
        println!("visited {} pages on {screen:?}", stops.len());
    }
    Ok(())
}

/// All stops. Tabs are taken from the pages, so that a new one is not missed.
pub(super) async fn stops(driver: &Driver, users: &CompanyUsers) -> Result<Vec<TourStop>> {
    BrowserWindow::with(driver, users, Screen::DESKTOP, async |window| with_their_tabs(window).await).await
}

async fn visit(window: &BrowserWindow<'_>, stops: &[TourStop], finder: &DefectFinder<'_>) -> Result<()> {
    for of_one_account in stops.chunk_by(|one, next| one.account == next.account) {
        window.log_in(of_one_account[0].account).await?;
        for stop in of_one_account {
            window.go(&stop.address).await?;
            finder.examine(window, &stop.name, stop.status).await?;
        }
    }
    Ok(())
}

async fn with_their_tabs(window: &BrowserWindow<'_>) -> Result<Vec<TourStop>> {
    let mut stops = Vec::new();
    for stop in images().into_iter().chain(operations()).chain(of_other_accounts()) {
        let mut tabs: Vec<(String, String)> = Vec::new();
        if !stop.tabs.is_empty() {
            window.log_in(stop.account).await?;
            window.go(&stop.address).await?;
            tabs = window.run(FIND_TABS, Vec::new()).await?;
        }
        for wanted in stop.tabs {
            ensure!(tabs.iter().any(|(name, _)| name == wanted), "{} lacks the tab {wanted}: {tabs:?}", stop.address);
        }
        let other = |(tab, address)| TourStop::new(format!("{}-{tab}", stop.name), stop.account, address);
        let others = Vec::from_iter(tabs.into_iter().map(other));
        stops.push(stop);
        stops.extend(others);
    }
    Ok(stops)
}

fn images() -> Vec<TourStop> {
    let repository = |name: &str, rest: &str| TourStop::new(name, Administrator, format!("/ui/repositories/{rest}"));
    vec![
        TourStop::new("repositories", Administrator, "/").with_tabs(&["deleted"]),
        TourStop::new("repositories-in-path", Administrator, "/?path=payments/regulatory-reporting"),
        TourStop::new("repositories-filtered", Administrator, "/?search=a&sort=size"),
        TourStop::new("repositories-none", Administrator, "/?search=nothing-has-this-name"),
        repository("repository", "payments/api").with_tabs(&["deleted-tags", "access-and-rules"]),
        repository("repository-long", LONG_NAME),
        repository("repository-cached", "hub/library/alpine"),
        repository("repository-followed", "partner/tax-rates"),
        repository("repository-of-chart", "shop/charts/storefront"),
        repository("repository-was-deleted", "payments/mailer/load-tests"),
        repository("image", "shop/cart?image=1.5.0").with_tabs(&[
            "findings",
            "packages",
            "platforms",
            "attachments",
            "history",
            "manifest",
        ]),
        repository("image-long", &format!("{LONG_NAME}?image={LONG_TAG}")).with_tabs(&[
            "findings",
            "packages",
            "layers",
            "configuration",
            "attachments",
            "history",
            "manifest",
        ]),
        repository("image-unsigned", "shop/cart?image=1.4.1"),
        repository("image-unscanned", "shop/cart?image=1.4.0"),
        repository("image-blocked", "shop/checkout?image=1.4.1"),
        repository("image-moved", "shop/cart?image=latest&tab=history"),
        repository("image-was-deleted", "payments/api?image=1.4.0"),
        repository("comparison", "shop/cart?image=1.5.0&with=1.4.0"),
        repository("chart", "shop/charts/storefront?image=2.0.1")
            .with_tabs(&["values", "layers", "history", "manifest"]),
        repository("missing", "shop/none").with_status(404),
        TourStop::new("unknown-address", Administrator, "/ui/none").with_status(404),
        TourStop::new("storage", Administrator, "/ui/storage?path=payments"),
        TourStop::new("vulnerabilities", Administrator, "/ui/vulnerabilities")
            .with_tabs(&["by-vulnerability", "what-runs"]),
        TourStop::new("search", Administrator, "/ui/search"),
        TourStop::new("search-name", Administrator, "/ui/search?q=api"),
        TourStop::new("search-tag", Administrator, "/ui/search?q=1.5.0"),
        TourStop::new("search-digest", Administrator, "/ui/search?q=sha256:0123456789ab"),
        TourStop::new("search-commit", Administrator, format!("/ui/search?q={COMMIT:.7}")),
        TourStop::new("search-vulnerability", Administrator, "/ui/search?q=CVE-2026-2817"),
    ]
}

fn operations() -> Vec<TourStop> {
    vec![
        TourStop::new("teams", Administrator, "/ui/teams"),
        TourStop::new("team-without-members", Administrator, "/ui/teams/mobile"),
        TourStop::new("audit", Administrator, "/ui/audit"),
        TourStop::new("audit-rights", Administrator, "/ui/audit?action=rights"),
        TourStop::new("audit-mistake", Administrator, "/ui/audit?repository=Payments").with_status(400),
        TourStop::new("cluster", Administrator, "/ui/cluster").with_tabs(&[
            "running",
            "accounts",
            "hooks",
            "kubernetes-clusters",
            "sites",
            "rules",
        ]),
        TourStop::new("robots", Administrator, "/ui/accounts?kind=robot"),
        TourStop::new("document", Administrator, "/ui/rules?document=access/default"),
        TourStop::new("admission", Administrator, "/ui/rules?image=registry.example.com/payments/api:1.5.0"),
        TourStop::new("permission", Administrator, "/ui/rules?who=user:paula&may=push&repository=payments/api"),
        TourStop::new("running-search", Administrator, "/ui/running?search=CVE-2026-2817"),
    ]
}

fn of_other_accounts() -> Vec<TourStop> {
    vec![
        TourStop::new("team", Owner, "/ui/teams/payments").with_tabs(&[
            "robots",
            "recent-changes",
            "retention",
            "unused-images",
            "deleted-repositories",
        ]),
        TourStop::new("owner-repositories", Owner, "/"),
        TourStop::new("owner-audit", Owner, "/ui/audit"),
        TourStop::new("account", Owner, "/ui/account"),
        TourStop::new("auditor-team", Auditor, "/ui/teams/payments"),
        TourStop::new("puller-repository", Puller, "/ui/repositories/payments/api"),
        TourStop::new("refused", Puller, "/ui/cluster").with_status(403),
        TourStop::new("anonymous-repositories", Anonymous, "/"),
        TourStop::new("anonymous-vulnerabilities", Anonymous, "/ui/vulnerabilities"),
        TourStop::new("login", Anonymous, "/login"),
    ]
}
