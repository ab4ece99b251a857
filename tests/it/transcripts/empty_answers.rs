//! Plans and runs that delete nothing say why, and hooks warn of what their receivers refuse.

use anyhow::Result;

use super::transcript::Transcript;

#[test]
fn garbage_collection_counts_images_without_a_tag() -> Result<()> {
    Transcript::with_node().push("app:v1", "first").push("app:v1", "second").record(&[
        "flotilla gc plan",
        "flotilla gc run",
        "echo '{kind: settings, collect_untagged: [{repositories: app, after: 14d}]}' | flotilla apply -f -",
        "flotilla gc run --dry-run",
    ])
}

#[test]
fn retention_says_why_all_tags_stay() -> Result<()> {
    Transcript::with_node()
        .push("ci/app:v1", "first")
        .file("other.yaml", "kind: retention\nrules:\n- {repositories: other, keep_newest: 1}\n")
        .file("rules.yaml", "kind: retention\nrules:\n- {repositories: 'ci/**', keep_newest: 1}\n")
        .record(&[
            "flotilla retention run",
            "flotilla retention plan -f other.yaml",
            "flotilla apply -f rules.yaml",
            "flotilla retention run --dry-run",
            "flotilla retention run",
        ])
}

#[test]
fn a_dry_run_of_retention_deletes_nothing() -> Result<()> {
    Transcript::with_node().push("app:v1", "first").push("app:v2", "second").record(&[
        "echo '{kind: retention, rules: [{repositories: app, keep_newest: 1}]}' | flotilla apply -yf - >/dev/null 2>&1",
        "flotilla retention run --dry-run",
        "flotilla retention run",
    ])
}

#[test]
fn a_hook_warns_of_what_its_receiver_refuses() -> Result<()> {
    let hooks = "{kind: hook, name: argo, url: 'http://updater.example/webhook?type=harbor', format: harbor, events: [tag.delete]}\n\
                 ---\n\
                 {kind: hook, name: chat, url: 'https://discord.com/api/webhooks/1/a', format: slack}\n";
    // Nothing is pushed, so neither hook sends a request.
    Transcript::with_node().file("hooks.yaml", hooks).record(&["flotilla apply -f hooks.yaml"])
}

#[test]
fn patterns_are_not_regular_expressions() -> Result<()> {
    Transcript::with_node()
        .file("hook.yaml", "{kind: hook, name: a, url: 'http://127.0.0.1:1', tags: ['v.*']}")
        .file("anchored.yaml", "{kind: hook, name: a, url: 'http://127.0.0.1:1', tags: ['^v.*$']}")
        .file("retention.yaml", "{kind: retention, rules: [{repositories: reg.example/ci/**, keep_tags: ['v.*']}]}")
        .record(&["flotilla apply -f hook.yaml", "flotilla apply -f anchored.yaml", "flotilla apply -f retention.yaml"])
}
