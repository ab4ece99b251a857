//! What some well-known receivers refuse, so that `flotilla apply` can warn of it.

use std::path::Path;

use reqwest::Url;

use crate::documents::Document;
use crate::documents::content::DocumentContent;
use crate::documents::hook::{Destination, EventType, Hook, HookFormat};
use crate::values::{text, url};

const DELETIONS: &str = "events: Argo CD Image Updater and Kargo refuse tag.delete, and all later events would wait behind \
                         it. For these receivers, remove `events`";

const TEAMS: &str = "a workflow of Microsoft Teams accepts these requests, but posts nothing, because it expects a card. For \
                     Teams, set `format: slack`, and change the workflow so that it posts the field `text`";

const DISCORD: &str = "Discord refuses these requests: add /slack to the path of the URL";

const CHAT: &str = "format: this chat refuses the requests of other formats: set `format: slack`";

const HARBOR: &str = "format: this URL is for the requests of Harbor: set `format: harbor`";

/// The warnings about a document, if it is a hook. None repeats the URL, which may be a secret. Without `secrets_dir`, a
/// URL in a file is unknown. Does blocking I/O.
pub(crate) fn receiver_warnings(document: &Document, secrets_dir: Option<&Path>) -> Vec<String> {
    let DocumentContent::Hook(hook) = &document.content else { return Vec::new() };
    let url = match &hook.destination {
        Destination::Url(url) => Some(url.clone()),
        // A file that cannot be used has a warning of its own.
        Destination::File(name) => {
            // Reading a pipe could take forever, and would use up its content.
            let file = secrets_dir.map(|folder| folder.join("hooks").join(name)).filter(|file| file.is_file());
            let content = file.and_then(|file| text::read(&file).ok());
            content.and_then(|content| url::receiver(content.trim()).ok())
        }
    };
    warnings(hook, url.as_ref()).into_iter().map(str::to_owned).collect()
}

fn warnings(hook: &Hook, url: Option<&Url>) -> Vec<&'static str> {
    let host = url.and_then(Url::host_str).unwrap_or_default();
    let path = url.map(Url::path).unwrap_or_default().trim_end_matches('/');
    let is_below = |domain: &str| host == domain || host.ends_with(&format!(".{domain}"));
    let is_discord = is_below("discord.com") || is_below("discordapp.com");
    let is_chat = is_discord || matches!(host, "hooks.slack.com" | "chat.googleapis.com");
    // The tools that refuse deletions can have any address, but Flux, which accepts them, always has this path.
    let is_flux = path.starts_with("/hook/");

    let mut warnings = Vec::new();
    if hook.format == HookFormat::Harbor && hook.events.contains(&EventType::TagDelete) && !is_flux {
        warnings.push(DELETIONS);
    }
    if is_below("logic.azure.com") || is_below("api.powerplatform.com") {
        warnings.push(TEAMS);
    }
    if is_discord && !path.ends_with("/slack") {
        warnings.push(DISCORD);
    }
    if is_chat && hook.format != HookFormat::Slack {
        warnings.push(CHAT);
    }
    if url.and_then(Url::query).is_some_and(|query| query.contains("type=harbor")) && hook.format != HookFormat::Harbor
    {
        warnings.push(HARBOR);
    }
    warnings
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::documents::parse_all;

    #[test]
    fn what_a_receiver_is_known_to_refuse_is_a_warning_also_if_its_url_is_in_a_file() {
        let folder = tempfile::tempdir().unwrap();
        fs::create_dir(folder.path().join("hooks")).unwrap();
        let found = |fields: &str| {
            let documents = parse_all(&format!("{{kind: hook, name: a, {fields}}}")).unwrap();
            receiver_warnings(&documents[0], Some(folder.path()))
        };
        let deletions = "format: harbor, events: [tag.put, tag.delete]";
        assert_eq!(found(&format!("url_file: missing, {deletions}")), [DELETIONS]);

        for (url, fields, wanted) in [
            ("http://updater.example/webhook?type=harbor", deletions, vec![DELETIONS]),
            ("http://updater.example/webhook?type=harbor", "format: harbor", vec![]),
            ("http://updater.example/webhook?type=harbor", "format: cloudevents", vec![HARBOR]),
            ("http://flux.example/hook/abc", deletions, vec![]),
            ("https://prod-1.westeurope.logic.azure.com/workflows/a", "format: slack", vec![TEAMS]),
            ("https://a.environment.api.powerplatform.com/powerautomate/a", "format: slack", vec![TEAMS]),
            ("https://discord.com/api/webhooks/1/a", "format: cloudevents", vec![DISCORD, CHAT]),
            ("https://discord.com/api/webhooks/1/a/slack?thread_id=2", "format: slack", vec![]),
            ("https://notdiscord.com/a", "format: cloudevents", vec![]),
            ("https://hooks.slack.com/services/a", "format: cloudevents", vec![CHAT]),
        ] {
            fs::write(folder.path().join("hooks/url"), format!("{url}\n")).unwrap();
            assert_eq!(found(&format!("url: '{url}', {fields}")), wanted, "{url}");
            assert_eq!(found(&format!("url_file: url, {fields}")), wanted, "{url}");
        }
    }
}
