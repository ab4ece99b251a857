//! What `apply`, `hook list` and `hook test` say about ordinary mistakes.

use anyhow::{Result, ensure};
use chaos_tests::client::Method;
use chaos_tests::wait::until_ok;

use super::{EVENTS_REFUSED, Receiver, push, with_secrets};
use crate::fixture::{SOON, command, succeeds, want};

#[test]
fn filters_that_no_tag_passes_get_a_warning() -> Result<()> {
    let receiver = Receiver::start()?;
    with_secrets(1, &[], async |cluster| {
        let client = cluster.client();
        let image = push(&client, "team/web/app", "v1").await?;
        push(&client, "team/web/app", &format!("{}.sig", image.digest.replace(':', "-"))).await?;
        for (fields, wanted) in [
            ("tags: ['v.*']", "looks like a regular expression"),
            ("tags: [1.x]", "such as v1 in team/web/app"),
            ("tags: ['*.sig']", "signatures: true"),
            ("repositories: [app]", "such as team/web/app"),
            ("repositories: ['team/*']", "* stops at a slash"),
            ("repositories: ['reg.example/team/**']", "no repository begins with reg.example/"),
            ("repositories: ['team/**'], tags: ['v*']", ""),
        ] {
            let hook = receiver.hook("a", fields);
            let said = want(&client, Method::PUT, "/api/v1/documents", &[], hook, &[200]).await?.json();
            let warnings = &said["changes"][0]["warnings"];
            ensure!(warnings[0].is_null() == wanted.is_empty(), "{fields}: {said}");
            ensure!(warnings.to_string().contains(wanted), "{fields}: {said}");
        }
        client.apply(&receiver.hook("a", "tags: [latest]")).await?;
        let said = succeeds(cluster, &["hook", "test", "a"]).await?;
        ensure!(said.contains("the test ignores") && said.contains("no tag matches yet"), "{said}");
        Ok(())
    })
}

#[test]
fn the_list_shows_a_missing_file_before_any_event_fails() -> Result<()> {
    with_secrets(1, &[("url", "http://127.0.0.1:1")], async |cluster| {
        let hooks = "{kind: hook, name: a, url_file: none}\n---\n{kind: hook, name: b, url_file: url}";
        cluster.client().apply(hooks).await?;
        let listed = succeeds(cluster, &["hook", "list"]).await?;
        ensure!(listed.matches("url_file is unusable").count() == 1 && listed.contains("hooks/none"), "{listed}");
        Ok(())
    })
}

#[test]
fn a_failure_has_advice_and_skipping_is_only_offered_if_the_test_succeeds() -> Result<()> {
    let receiver = Receiver::start()?;
    with_secrets(1, &[("bare", "hunter22")], async |cluster| {
        let client = cluster.client();
        client.apply(&receiver.hook("a", "authorization_file: bare")).await?;
        let target = format!("{}/elsewhere", receiver.url);
        for (status, wanted) in [(400, "`format: slack`"), (308, target.as_str()), (401, "`Bearer ` before the token")]
        {
            receiver.answer("a", status);
            let (done, said) = command(cluster, &["hook", "test", "a"]).await?;
            ensure!(!done && said.contains(wanted), "{said}");
            ensure!(!said.contains("hunter22") && !said.contains("skip"), "{said}");
        }

        receiver.answer("a", EVENTS_REFUSED);
        push(&client, "app", "v1").await?;
        until_ok(SOON, "the test offers to skip the event", async || {
            let said = succeeds(cluster, &["hook", "test", "a"]).await?;
            ensure!(said.contains("lose the event with `flotilla hook skip a`"), "{said}");
            Ok(())
        })
        .await?;
        Ok(())
    })
}
