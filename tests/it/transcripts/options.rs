//! What commands have in common: the spellings of options and images, dry runs, and empty lists.

use anyhow::Result;

use super::transcript::Transcript;

#[test]
fn a_dry_run_changes_nothing() -> Result<()> {
    Transcript::with_node()
        .push("app:v1", "first")
        .push("app:next", "second")
        .file("settings.yaml", "kind: settings\nimmutable_tags:\n- {name: releases, repositories: app, tags: 'v*'}\n")
        .file("htpasswd", "alice:$2y$05$LhayLxezLhK1LhWvKxCyLOj0j1u.Kj0jZ0pEmm134uzrQlFvQJLF6\n")
        .record(&[
            "flotilla export backup >/dev/null && flotilla tag move app:live=v1 && flotilla export backup >/dev/null",
            "flotilla promote app:v1 prod/app --dry-run",
            "flotilla tag move app:live=next app:next=- --dry-run",
            "flotilla tag move app:live=sha256:0000000000000000000000000000000000000000000000000000000000000000 --dry-run",
            "flotilla tag delete app:live --dry-run --yes",
            "flotilla tag delete app:nothing --dry-run",
            "flotilla tag delete app@$DIGEST_1 --dry-run",
            "flotilla repository delete app --dry-run -y",
            "flotilla repository delete app --erase --dry-run",
            "flotilla repository delete other --dry-run",
            "flotilla block app:v1 --reason test --dry-run -y >/dev/null; flotilla get block",
            "flotilla import backup --into copy --dry-run",
            "flotilla export prune backup --keep 1 --dry-run; flotilla export list backup",
            "flotilla user import htpasswd --dry-run; flotilla user list",
            "flotilla apply -f settings.yaml",
            "flotilla tag move app:v1=next --dry-run",
            "flotilla repository delete app --dry-run",
            "flotilla repository list",
            "flotilla tag list app --long",
        ])
}

#[test]
fn an_image_is_deleted_by_its_digest_and_restored() -> Result<()> {
    Transcript::with_node().push("app:v1", "first").push("app:live", "first").push("app:live", "second").record(&[
        "flotilla tag rollback app:v1",
        "flotilla tag rollback app:live",
        "flotilla tag delete app",
        "flotilla tag delete app:v1 app@$DIGEST_3",
        "flotilla tag delete app:v1@$DIGEST_3",
        "flotilla tag delete app@$DIGEST_3",
        "flotilla tag delete app@$DIGEST_1",
        "flotilla tag delete app@$DIGEST_1 -y",
        "flotilla tag list app",
        "flotilla tag rollback app:v1",
        "flotilla tag list app",
    ])
}

#[test]
fn images_and_options_have_the_same_spellings_everywhere() -> Result<()> {
    Transcript::with_node().push("team/app:v1", "first").push("web:v1", "first").record(&[
        "flotilla tag list ${FLOTILLA_URL#http://}/team/app:v1",
        "flotilla tag move docker://${FLOTILLA_URL#http://}/team/app:live=${FLOTILLA_URL#http://}/team/app:v1 -y",
        "flotilla tag move team/app:live=${FLOTILLA_URL#http://}/web:v1",
        "flotilla tag history ${FLOTILLA_URL#http://}/team/app:live",
        "flotilla tag delete other.example/team/app:live",
        "flotilla access can me pull ${FLOTILLA_URL#http://}/team/app:v1",
        "flotilla repository list 'team/**'",
        "flotilla repository list team",
        "flotilla repository delete team/app:v1 -y",
        "flotilla repository delete ${FLOTILLA_URL#http://}/team/app -y",
        "flotilla repository restore ${FLOTILLA_URL#http://}/team/app",
        "flotilla repository delete ${FLOTILLA_URL#http://}/team/app --erase -y",
        "flotilla repository list --deleted --json",
        "flotilla audit --by alice",
        "flotilla undo --by alice --since 1h --dry-run",
        "flotilla node remove nobody --yes",
        "flotilla gc run --dry-run -y >/dev/null",
        "flotilla retention run -y >/dev/null",
        "flotilla hook skip nothing -y",
        "flotilla export list .",
        "flotilla ca",
    ])
}

#[test]
fn a_leaked_token_ends_in_one_step() -> Result<()> {
    Transcript::with_logins().record(&[
        "flotilla robot list --user $ADMIN",
        "flotilla robot add ci --user $ADMIN | sed -n 's/^token: //p' >leaked",
        "flotilla robot groups ci --add builders --user $ADMIN",
        "flotilla repository list --user ci:$(cat leaked)",
        "flotilla user list --user ci:$(cat leaked)",
        "flotilla user revoke ci --user $ADMIN",
        "flotilla robot token ci --revoke --user $ADMIN",
        "flotilla whoami --user ci:$(cat leaked)",
    ])
}
