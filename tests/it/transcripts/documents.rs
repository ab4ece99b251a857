//! Applying, reading and deleting documents.

use anyhow::Result;

use super::transcript::Transcript;

#[test]
fn a_document_is_applied_and_read() -> Result<()> {
    Transcript::with_node()
        .file(
            "policy.yaml",
            "kind: policy\n\
                 name: production\n\
                 mode: enforce\n\
                 default: deny\n\
                 rules:\n\
                 - {name: ours, images: ['registry.example/**'], verb: approve}\n",
        )
        .record(&[
            "flotilla apply -f policy.yaml --dry-run",
            "flotilla apply -f policy.yaml",
            "flotilla apply -f policy.yaml",
            "flotilla get policy/production",
            "flotilla history policy/production",
        ])
}

#[test]
fn a_change_is_shown_before_it_is_made() -> Result<()> {
    Transcript::with_node()
        .file("old.yaml", "kind: settings\nhistory: 3d\n")
        .file("new.yaml", "kind: settings\nhistory: 7d\n")
        .record(&["flotilla apply -f old.yaml", "flotilla apply -f new.yaml --diff", "flotilla get settings"])
}

#[test]
fn a_document_is_rolled_back() -> Result<()> {
    Transcript::with_node()
        .file("old.yaml", "kind: settings\nhistory: 3d\n")
        .file("new.yaml", "kind: settings\nhistory: 7d\n")
        .record(&[
            r#"flotilla apply -f old.yaml --json | sed 's/.*"revision":\([0-9]*\).*/\1/' >revision"#,
            "flotilla apply -f new.yaml",
            "flotilla rollback settings --to $(cat revision)",
            "flotilla get settings",
            "flotilla rollback settings",
            "flotilla get settings",
        ])
}

#[test]
fn a_document_is_deleted() -> Result<()> {
    Transcript::with_node().file("cluster.yaml", "kind: cluster\nname: prod-eu\n").record(&[
        "flotilla apply -f cluster.yaml",
        "flotilla delete cluster/prod-eu",
        "flotilla delete cluster/prod-eu --yes",
        "flotilla delete cluster/prod-eu",
    ])
}

#[test]
fn mistakes_in_a_document_name_their_place() -> Result<()> {
    Transcript::with_node()
        .file("typo.yaml", "kind: settings\nhistroy: 3d\n")
        .file("unit.yaml", "kind: settings\nhistory: soon\n")
        .file("syntax.yaml", "kind: policy\nname: [production\n")
        .record(&[
            "flotilla apply -f typo.yaml",
            "flotilla apply -f unit.yaml",
            "flotilla apply -f syntax.yaml",
            "flotilla apply -f missing.yaml",
        ])
}

#[test]
fn a_document_needs_a_known_kind() -> Result<()> {
    Transcript::with_node().record(&[
        "echo 'name: production' | flotilla apply -f -",
        "echo 'kind: polcy' | flotilla apply -f -",
        "echo 'kind: unknown' | flotilla apply -f -",
        "echo 'kind: [policy]' | flotilla apply -f -",
        r#"echo '{"kind": 3}' | flotilla apply -f -"#,
    ])
}

#[test]
fn documents_that_do_not_exist_are_explained() -> Result<()> {
    Transcript::with_node().record(&[
        "flotilla get policy/production",
        "flotilla get team/web",
        "flotilla history hook/chat",
        "flotilla get retention",
    ])
}

#[test]
fn a_stale_revision_changes_nothing() -> Result<()> {
    Transcript::with_node()
        .file("settings.yaml", "kind: settings\nhistory: 3d\n")
        .record(&["flotilla apply -f settings.yaml", "echo 'kind: settings' | flotilla apply -f - --if-match 1"])
}
