//! The web pages in a real browser, with content like a company's.

mod accounts;
mod actions;
mod charts;
mod company;
mod defects;
mod outage;
mod reading;
mod releases;
mod repeats;
mod speed;
mod tour;
mod trials;
mod window;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;

use self::accounts::{AccountKind, CompanyUsers};
use self::defects::DefectFinder;
use super::say;
use crate::browser::Driver;
use crate::cluster::{Cluster, Options};

/// What to do with the pages.
#[derive(Debug, clap::Args)]
pub struct PagesOptions {
    /// Save screenshots of all pages in this directory.
    #[arg(long, value_name = "DIR")]
    screenshots: Option<PathBuf>,
    /// Only run this part.
    #[arg(long)]
    only: Option<PagesPart>,
    /// Check nothing: print the URL and the logins, and wait for this many minutes or until Ctrl-C.
    #[arg(long, value_name = "MINUTES", value_parser = clap::value_parser!(u64).range(1..=480))]
    #[arg(conflicts_with_all = ["screenshots", "only", "measure"])]
    look_around: Option<u64>,
    /// Only measure how long each page takes with 10,000 repositories and 100,000 tags.
    #[arg(long, conflicts_with_all = ["screenshots", "only"])]
    measure: bool,
}

impl PagesOptions {
    /// Only the short part, in which a user finds and compares images. The release gate runs the others.
    pub fn short() -> Self {
        Self { screenshots: None, only: Some(PagesPart::Reading), look_around: None, measure: false }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum PagesPart {
    /// Visits every page in light and dark, on a desktop and on a phone.
    Tour,
    /// Finds and compares images, and sees a push to another node.
    Reading,
    /// Freezes the node of an open page.
    Outage,
    /// Tries each action with each kind of account, and one by keyboard.
    Actions,
    /// Sends each form after its session has expired, with a double click, and again.
    Repeats,
}

/// Fills a registry and tries its pages.
///
/// # Errors
/// A page has a defect or is too slow, or an action does not do what the account may.
pub async fn pages(options: PagesOptions) -> Result<()> {
    let (cluster, partner) = tokio::try_join!(
        Cluster::start(Options { auth: true, ..Options::default() }),
        Cluster::start(Options { nodes: 1, ..Options::default() }),
    )?;
    let result = run(&cluster, &partner, &options).await;
    cluster.judged(result)
}

async fn run(cluster: &Cluster, partner: &Cluster, options: &PagesOptions) -> Result<()> {
    let users = company::fill(cluster, partner).await?;
    if let Some(minutes) = options.look_around {
        look_around(&users, minutes).await;
        return Ok(());
    }
    let driver = Driver::start()?;
    if options.measure {
        return speed::measure(&driver, &users).await;
    }
    let finder = DefectFinder::new(&driver, options.screenshots.as_deref())?;
    let is_wanted = |part| options.only.is_none_or(|only| only == part);
    if is_wanted(PagesPart::Tour) {
        say("visited every page", tour::visit_all(&driver, &users, &finder)).await?;
    }
    if is_wanted(PagesPart::Reading) {
        say("found, compared and watched images", reading::read(&driver, &users)).await?;
    }
    if is_wanted(PagesPart::Actions) {
        say("tried each action with each account", actions::try_all(&driver, &users, &finder)).await?;
    }
    if is_wanted(PagesPart::Repeats) {
        say("sent each form repeatedly", repeats::try_all(&driver, &users, &finder)).await?;
    }
    // Last, because the cluster needs a while to recover.
    if is_wanted(PagesPart::Outage) {
        say("saw a page notice that its node hangs", outage::freeze_node(&driver, &users, cluster)).await?;
    }
    finder.verdict()
}

async fn look_around(users: &CompanyUsers, minutes: u64) {
    println!("{} is open for {minutes} minutes. The roles are those in the team payments:", users.url());
    for kind in AccountKind::ALL {
        if let Some(password) = users.password(kind) {
            println!("  {:14} {:7} {password}", format!("{kind:?}"), kind.name());
        }
    }
    // Both ends are as good.
    let _ = tokio::time::timeout(Duration::from_mins(minutes), tokio::signal::ctrl_c()).await;
}
