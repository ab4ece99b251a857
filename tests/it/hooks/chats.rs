//! What a chat gets: one message for many deletions, and further messages after one that it has refused.

use anyhow::{Result, ensure};
use chaos_tests::wait::{until, until_ok};

use super::{Receiver, push, tag_all, with_secrets};
use crate::fixture::{SOON, succeeds};

/// The messages at a path, without repetitions, once the last one contains these words.
async fn messages_up_to(receiver: &Receiver, path: &str, last: &str) -> Result<Vec<String>> {
    until(SOON, &format!("{last} arrives at {path}"), async || {
        let mut messages = receiver.each(path, |one| one.body["text"].as_str().unwrap_or_default().to_owned());
        messages.dedup();
        messages.last().is_some_and(|message| message.contains(last)).then_some(messages)
    })
    .await
}

#[test]
fn the_deletion_of_a_repository_is_one_message() -> Result<()> {
    let receiver = Receiver::start()?;
    with_secrets(1, &[], async |cluster| {
        let client = cluster.client();
        let image = push(&client, "app", "first").await?;
        // More than one revision deletes, and more than a hook reads at a time.
        for round in 0..6 {
            tag_all(&client, "app", &image, (0..100).map(|tag| format!("t{round}-{tag}"))).await?;
        }
        // While this push waits, a slow deletion cannot look like several.
        receiver.answer("chat", 503);
        client.apply(&receiver.hook("chat", "format: slack")).await?;
        push(&client, "other", "v1").await?;
        client.delete("/api/v1/repositories/app").await?.expect(&[200])?;
        client.apply("{kind: block, name: b, image: 'other.example/app:v1', digests: [], reason: CVE-1}").await?;
        receiver.answer("chat", 200);
        let messages = messages_up_to(&receiver, "chat", "was blocked").await?;
        ensure!(messages.len() == 3 && messages[1].starts_with("601 tags were deleted"), "{messages:?}");

        // No other event ends this summary.
        client.delete("/v2/other/manifests/v1").await?.expect(&[202])?;
        ensure!(messages_up_to(&receiver, "chat", "other:v1` was deleted").await?.len() == 4);
        Ok(())
    })
}

#[test]
fn only_a_chat_drops_a_refused_message() -> Result<()> {
    let receiver = Receiver::start()?;
    with_secrets(1, &[], async |cluster| {
        let client = cluster.client();
        receiver.answer("chat", 400);
        receiver.answer("program", 400);
        client.apply(&[receiver.hook("chat", "format: slack"), receiver.hook("program", "")].concat()).await?;
        push(&client, "app", "v1").await?;
        push(&client, "app", "v2").await?;
        messages_up_to(&receiver, "chat", "app:v2").await?;

        receiver.answer("chat", 200);
        push(&client, "app", "v3").await?;
        messages_up_to(&receiver, "chat", "app:v3").await?;
        until_ok(SOON, "the dropped message is reported", async || {
            let listed = succeeds(cluster, &["hook", "list"]).await?;
            ensure!(listed.matches("dropped the message").count() == 1, "{listed}");
            Ok(())
        })
        .await?;
        ensure!(receiver.events_up_to("program", "tag.put app:v1").await?.len() == 1);
        Ok(())
    })
}
