//! Finding, shipping and deleting images.

use anyhow::Result;

use super::transcript::Transcript;

#[test]
fn repositories_and_tags_are_listed() -> Result<()> {
    Transcript::with_node()
        .push("team/app:v1", "first")
        .push("team/app:v2", "second")
        .push("team/web:v1", "first")
        .record(&[
            "flotilla repository list",
            "flotilla tag list team/app",
            "flotilla tag list team/app --long",
            "flotilla tag list team/app --json",
        ])
}

#[test]
fn unknown_and_invalid_names_are_explained() -> Result<()> {
    Transcript::with_node().record(&[
        "flotilla repository list",
        "flotilla tag list app",
        "flotilla tag list Team/App",
        "flotilla tag history app",
    ])
}

#[test]
fn a_tag_is_rolled_back() -> Result<()> {
    Transcript::with_node().push("app:v1", "first").push("app:v1", "second").record(&[
        "flotilla tag history app:v1",
        "flotilla tag history app:v1 | awk 'END { print $1 }' >revision",
        "flotilla tag rollback app:v1 --to $(cat revision) --if-match $DIGEST_1",
        "flotilla tag rollback app:v1 --to $(cat revision)",
    ])
}

#[test]
fn tags_move_together() -> Result<()> {
    Transcript::with_node().push("app:v1", "first").push("app:v2", "second").record(&[
        "flotilla tag move app:stable=$DIGEST_1 app:latest=$DIGEST_2",
        "flotilla tag move app:v1=sha256:0000000000000000000000000000000000000000000000000000000000000000",
        "flotilla tag move app:v1",
    ])
}

#[test]
fn tags_are_deleted_together_or_not_at_all() -> Result<()> {
    Transcript::with_node().push("app:a", "first").push("app:b", "first").push("app:c", "second").record(&[
        "flotilla tag delete app:c app:x",
        "flotilla tag delete app:a app:b",
        "flotilla tag list app",
    ])
}

#[test]
fn an_immutable_tag_stays() -> Result<()> {
    Transcript::with_node()
        .push("app:v1", "first")
        .push("app:v2", "second")
        .file(
            "settings.yaml",
            "kind: settings\n\
                 immutable_tags:\n\
                 - {name: releases, repositories: app, tags: 'v*'}\n",
        )
        .record(&[
            "flotilla apply -f settings.yaml",
            "flotilla tag move app:v1=$DIGEST_2",
            "flotilla tag delete app:v1",
        ])
}

#[test]
fn a_deleted_repository_is_restored() -> Result<()> {
    Transcript::with_node().push("app:v1", "first").record(&[
        "flotilla repository delete app",
        "flotilla repository delete app --yes",
        "flotilla repository list --deleted",
        "flotilla repository restore app",
        "flotilla tag list app",
        "flotilla repository restore other",
    ])
}

#[test]
fn an_image_is_inspected() -> Result<()> {
    Transcript::with_node().push("app:v1", "first").record(&["flotilla inspect app:v1", "flotilla inspect app:v2"])
}

#[test]
fn an_image_is_promoted() -> Result<()> {
    Transcript::with_node().push("staging/app:v1", "first").record(&[
        "flotilla promote staging/app:v1 production/app:v1",
        "flotilla promote staging/app:v2 production/app:v2",
        "flotilla promote staging/app:v1",
    ])
}
