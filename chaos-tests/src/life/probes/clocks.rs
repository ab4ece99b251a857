//! Moves the clocks. The registry tells days without power from others, and a reset corrects the dates of its tags.
//!
//! The rules `protected` and `deleted` check what is kept afterwards, and for how long.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use crate::fixture::SOON;
use crate::life::names::Repository;
use crate::life::observed::Life;
use crate::life::rules::Rule;
use crate::life::world::rfc3339;
use crate::wait::until_ok;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// Lets the registry run for some days.
pub(in crate::life) async fn wait(life: &mut Life, days: u32) -> Result<()> {
    life.world.pass(DAY * days).await?;
    life.model.pass(days);
    expect_problem(life, "deletions_paused", false).await.context(Rule::Dated)
}

/// Lets some days pass without a log entry.
pub(in crate::life) async fn outage(life: &mut Life, days: u32) -> Result<()> {
    life.world.jump(DAY * days).await?;
    life.model.pass_without_power(days);
    expect_problem(life, "deletions_paused", true).await.context(Rule::Dated)
}

/// Sets the clocks back by the days of the last outage, and resets the registry's time.
pub(in crate::life) async fn reset(life: &mut Life) -> Result<()> {
    let Some(days) = life.model.past.journal.resettable_days() else { return Ok(()) };
    life.look().await?;
    let before = life.model.held.clone();
    life.world.jump_back(DAY * days).await?;
    expect_problem(life, "time_ahead", true).await?;

    let now = rfc3339(life.world.next_millisecond().await?);
    life.world.registry.client.post(&format!("/api/v1/cluster/reset-time?now={now}")).await?.expect(&[200])?;
    life.model.reset_time();
    // Until the next report, nodes remember the date of the last one.
    life.world.report().await?;
    expect_problem(life, "time_ahead", false).await?;

    life.look().await?;
    let after = &life.model.held;
    let now = rfc3339(life.world.next_millisecond().await?);
    for ((repository, tag), tagged) in &after.tags {
        let pushed = tagged.pushed.as_ref().context("a tag has no date")?;
        ensure!(*pushed <= now, "it is {now}, but {repository}:{tag:?} was pushed at {pushed}");
    }
    for &repository in Repository::ALL {
        let old = before.releases(repository);
        let new = after.releases(repository);
        ensure!(old == new, "from the newest on, {repository} had {old:?}, and now has {new:?}");
    }
    Ok(())
}

async fn expect_problem(life: &Life, name: &str, is_reported: bool) -> Result<()> {
    until_ok(SOON, &format!("{name} is reported: {is_reported}"), async || {
        let status = life.world.registry.client.get("/api/v1/cluster").await?.expect(&[200])?.json();
        let problems = status["problems"].as_array().context("a list of problems")?;
        ensure!(problems.iter().any(|problem| problem["name"] == name) == is_reported, "{problems:?}");
        Ok(())
    })
    .await
}
