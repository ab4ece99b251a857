//! The verbs that all kinds of documents have, `flotilla edit`, and the spellings of other tools.

use anyhow::Result;

use super::transcript::Transcript;

#[test]
fn every_kind_has_the_same_verbs() -> Result<()> {
    Transcript::with_node().file("cluster.yaml", "kind: cluster\nname: prod-eu\n").record(&[
        "flotilla apply -f cluster.yaml",
        "flotilla cluster list",
        "flotilla get clusters",
        "flotilla cluster history prod-eu",
        "flotilla cluster delete",
        "flotilla delete clusters",
        "flotilla cluster delete prod-eu --dry-run",
        "flotilla cluster delete prod-eu -y",
        "flotilla cluster delete prod-eu --dry-run",
        "flotilla cluster rollback prod-eu",
        "flotilla cluster rollback prod-eu",
    ])
}

#[test]
fn a_kind_without_documents_says_how_to_add_one() -> Result<()> {
    Transcript::with_node().record(&[
        "flotilla get users",
        "flotilla get hooks",
        "flotilla get hooks --json",
        "flotilla get hoks",
        "flotilla get",
        "flotilla history",
        "flotilla policy list",
        "flotilla settings list",
        "flotilla undo --by robot:x --since 1h --dry-run",
        "flotilla signer list",
        "flotilla block list",
        "flotilla signer",
        "flotilla signer --help",
        "flotilla hook create chat",
        "flotilla block delete app:v1",
    ])
}

#[test]
fn a_rollback_can_be_tried() -> Result<()> {
    Transcript::with_node()
        .file("old.yaml", "kind: settings\n")
        .file("new.yaml", "kind: settings\nimmutable_tags: [{name: releases, repositories: app, tags: v*}]\n")
        .record(&[
            r#"flotilla apply -f old.yaml --json | sed 's/.*"revision":\([0-9]*\).*/\1/' >revision"#,
            "flotilla apply -f new.yaml",
            "flotilla settings rollback --to $(cat revision) --dry-run",
            "flotilla get settings",
        ])
}

#[test]
fn a_document_is_written_and_changed_in_an_editor() -> Result<()> {
    Transcript::with_node().record(&[
        "TMPDIR=$HOME EDITOR='echo history: 3d >>' flotilla edit settings",
        "TMPDIR=$HOME VISUAL='sed -i s/3d/7d/' EDITOR=false flotilla edit settings",
        "TMPDIR=$HOME EDITOR=cat flotilla edit settings",
        "TMPDIR=$HOME EDITOR='truncate -s 0' flotilla edit settings",
        "TMPDIR=$HOME EDITOR=false flotilla edit settings",
        "TMPDIR=$HOME EDITOR=cat flotilla hook edit chat",
        "EDITOR=cat flotilla edit user/bob",
        "EDITOR=cat flotilla edit team/web",
        "flotilla edit settings",
        "ls",
    ])
}

#[test]
fn an_edit_with_a_mistake_is_kept_in_a_private_file() -> Result<()> {
    Transcript::with_node().record(&[
        "TMPDIR=$HOME EDITOR='echo histroy: 3d >>' flotilla edit settings",
        "stat -c %a flotilla-edit-* flotilla-edit-*/*",
        "cat flotilla-edit-*/*",
        "TMPDIR=$HOME EDITOR='sed -i s/prod-eu/prod-us/' flotilla edit cluster/prod-eu",
    ])
}

#[test]
fn an_edit_does_not_overwrite_a_change_that_was_made_meanwhile() -> Result<()> {
    Transcript::with_node()
        .file("old.yaml", "kind: settings\nhistory: 3d\n")
        .file("other.yaml", "kind: settings\nhistory: 5d\n")
        .record(&[
            "flotilla apply -f old.yaml",
            "TMPDIR=$HOME EDITOR='flotilla apply -f other.yaml; sed -i s/3d/7d/' flotilla edit settings",
            "flotilla get settings",
            "cat flotilla-edit-*/*",
        ])
}

#[test]
fn an_edit_of_a_document_from_git_warns() -> Result<()> {
    Transcript::with_node().file("settings.yaml", "kind: settings\nhistory: 3d\n").record(&[
        "flotilla apply -f settings.yaml --prune --source acme/platform",
        "TMPDIR=$HOME EDITOR='sed -i /^history/s/3d/7d/' flotilla edit settings --yes",
        "flotilla get settings",
    ])
}

#[test]
fn shared_options_may_come_first() -> Result<()> {
    Transcript::with_node().push("app:v1", "one").record(&[
        "env -u FLOTILLA_URL flotilla --url $FLOTILLA_URL tag list app",
        "flotilla --json tag list app",
        "flotilla tag list app -o json",
        "flotilla tag list app -o name",
        "flotilla auth status",
    ])
}

#[test]
fn commands_of_other_tools_name_ours() -> Result<()> {
    Transcript::offline().record(&[
        "flotilla find app",
        "flotilla digest app:v1",
        "flotilla manifest app:v1",
        "flotilla token create",
        "flotilla describe policy/production",
        "flotilla diff -f settings.yaml",
        "flotilla events",
        "flotilla api /api/v1/cluster",
        "flotilla delete app@sha256:0123456789ab",
    ])
}
