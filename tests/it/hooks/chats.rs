//! What a chat gets: one message for many tags, and further messages after one that it has refused.

use anyhow::{Result, ensure};
use chaos_tests::wait::{until, until_ok};

use super::{Receiver, push, status_shows, tag_all, with_secrets};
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
fn the_restore_of_a_repository_is_one_message() -> Result<()> {
    let receiver = Receiver::start()?;
    with_secrets(1, &[], async |cluster| {
        let client = cluster.client();
        let image = push(&client, "app", "first").await?;
        tag_all(&client, "app", &image, (0..24).map(|tag| format!("t{tag}"))).await?;
        client.delete("/api/v1/repositories/app").await?.expect(&[200])?;
        client.apply(&receiver.hook("chat", "format: slack")).await?;
        succeeds(cluster, &["repository", "restore", "app"]).await?;
        push(&client, "other", "v1").await?;
        let messages = messages_up_to(&receiver, "chat", "other:v1` was created").await?;
        ensure!(messages.len() == 2 && messages[0].starts_with("25 tags were created"), "{messages:?}");
        Ok(())
    })
}

#[test]
fn only_a_chat_drops_a_refused_message_and_it_remembers_that() -> Result<()> {
    let receiver = Receiver::start()?;
    with_secrets(1, &[], async |cluster| {
        let client = cluster.client();
        receiver.answer("chat", 400);
        receiver.answer("program", 400);
        client.apply(&[receiver.hook("chat", "format: slack"), receiver.hook("program", "")].concat()).await?;
        push(&client, "app", "v1").await?;
        push(&client, "app", "v2").await?;
        let status = async || anyhow::Ok(client.get("/api/v1/hooks").await?.json()["hooks"][0].clone());
        let gap = until_ok(SOON, "the drop is reported while the next message fails", async || {
            let chat = status().await?;
            ensure!(chat["gap"].is_object() && chat["failure"].is_object(), "{chat}");
            Ok(chat["gap"].clone())
        })
        .await?;

        // A new version of the document starts a worker that only knows the stored cursor, as a new leader does.
        receiver.answer("moved", 400);
        client.apply(&format!("{{kind: hook, name: chat, url: '{}/moved', format: slack}}", receiver.url)).await?;
        let attempts = || receiver.each("moved", |_| ()).len();
        until(SOON, "the second message is retried after four refusals", async || (attempts() > 4).then_some(()))
            .await?;

        client.apply(&receiver.hook("chat", "format: slack").replace("/chat'", "/corrected'")).await?;
        push(&client, "app", "v3").await?;
        let messages = messages_up_to(&receiver, "corrected", "app:v3").await?;
        ensure!(messages.len() == 2 && messages[0].contains("app:v2"), "{messages:?}");
        until_ok(SOON, "only the drop is still reported", async || {
            let chat = status().await?;
            ensure!(chat["failure"].is_null() && chat["gap"] == gap, "{chat}");
            Ok(())
        })
        .await?;
        status_shows(cluster, "the hook chat has missed the events").await?;
        ensure!(receiver.events_up_to("program", "tag.put app:v1").await?.len() == 1);
        Ok(())
    })
}
