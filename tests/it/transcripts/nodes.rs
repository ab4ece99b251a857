//! Configuring a node, and the commands for one that is stopped.

use anyhow::Result;

use super::transcript::Transcript;

#[test]
fn a_configuration_is_checked() -> Result<()> {
    Transcript::offline()
        .file("flotilla.toml", "name = \"n1\"\ndata_dir = \"data\"\n")
        .record(&["flotilla check-config --config flotilla.toml | grep '# flotilla.toml'"])
}

#[test]
fn mistakes_in_a_configuration_are_explained() -> Result<()> {
    Transcript::offline()
        .file("typo.toml", "data_dri = \"data\"\n")
        .file("unit.toml", "body_timeout = \"soon\"\n")
        .record(&[
            "flotilla check-config --config typo.toml",
            "flotilla check-config --config unit.toml",
            "flotilla check-config --config missing.toml",
        ])
}

#[test]
fn a_node_does_not_start_with_invalid_options() -> Result<()> {
    Transcript::offline().record(&["flotilla serve --listen nowhere", "flotilla serve --log-level loud"])
}

#[test]
fn a_secret_has_a_certificate_authority() -> Result<()> {
    Transcript::offline().record(&[
        "flotilla secret new >cluster.secret && chmod 600 cluster.secret",
        "flotilla ca --secret-file cluster.secret | head -n 1",
        "flotilla ca",
    ])
}

#[test]
fn commands_for_a_stopped_node_need_its_data() -> Result<()> {
    Transcript::offline().record(&[
        "flotilla fsck --data-dir data",
        "flotilla cluster recover --data-dir data",
        "flotilla node rebuild --data-dir data",
    ])
}

#[test]
fn a_local_cluster_must_run_before_its_nodes_are_controlled() -> Result<()> {
    Transcript::offline().record(&["flotilla dev node kill leader", "flotilla dev --nodes 0"])
}
