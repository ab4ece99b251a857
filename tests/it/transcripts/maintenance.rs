//! Retention, garbage collection, blocks, undo and hooks.

use anyhow::Result;

use super::transcript::Transcript;

#[test]
fn retention_is_planned_before_it_runs() -> Result<()> {
    Transcript::with_node()
        .push("app:v1", "first")
        .push("app:v2", "second")
        .file("rules.yaml", "kind: retention\nrules:\n- {repositories: app, keep_newest: 1}\n")
        .record(&[
            "flotilla retention plan",
            "flotilla retention plan -f rules.yaml",
            "flotilla apply -f rules.yaml --yes",
            "flotilla retention run",
            "flotilla tag list app",
        ])
}

#[test]
fn garbage_collection_explains_what_stays() -> Result<()> {
    Transcript::with_node().push("app:v1", "first").record(&[
        "flotilla gc plan",
        "flotilla gc run",
        "flotilla gc explain $DIGEST_1",
        "flotilla gc explain v1",
    ])
}

#[test]
fn an_image_is_blocked_and_unblocked() -> Result<()> {
    Transcript::with_node().push("app:v1", "first").record(&[
        "flotilla block app:v1 --reason 'leaked key' --dry-run",
        "flotilla block app:v1 --reason 'leaked key' --yes",
        "flotilla promote app:v1 other:v1",
        "flotilla unblock app:v1",
    ])
}

#[test]
fn a_block_needs_a_reason_an_image_and_consent() -> Result<()> {
    Transcript::with_node().push("app:v1", "first").record(&[
        "flotilla block app:v1",
        "flotilla block app:v2 --reason 'leaked key' --yes",
        "flotilla block app:v1 --reason 'leaked key'",
        "flotilla unblock app:v1",
    ])
}

#[test]
fn the_changes_of_an_account_are_undone() -> Result<()> {
    Transcript::with_logins().push("app:v1", "first").push("app:v2", "second").record(&[
        "echo password-1 | flotilla user add eve --admin --password-stdin --user $ADMIN",
        "flotilla tag move app:v1=$DIGEST_2 --user eve:password-1",
        "flotilla undo --by user:eve --since 1h --dry-run --user $ADMIN",
        "flotilla undo --by user:eve --since 1h --yes --user $ADMIN",
        "flotilla undo --by user:eve --user $ADMIN",
    ])
}

#[test]
fn a_hook_is_tested() -> Result<()> {
    Transcript::with_node().record(&[
        r#"echo "{kind: hook, name: chat, url: '$FLOTILLA_URL/nothing'}" | flotilla apply -f -"#,
        "flotilla hook test chat",
        "flotilla delete hook/chat",
    ])
}

#[test]
fn hooks_must_exist_and_have_a_url() -> Result<()> {
    Transcript::with_node().record(&[
        "flotilla hook list",
        "flotilla hook test chat",
        "flotilla hook skip chat",
        r"printf 'kind: hook\nname: chat\n' | flotilla apply -f -",
    ])
}

#[test]
fn a_watch_needs_a_revision_that_exists() -> Result<()> {
    Transcript::with_node().record(&["flotilla watch --after yesterday", "flotilla watch --after 999999"])
}
