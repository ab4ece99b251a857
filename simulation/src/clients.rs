//! Clients that push, delete and read a few tags at one node, as the handlers of `src/registry/oci` would for them.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_raft::{
    Body, Changed, Command, Condition, Consensus, ManifestPut, Place, ProposeError, RepositoryName, Tag,
    WholeState as _, actor,
};
use flotilla_storage::{Algorithm, Digest, StorageError};
use rand::RngExt;
use uuid::Uuid;

use crate::history::{Event, Number, Reply, Request, TagChange, Value};
use crate::host::Host;

/// Few, so that clients get in each other's way.
const TAGS: [char; 2] = ['a', 'b'];

/// Far more than a node's own limit of ten seconds, because a process may be frozen in between.
const ANSWER_LIMIT: Duration = Duration::from_secs(60);

/// Sends one request after the other.
pub(crate) async fn run(host: Arc<Host>, node: Consensus) {
    loop {
        let pause_ms = host.random.lock().random_range(1..900);
        tokio::time::sleep(Duration::from_millis(pause_ms)).await;
        let request = choose(&host, &node);
        if host.power.is_off() {
            return;
        }
        let number = host.history.ask(host.id, request);
        let reply = tokio::time::timeout(ANSWER_LIMIT, answer(&node, number, request)).await;
        host.record(Event::Answered { number, reply: reply.unwrap_or(Reply::Hung) });
    }
}

/// All changes of tags, as a watch from the first revision gets them.
pub(crate) fn changes(node: &Consensus) -> Result<Vec<TagChange>, StorageError> {
    let all = node.registry().changes(Place::default(), usize::MAX)?.into_iter();
    let of_tags = all.filter_map(|(Place { revision, .. }, change)| {
        let request = change.actor.parse().ok()?;
        let tag = change.tag?.as_str().chars().next()?;
        let value = (change.what == Changed::TagPut).then_some(request);
        Some(TagChange { revision, request, tag, value, time_ms: change.time_ms })
    });
    Ok(of_tags.collect())
}

fn choose(host: &Host, node: &Consensus) -> Request {
    let mut random = host.random.lock();
    let tag = TAGS[random.random_range(0..TAGS.len())];
    match random.random_range(0..10) {
        0..4 => Request::Read { tag },
        4..6 => Request::Push { tag, condition: None },
        6 => Request::Push { tag, condition: Some(None) },
        7 => Request::Push { tag, condition: Some(value_of(node, tag)) },
        8 => Request::Delete { tag, condition: value_of(node, tag).map(Some) },
        _ => Request::Delete { tag, condition: None },
    }
}

async fn answer(node: &Consensus, number: Number, request: Request) -> Reply {
    let expecting = |value: Value| value.map_or(Condition::Absent, |number| Condition::At(manifest(number).1));
    let command = match request {
        Request::Read { tag } => {
            return node.read_barrier().await.map_or(Reply::NotDone, |()| Reply::Found(value_of(node, tag)));
        }
        Request::Push { tag, condition } => push(number, tag, condition.map(expecting)),
        Request::Delete { tag, condition } => {
            Command::DeleteTag { repository: repository(), tag: tag_called(tag), condition: condition.map(expecting) }
        }
    };
    // The state records the actor with each change, which tells which request has made it.
    match actor::on_behalf_of(number.to_string().into(), node.propose(Uuid::new_v4(), command)).await {
        Ok(answer) if answer.result.is_ok() => Reply::Done { revision: answer.revision },
        Ok(answer) => Reply::Refused { revision: answer.revision },
        Err(ProposeError::NoQuorum) => Reply::NotDone,
        Err(ProposeError::OutcomeUnknown) => Reply::Unknown,
    }
}

fn value_of(node: &Consensus, tag: char) -> Value {
    let record = node.registry().tag(&repository(), &tag_called(tag)).expect("no fault damages rows");
    record.and_then(|record| record.actor.parse().ok())
}

fn push(number: Number, tag: char, condition: Option<Condition>) -> Command {
    let (content, digest) = manifest(number);
    Command::PutManifest(Box::new(ManifestPut {
        repository: repository(),
        digest,
        media_type: "application/json".into(),
        size: content.len() as u64,
        body: Body::Inline(content),
        tags: vec![tag_called(tag)],
        blobs: Vec::new(),
        manifests: Vec::new(),
        either: Vec::new(),
        subject: None,
        artifact_type: None,
        annotations: Default::default(),
        condition,
        mentions: Vec::new(),
    }))
}

fn manifest(number: Number) -> (Bytes, Digest) {
    let content = Bytes::from(number.to_string());
    let digest = Digest::of(Algorithm::Sha256, &content);
    (content, digest)
}

fn repository() -> RepositoryName {
    "app".parse().expect("a valid name")
}

fn tag_called(tag: char) -> Tag {
    tag.to_string().parse().expect("a letter is a valid tag")
}
