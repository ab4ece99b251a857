//! Searches with a bug in the nodes: each must be found. Otherwise, seeds that pass prove nothing.

use std::process::Command;

use anyhow::{Result, ensure};

/// Each bug of `flotilla_storage::planted` that concerns the metadata, and the rules that it may break first.
const BUGS: [(&str, &[&str]); 11] = [
    ("AcknowledgeBeforeSync", &["I9:"]),
    ("ForgetVote", &["I9:"]),
    ("ReadWithoutBarrier", &["I2:"]),
    ("SkipRow", &["I8:", "I10, I12:", "no node panics"]),
    ("ForgetRequests", &["I6:", "I7:", "I1:"]),
    ("VoteAtOnce", &["I25: a new node"]),
    ("RemoveWithoutQuorum", &["I25: no removal", "the cluster heals"]),
    ("RaiseLevelEarly", &["I29:"]),
    ("TrustMoves", &["I12: a copy", "I10, I12:", "the cluster heals"]),
    ("IgnoreSickness", &["two nodes keep working"]),
    ("TrustOneWitness", &["a leader that a majority hears stays"]),
];

/// Returns whether all bugs are found.
pub(crate) fn find_all() -> Result<bool> {
    ensure!(cfg!(feature = "planted-bugs"), "this program has no bugs: build it with `--features planted-bugs`");
    let mut all_found = true;
    for (bug, rules) in BUGS {
        let mut search = Command::new(std::env::current_exe()?);
        match bug {
            "IgnoreSickness" | "TrustOneWitness" => search.arg("sick"),
            _ => search.args(["search", "--from", "0", "--seeds", "2000", "--no-shrink"]),
        };
        search.env("PLANTED_BUG", bug);
        let said = String::from_utf8(search.output()?.stdout)?;
        let found =
            said.lines().find(|line| line.starts_with("BROKEN") && rules.iter().any(|rule| line.contains(rule)));
        println!("{bug}: {}", found.unwrap_or("NOT FOUND"));
        all_found &= found.is_some();
    }
    Ok(all_found)
}
