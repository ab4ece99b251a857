//! Runs scenarios against a build with bugs: each must fail. Otherwise, the scenarios prove nothing.

use std::path::Path;

use anyhow::ensure;
use tokio::process::Command;

use crate::cluster::binary;

/// Generated sequences, without the kept ones. The search ends at the first failure.
const LIFE: &[&str] = &["life", "--minutes", "15", "--jobs", "3", "--shrink-seconds", "0"];

/// The same for two sites.
const SITES: &[&str] = &["two-sites", "--minutes", "10", "--jobs", "4", "--shrink-seconds", "0"];

/// The same for restores.
const RESTORES: &[&str] = &["restores", "--minutes", "5", "--jobs", "4", "--shrink-seconds", "0"];

/// Each bug, the scenario that finds it, and what that must complain about: one of these.
const BUGS: [(&str, &[&str], &[&str]); 23] = [
    ("AcknowledgeBeforeSync", &["crash", "--times", "3"], &["the end of the log is missing"]),
    ("ReadWithoutBarrier", &["run", "--minutes", "3"], &["stale read"]),
    ("IgnoreSickness", &["run", "--minutes", "1"], &["the healthy nodes made no progress"]),
    ("ServeUnverified", &["damage"], &["wrong bytes"]),
    ("ForgetVote", &["run", "--minutes", "3"], &["catching up", "panicked", "inverted log order"]),
    ("CollectWithoutGrace", &["garbage"], &["too few nodes can be reached"]),
    ("SkipRow", &["catch-up"], &["internal error", "tags, ", "is not in the repository", "the state of this node"]),
    ("ApplyDifferently", &["upgrade"], &["the state of this node", "the nodes have different states"]),
    ("CountOrphansAsReleases", LIFE, &["after `retain`: what is protected", "after `retain`: what is due"]),
    ("ImportPartialAsWhole", LIFE, &["a backup must restore everything"]),
    ("SkipConfigOfSignature", LIFE, &["all or a part of", "a backup must restore everything"]),
    ("IgnoreTagBeforeDigest", LIFE, &["without any of [Sig, Bundle]", "--admitted-in said true"]),
    ("ImportReplacesBlocks", LIFE, &["blocked manifests: ", "after `restore`: what is blocked must be refused"]),
    // A hand-over only ends when the other site has a later lead.
    ("TakeOverKeepsNumber", SITES, &["the site that has just taken over must lead", r#"state: "handing-over""#]),
    ("IgnoreEndedSecrets", SITES, &["a token that has ended must not work again"]),
    ("KeepOwnRetention", SITES, &["the replica has another retention/ops"]),
    ("IgnoreRetiredKeys", SITES, &["the sites have retired different scanner keys"]),
    ("ServeDeletedLayers", SITES, &["what the source has deleted must not be served"]),
    ("QuotaStopsCopies", SITES, &["quota"]),
    ("IgnoreFollowerReports", SITES, &["retention must spare what runs at a follower"]),
    ("RestoreTrustsGit", RESTORES, &["a restore must equal a quiet one"]),
    ("ImportTagsAsNew", RESTORES, &["a restore must equal a quiet one"]),
    ("RestoreBlocksAsNew", RESTORES, &["a restore must change nothing at the site that leads"]),
];

/// A part of the bugs, by the scenarios that find them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum PlantedPart {
    /// Those that the fault tests find.
    Faults,
    /// Those that the life of images finds.
    Life,
    /// Those that the life of two sites and the restores find.
    Sites,
}

/// `program` was built with `--features planted-bugs`.
pub async fn planted(program: &Path, only: Option<PlantedPart>, seed: u64) -> anyhow::Result<()> {
    let mut missed = Vec::new();
    for (bug, scenario, complaints) in BUGS {
        let part = match scenario {
            LIFE => PlantedPart::Life,
            SITES | RESTORES => PlantedPart::Sites,
            _ => PlantedPart::Faults,
        };
        if only.is_some_and(|only| only != part) {
            continue;
        }
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["--seed", &seed.to_string()]).args(scenario);
        // Only nodes of different releases can differ in this.
        let former = if bug == "ApplyDifferently" { binary()? } else { program.to_owned() };
        let ended =
            command.env("FORMER_RELEASE", former).env("FLOTILLA_BIN", program).env("PLANTED_BUG", bug).output().await?;
        let said = String::from_utf8_lossy(&ended.stderr);
        let reason = said.lines().find(|line| line.starts_with("FAILED")).unwrap_or("no reason");
        println!("{bug}: {}: {reason:.600}", scenario[0]);
        if ended.status.success() || !complaints.iter().any(|complaint| said.contains(complaint)) {
            missed.push(bug);
        }
    }
    ensure!(missed.is_empty(), "not found: {}", missed.join(", "));
    Ok(())
}
