//! The bodies of the requests of hooks.

use serde_json::{Value, json};

use super::chat::{TagSummary, TagVerb};
use super::events::{About, HookEvent};
use crate::documents::hook::HookFormat;
use crate::values::escape;
use crate::values::timestamp::rfc3339;

/// A request, before it is signed.
pub(super) struct Notification {
    /// Identifies the event. The id is the same in each attempt, and for the copies of the event at other sites.
    pub(super) id: String,
    pub(super) content_type: &'static str,
    pub(super) body: String,
}

impl Notification {
    /// Formats an event. `registry` is the name of the registry, with which the names of its images begin.
    pub(super) fn new(format: HookFormat, event: &HookEvent, id: String, registry: &str) -> Self {
        let (content_type, body) = match format {
            HookFormat::CloudEvents => ("application/cloudevents+json", cloud_event(event, &id, registry)),
            HookFormat::Harbor => ("application/json", harbor(event, registry)),
            HookFormat::Slack => ("application/json", json!({ "text": chat_message(event, registry) })),
        };
        Self { id, content_type, body: body.to_string() }
    }

    /// Formats changes of tags as one chat message.
    pub(super) fn of_summary(summary: &TagSummary, id: String, registry: &str) -> Self {
        let body = json!({ "text": summary_message(summary, registry) });
        Self { id, content_type: "application/json", body: body.to_string() }
    }
}

/// Formats an event in the structured mode of CloudEvents 1.0.
fn cloud_event(event: &HookEvent, id: &str, registry: &str) -> Value {
    let revision = event.place.revision;
    let actor = &event.actor;
    let (subject, data) = match &event.about {
        About::Tag { repository, tag, digest, previous } => (
            format!("{repository}:{tag}"),
            json!({
                "revision": revision,
                "actor": actor,
                "image": format!("{registry}/{repository}:{tag}"),
                "repository": repository,
                "tag": tag,
                "digest": digest.map(|digest| digest.to_string()),
                "previous": previous.map(|digest| digest.to_string()),
            }),
        ),
        About::Block { name, block } => {
            let mut data = json!({"revision": revision, "actor": actor, "block": name});
            if let Some(block) = block {
                data["image"] = json!(block.image);
                data["reason"] = json!(block.reason);
                data["digests"] = block.digests.iter().map(ToString::to_string).collect();
            }
            (format!("block/{name}"), data)
        }
    };
    json!({
        "specversion": "1.0",
        "id": id,
        "source": format!("//{registry}"),
        "type": format!("dev.flotilla.{}", json!(event.kind).as_str().unwrap_or_default()),
        "subject": subject,
        "time": rfc3339(event.time.as_millis() as u64),
        "datacontenttype": "application/json",
        "data": data,
    })
}

/// Formats an event as Harbor does. Each request has one tag, because Argo CD Image Updater only reads the first. Keel
/// takes the tag from the URL.
fn harbor(event: &HookEvent, registry: &str) -> Value {
    // A hook with this format cannot ask for the events of blocks.
    let About::Tag { repository, tag, digest, previous } = &event.about else { return Value::Null };
    let (namespace, name) = repository.as_str().split_once('/').unwrap_or(("", repository.as_str()));
    json!({
        "type": if digest.is_some() { "PUSH_ARTIFACT" } else { "DELETE_ARTIFACT" },
        "occur_at": event.time.as_secs(),
        "operator": event.actor,
        "event_data": {
            "resources": [{
                "digest": digest.or(*previous).map(|digest| digest.to_string()),
                "tag": tag,
                "resource_url": format!("{registry}/{repository}:{tag}"),
            }],
            "repository": {"name": name, "namespace": namespace, "repo_full_name": repository},
        },
    })
}

/// Formats an event as a chat message. Every part that a user could choose goes through [`code_span`].
fn chat_message(event: &HookEvent, registry: &str) -> String {
    let what = match &event.about {
        About::Tag { repository, tag, digest, previous } => {
            let image = code_span(&format!("{registry}/{repository}:{tag}"));
            match (digest, previous) {
                (Some(digest), None) => format!("{image} was created for {digest}"),
                (Some(digest), Some(_)) => format!("{image} was moved to {digest}"),
                (None, _) => format!("{image} was deleted"),
            }
        }
        About::Block { block: Some(block), .. } => {
            format!("{} was blocked ({})", code_span(&block.image), code_span(&block.reason))
        }
        About::Block { name, block: None } => format!("The block {} was lifted", code_span(name)),
    };
    with_actor(what, event)
}

fn summary_message(summary: &TagSummary, registry: &str) -> String {
    let TagSummary { event, verb, named, tags, repositories, .. } = summary;
    if *tags == 1 {
        return chat_message(event, registry);
    }
    let verb = match verb {
        TagVerb::Created => "created",
        TagVerb::Moved => "moved",
        TagVerb::Deleted => "deleted",
        TagVerb::Changed => "changed",
    };
    let what = match repositories.len() {
        1 => format!("{tags} tags were {verb}"),
        count => format!("{tags} tags in {count} repositories were {verb}"),
    };
    let names =
        Vec::from_iter(named.iter().map(|(repository, tag)| code_span(&format!("{registry}/{repository}:{tag}"))));
    let rest = match tags - named.len() {
        0 => String::new(),
        count => format!(" and {count} more"),
    };
    format!("{}: {}{rest}", with_actor(what, event), names.join(", "))
}

fn with_actor(what: String, event: &HookEvent) -> String {
    if event.actor.is_empty() { what } else { format!("{what} by {}", code_span(&event.actor)) }
}

/// Quotes a text as code, so that a chat does not interpret it. Outside of code, Mattermost turns `[a](b)` into a link,
/// and notifies everybody for `@channel`. Slack notifies everybody for `<!channel>`, even in code.
fn code_span(text: &str) -> String {
    let text = escape::line(text).replace('`', r"\u0060");
    format!("`{}`", text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;"))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use chaos_tests::offered::{json_fields, still_offered};
    use flotilla_raft::Place;

    use super::*;
    use crate::documents::block::Block;
    use crate::documents::hook::EventType;

    fn digest() -> String {
        format!("sha256:{}", "1".repeat(64))
    }

    fn body(format: HookFormat, kind: EventType, about: About) -> Value {
        let place = Place { revision: 812, number: 1 };
        let time = Duration::from_secs(1_798_300_000);
        let event = HookEvent { place, kind, about, actor: "robot:ci".into(), time, provenance: Default::default() };
        serde_json::from_str(&Notification::new(format, &event, "c_812_1".into(), "reg.example:5000").body).unwrap()
    }

    fn pushed() -> About {
        let repository = "team/web/app".parse().unwrap();
        let tag = "v1".parse().unwrap();
        About::Tag { repository, tag, digest: Some(digest().parse().unwrap()), previous: None }
    }

    #[test]
    fn payloads_keep_the_surface_that_a_release_offered() -> anyhow::Result<()> {
        let digest: flotilla_storage::Digest = digest().parse().unwrap();
        let change = |digest, previous| About::Tag {
            repository: "team/app".parse().unwrap(),
            tag: "v1".parse().unwrap(),
            digest,
            previous,
        };
        let block = Block::new("team/app:v1", "a reason", &[digest].into(), false);
        let events = [
            (EventType::TagPut, change(Some(digest), None)),
            (EventType::TagPut, change(Some(digest), Some(digest))),
            (EventType::TagDelete, change(None, Some(digest))),
            (EventType::BlockPut, About::Block { name: "a".into(), block: Some(Box::new(block)) }),
            (EventType::BlockDelete, About::Block { name: "a".into(), block: None }),
        ];
        let mut lines = Vec::new();
        for (kind, about) in events {
            for (name, format) in [("cloudevents", HookFormat::CloudEvents), ("harbor", HookFormat::Harbor)] {
                let payload = body(format, kind, about.clone());
                // Harbor has no events for blocks.
                if let Some(event) = payload["type"].as_str() {
                    lines.extend(json_fields(&format!("{name} {event}: "), &payload));
                }
            }
        }
        still_offered("events.txt", lines)
    }

    #[test]
    fn a_push_has_what_flux_kargo_keel_and_the_image_updater_read() {
        let wanted = json!({
            "type": "PUSH_ARTIFACT", "occur_at": 1_798_300_000, "operator": "robot:ci",
            "event_data": {
                "resources": [{"digest": digest(), "tag": "v1", "resource_url": "reg.example:5000/team/web/app:v1"}],
                "repository": {"name": "web/app", "namespace": "team", "repo_full_name": "team/web/app"},
            },
        });
        assert_eq!(body(HookFormat::Harbor, EventType::TagPut, pushed()), wanted);
    }

    #[test]
    fn the_reason_of_a_block_stays_text_in_a_chat() {
        let block = Block::new("team/app:v1", "<!channel> & \u{202e}` @all [a](b)", &Default::default(), false);
        let about = About::Block { name: "a".into(), block: Some(Box::new(block)) };
        let said = body(HookFormat::Slack, EventType::BlockPut, about);
        let wanted = r"`team/app:v1` was blocked (`&lt;!channel&gt; &amp; \u202e\u0060 @all [a](b)`) by `robot:ci`";
        assert_eq!(said, json!({ "text": wanted }));
    }

    #[test]
    fn a_summary_counts_all_tags_and_names_the_first() {
        let deletion = |repository: &str| HookEvent {
            place: Place::default(),
            kind: EventType::TagDelete,
            about: About::Tag {
                repository: repository.parse().unwrap(),
                tag: "v1".parse().unwrap(),
                digest: None,
                previous: None,
            },
            actor: "retention".into(),
            time: Duration::ZERO,
            provenance: Default::default(),
        };
        let mut summary = TagSummary::begin(&deletion("a"), &[]).unwrap();
        assert_eq!(summary_message(&summary, "r"), "`r/a:v1` was deleted by `retention`");
        for repository in ["b", "c", "d", "e"] {
            assert!(summary.add(&deletion(repository)));
        }
        assert_eq!(
            summary_message(&summary, "r"),
            "5 tags in 5 repositories were deleted by `retention`: `r/a:v1`, `r/b:v1`, `r/c:v1` and 2 more"
        );
    }

    #[test]
    fn all_names_are_code_in_a_chat() {
        let said = body(HookFormat::Slack, EventType::TagPut, pushed());
        assert_eq!(
            said["text"],
            format!("`reg.example:5000/team/web/app:v1` was created for {} by `robot:ci`", digest())
        );
        let said = body(HookFormat::Slack, EventType::BlockDelete, About::Block { name: "a".into(), block: None });
        assert_eq!(said["text"], "The block `a` was lifted by `robot:ci`");
    }
}
