//! The seeds and scenarios that must always pass.

use std::fs;
use std::process::Command;

use anyhow::{Context, Result, ensure};

/// What the program prints, if no promise is broken.
fn simulation(arguments: &[&str]) -> Result<String> {
    let output = Command::new(env!("CARGO_BIN_EXE_simulation")).args(arguments).output()?;
    let said = String::from_utf8([output.stdout, output.stderr].concat())?;
    ensure!(output.status.success(), "simulation {}:\n{said}", arguments.join(" "));
    Ok(said)
}

#[test]
fn twenty_seeds_keep_all_promises_and_lead_to_every_decision() -> Result<()> {
    let said = simulation(&["search", "--from", "0", "--seeds", "20"])?;
    // The report that a search prints each minute can fall on its last seed, and then the totals appear twice.
    let totals = said.rsplit_once("\n20 seeds").map_or("", |(_, totals)| totals);
    let shares = totals.lines().filter_map(|line| line.strip_suffix(" %")?.rsplit(' ').next()?.parse::<u32>().ok());
    ensure!(shares.filter(|percent| *percent >= 5).count() == 12, "{said}");
    Ok(())
}

#[test]
fn a_seed_has_one_history_and_another_seed_another() -> Result<()> {
    let history = |seed| simulation(&["run", seed, "--verbose"]);
    let first = history("3")?;
    ensure!(first.lines().count() > 500, "{first}");
    ensure!(history("3")? == first, "seed 3 has two histories");
    ensure!(history("4")? != first, "the seed has no effect");
    Ok(())
}

#[test]
fn nodes_that_have_moved_serve_before_dns_has_their_addresses() -> Result<()> {
    let scenario = concat!(env!("CARGO_MANIFEST_DIR"), "/scenarios/nodes-move-faster-than-dns.scenario");
    let history = simulation(&["run", scenario, "--verbose"])?;
    let moved = history.split_once("sends its log to an IP address").map_or("", |(_, moved)| moved);
    let stale = moved.split_once("== all faults end").map_or("", |(stale, _)| stale);
    ensure!(["n2 applies", "n3 applies", ": done at revision"].iter().all(|text| stale.contains(text)), "{history}");
    Ok(())
}

#[test]
fn a_new_leader_does_not_wait_again_for_the_node_that_has_created_the_cluster() -> Result<()> {
    let scenario = concat!(env!("CARGO_MANIFEST_DIR"), "/scenarios/leaders-of-a-cluster-without-an-id.scenario");
    let history = simulation(&["run", scenario])?;
    let seconds = |line: Option<&str>| line?.split_whitespace().next()?.parse::<f64>().ok();
    let named = seconds(history.lines().find(|line| line.contains("belongs to a cluster"))).context("no id")?;
    let healed = seconds(history.lines().find(|line| line.contains("== all faults end"))).context("no end")?;
    ensure!(named < healed + 10.0, "{history}");
    Ok(())
}

/// This also notices if a later openraft no longer lets a follower hand leadership to itself.
#[test]
fn a_leader_is_replaced_as_soon_as_a_majority_has_lost_it() -> Result<()> {
    for (name, within_s) in [("leader-crashes", 0.06), ("leader-falls-silent", 0.6)] {
        let scenario = format!("{}/scenarios/{name}.scenario", env!("CARGO_MANIFEST_DIR"));
        let history = simulation(&["run", &scenario, "--verbose"])?;
        let times = history.lines().filter(|line| line.contains(" leads in term "));
        let mut times = times.filter_map(|line| line.split_whitespace().next()?.parse::<f64>().ok());
        let elected = times.find(|seconds| *seconds > 5.0).context("no election")?;
        ensure!(elected < 5.0 + within_s, "{name}: a new leader after {elected} s");
    }
    Ok(())
}

#[test]
#[ignore = "slow"]
fn scenarios_that_once_failed_keep_all_promises() -> Result<()> {
    let mut count = 0;
    for file in fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/scenarios"))? {
        let history = simulation(&["run", &file?.path().to_string_lossy()])?;
        ensure!(!history.contains("== left out"), "this scenario no longer has all its faults:\n{history}");
        count += 1;
    }
    ensure!(count > 0, "there are no scenarios");
    Ok(())
}
