//! `flotilla repository list --unused`: the images that nobody pulls and nothing runs.

use anyhow::{Context as _, bail};
use bytesize::ByteSize;
use reqwest::Method;

use super::options::Query;
use crate::registry::maintenance::{UnusedImages, UnusedList};
use crate::terminal::output::{counted, say_empty, say_json, table};

/// Prints the unused images in the repositories that match a pattern.
///
/// # Errors
/// The request fails, or the registry cannot tell.
pub(super) async fn print(query: &Query, pattern: Option<&str>) -> anyhow::Result<()> {
    let pattern = pattern.unwrap_or("**");
    let parameters = form_urlencoded::Serializer::new(String::new()).append_pair("repository", pattern).finish();
    let path = format!("/api/v1/unused-images?{parameters}");
    let response = query.node.send(Method::GET, &path, |request| request).await?;
    let found: UnusedImages = response.json().await.context("cannot parse the response")?;

    let Some(list) = &found.unused else {
        if query.json {
            say_json(&found)?;
        }
        bail!("cannot tell which images are unused:\n{}", found.cannot_tell.join("\n"));
    };
    if list.total == 0 {
        return say_empty(&found, query.json, format_args!("there is no unused image in {pattern}"));
    }
    query.show(&found, |found| found.unused.as_ref().map(text).unwrap_or_default())
}

fn text(list: &UnusedList) -> String {
    let mut table = table(["repository", "digest", "tags", "size", "last push", "last pull"]).optional(&["last push"]);
    for image in &list.images {
        table.add_row([
            image.repository.clone(),
            image.digest.to_string(),
            if image.tags.is_empty() { "-".to_owned() } else { image.tags.join(",") },
            ByteSize(image.bytes).to_string(),
            image.pushed.clone(),
            image.last_pulled.clone().unwrap_or_else(|| "-".to_owned()),
        ]);
    }
    let more = if list.total > list.images.len() as u64 { "\n… and smaller ones" } else { "" };
    let count = counted(list.total, "unused image");
    format!("{}{more}\n{count}, {} in total.", table.trim_fmt(), ByteSize(list.bytes))
}
