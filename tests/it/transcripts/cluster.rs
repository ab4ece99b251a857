//! Operating a cluster.

use anyhow::Result;

use super::transcript::Transcript;

/// The other lines of the status depend on the machine, which may have a slow or nearly full disk.
#[test]
fn the_status_shows_the_nodes() -> Result<()> {
    Transcript::with_node()
        .record(&["flotilla status --wait 30s | grep -e '^cluster' -e '^Healthy'", "flotilla node list"])
}

#[test]
fn unknown_nodes_are_refused() -> Result<()> {
    Transcript::with_node().record(&["flotilla node drain n9", "flotilla node remove n9"])
}

#[test]
fn the_only_node_cannot_leave() -> Result<()> {
    Transcript::with_node().record(&["flotilla node decommission n1", "flotilla node remove n1"])
}

#[test]
fn a_scrub_verifies_the_files() -> Result<()> {
    Transcript::with_node().record(&["flotilla scrub run"])
}

#[test]
fn a_current_cluster_needs_no_upgrade() -> Result<()> {
    Transcript::with_node().record(&["flotilla cluster upgrade"])
}

#[test]
fn a_drill_needs_a_command_and_known_objectives() -> Result<()> {
    Transcript::offline().record(&["flotilla drill", "flotilla drill --objective speed=1s -- true"])
}
