//! How long each page takes in a large registry.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::json;

use super::accounts::{AccountKind, CompanyUsers};
use super::company::TEAMS;
use super::releases::push_by_digest;
use super::tour::{self, TourStop};
use crate::browser::Driver;
use crate::client::{Client, Method};
use crate::image::Image;
use crate::scenarios::median;
use crate::wait::with_retries;

const REPOSITORIES: usize = 10_000;
/// The tags of the one image in each of them.
const TAGS_EACH: usize = 9;

/// One more repository has the other 10,000 tags.
const LARGEST: &str = "payments/builds/monorepo";
const LARGEST_IMAGES: usize = 5_000;
const LARGEST_TAGS_EACH: usize = 2;

const AT_ONCE: usize = 64;
const PUSH_TIMEOUT: Duration = Duration::from_secs(60);
const REPETITIONS: usize = 5;

/// The promise: a page that is repeated answers within this time.
const PAGE_MAX: Duration = Duration::from_millis(300);

/// Adds the repositories, and prints the time of each page of the tour.
pub(super) async fn measure(driver: &Driver, users: &CompanyUsers) -> Result<()> {
    let mut stops = tour::stops(driver, users).await?;
    let began = Instant::now();
    fill(&users.client(AccountKind::Administrator)).await?;
    println!("pushed {REPOSITORIES} repositories in {:.0?}", began.elapsed());
    for (name, address) in [
        ("most-pulled-repositories", "/?sort=pulls".to_owned()),
        ("largest-repository", format!("/ui/repositories/{LARGEST}")),
        ("largest-repository-untagged", format!("/ui/repositories/{LARGEST}?untagged")),
        ("largest-repository-image", format!("/ui/repositories/{LARGEST}?image=1.4000.0")),
        ("search-common-tag", "/ui/search?q=1.4".to_owned()),
    ] {
        stops.push(TourStop::new(name, AccountKind::Administrator, address));
    }

    println!("{:44} {:>9} {:>9}", "page", "first", "repeated");
    let mut slow = Vec::new();
    for stop in &stops {
        // This one needs a session, and reads no repository.
        if stop.address == "/ui/account" {
            continue;
        }
        let client = users.client(stop.account).only(0);
        let first = time(&client, stop).await?;
        let mut times = Vec::new();
        for _ in 0..REPETITIONS {
            times.push(time(&client, stop).await?);
        }
        let repeated = median(&times);
        println!("{:44} {:>6} ms {:>6} ms", stop.name, first.as_millis(), repeated.as_millis());
        if repeated > PAGE_MAX {
            slow.push(stop.name.as_str());
        }
    }
    ensure!(slow.is_empty(), "slower than {PAGE_MAX:?} when repeated: {}", slow.join(", "));
    Ok(())
}

async fn time(client: &Client, stop: &TourStop) -> Result<Duration> {
    let reply = client.send(Method::GET, &stop.address, &[("accept", "text/html")], Bytes::new()).await?;
    Ok(reply.expect(&[stop.status])?.took)
}

async fn fill(client: &Client) -> Result<()> {
    let pushes = stream::iter(0..REPOSITORIES + LARGEST_IMAGES).map(async |number| {
        // A machine that is busy with other things answers 503 now and then.
        with_retries(PUSH_TIMEOUT, "an image is pushed", async || push(client, number).await).await
    });
    pushes.buffer_unordered(AT_ONCE).try_collect().await
}

async fn push(client: &Client, number: usize) -> Result<()> {
    let labels = json!({"org.opencontainers.image.description": format!("The service with the number {number}")});
    let config = json!({"os": "linux", "architecture": "amd64", "config": {"Labels": labels}});
    let image = Image::of(config.to_string().into(), Vec::new());
    let tags = |minor: usize, count: usize| Vec::from_iter((0..count).map(|patch| format!("1.{minor}.{patch}")));
    match number.checked_sub(REPOSITORIES) {
        Some(build) => push_by_digest(client, LARGEST, &image, &tags(build, LARGEST_TAGS_EACH)).await,
        None => {
            let repository = format!("{}/services/service-{number}", TEAMS[number % TEAMS.len()]);
            push_by_digest(client, &repository, &image, &tags(number % 50, TAGS_EACH)).await
        }
    }
}
