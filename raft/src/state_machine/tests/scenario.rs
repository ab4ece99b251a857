//! Reads and plays scenarios, which contain commands and their expected output.
//!
//! The files are `testdata/*.scenario`. A line that begins with `>` is a command, and the lines below it are the
//! expected result, in a state that begins at the first level: old logs are still applied by those rules. Each scenario is
//! also played at the highest level, and `testdata/*.today` has the lines that differ there.
//! `UPDATE_SCENARIOS=1` rewrites the files; review the difference.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;

use bytes::Bytes;
use flotilla_storage::{Algorithm, Digest, StorageError};
use uuid::Uuid;

use super::memory::Memory;
use crate::answer::{Answer, Refusal};
use crate::command::{
    Body, Command, Condition, DocumentChange, DocumentCondition, ManifestPut, Proposal, Pulled, TagChange, TagRollback,
    UndoAction, UndoStep,
};
use crate::document_kind::DocumentKind;
use crate::level::Levels;
use crate::records::{Candidate, DocumentVersion, RepositoryRecord, RepositorySize, TagRecord};
use crate::state_machine::{ClusterLayout, Reader, State, decide, keys};
use crate::wire::{self, Kind};

pub(super) fn digest(name: &str) -> Digest {
    Digest::of(Algorithm::Sha256, name.as_bytes())
}

pub(super) fn body(word: &str) -> Body {
    match word.strip_prefix("file:") {
        Some(file) => {
            let (holders, promised) = file.split_once('@').unwrap_or((file, "1000000"));
            let holders = holders.split(',').map(|id| id.parse().expect("an id")).collect();
            Body::File { holders, min_copies: 2, promised: promised.parse().expect("an index") }
        }
        None => Body::Inline(Bytes::copy_from_slice(word.as_bytes())),
    }
}

/// `absent`, `present`, a manifest's name, or `-`.
fn condition(word: Option<&&str>) -> Option<Condition> {
    match *word? {
        "-" => None,
        "absent" => Some(Condition::Absent),
        "present" => Some(Condition::Present),
        name => Some(Condition::At(digest(name))),
    }
}

/// A revision, `since:REVISION`, `first`, or `-`.
fn at(word: &str) -> Option<DocumentCondition> {
    match word {
        "first" => Some(DocumentCondition::FirstOfKind),
        word if word.starts_with("since:") => {
            word["since:".len()..].parse().ok().map(DocumentCondition::UnchangedSince)
        }
        word => word.parse().ok().map(DocumentCondition::At),
    }
}

/// `REPO:TAG=NAME|-[:CONDITION]`
fn change(word: &str) -> TagChange {
    let (place, change) = word.split_once('=').expect("a change");
    let (repository, tag) = place.split_once(':').expect("a tag");
    let (name, when) = change.split_once(':').unwrap_or((change, "-"));
    TagChange {
        repository: repository.parse().expect("a repository"),
        tag: tag.parse().expect("a tag"),
        digest: (name != "-").then(|| digest(name)),
        condition: condition(Some(&when)),
    }
}

/// `link REPO NAME BODY` (`file:HOLDERS[@PROMISED]` for a file) · `mount REPO NAME [FROM]` · `unlink REPO NAME` ·
/// `put REPO NAME TAGS|- BLOBS|- [CHILDREN|- [CONDITION|- [SUBJECT [TYPE [MENTIONS]]]]]` · `delete-tag REPO TAG [CONDITION]` ·
/// `delete-manifest REPO NAME` · `move CHANGE…` · `rules REVISION|- RULES` · `touch REPO NAME` ·
/// `collect LIMIT [ORPHANS]` · `collect-untagged REPO NAMES` · `document NAME REVISION|- [TEXT]` ·
/// `documents REVISION|first|- NAME=TEXT|-…` · `level LEVEL` · `delete-repository REPO` · `pull REPO NAME TIME` ·
/// `space RULES` · `evict REPO NAME` · `release REPO NAMES` · `block NAME NAMES|-` · `fetch …` as `put …` ·
/// `shelve REPO` · `resume REPO` · `revive REPO NAME` · `withdraw REPO NAME` · `revert REPO TAG FROM TO` ·
/// `roll-back REPO TAG NAME DELETED|- [CONDITION]` · `delete-unneeded REPO NAME RETENTION_REVISION`
pub(super) fn command(line: &str) -> Command {
    let words: Vec<&str> = line.split_whitespace().collect();
    let repository = words[1].split(':').next().and_then(|name| name.parse().ok());
    let repository = repository.unwrap_or_else(|| "none".parse().expect("a repository"));
    let list = |word: Option<&&str>| {
        word.filter(|word| **word != "-").map_or_else(Vec::new, |word| word.split(',').map(digest).collect())
    };
    match words[0] {
        "link" => Command::LinkBlob {
            repository,
            digest: digest(words[2]),
            size: words[2].len() as u64,
            body: body(words[3]),
        },
        "mount" => Command::MountBlob {
            repository,
            digest: digest(words[2]),
            from: words.get(3).map(|from| from.parse().expect("a repository")),
        },
        "unlink" => Command::UnlinkBlob { repository, digest: digest(words[2]) },
        "delete-tag" => {
            Command::DeleteTag { repository, tag: words[2].parse().expect("a tag"), condition: condition(words.get(3)) }
        }
        "touch" => Command::TouchBlob { repository, digest: digest(words[2]) },
        "collect-untagged" => Command::CollectUntagged { repository, digests: list(words.get(2)) },
        "collect" => Command::Collect { orphans: list(words.get(2)), limit: words[1].parse().expect("a number") },
        "rules" => {
            let text = words[2..].join(" ");
            let rules = Some(serde_json::from_str(&text).expect("rules"));
            Command::ChangeDocuments {
                changes: vec![DocumentChange { name: "settings".parse().expect("a name"), text: Some(text) }],
                condition: at(words[1]),
                rules,
            }
        }
        "document" => {
            let name = words[1].parse().expect("a name");
            let text = words.get(3).map(|_| words[3..].join(" "));
            Command::ChangeDocuments {
                changes: vec![DocumentChange { name, text }],
                condition: at(words[2]),
                rules: None,
            }
        }
        "documents" => {
            let changes = words[2..].iter().filter_map(|word| word.split_once('=')).map(|(name, text)| {
                DocumentChange { name: name.parse().expect("a name"), text: (text != "-").then(|| text.into()) }
            });
            Command::ChangeDocuments { changes: changes.collect(), condition: at(words[1]), rules: None }
        }
        "place" => Command::PlaceNode { node: words[1].parse().expect("a node"), zone: words[2].into() },
        "drain" => Command::DrainNode {
            node: words[1].parse().expect("a node"),
            draining: words[2].parse().expect("true or false"),
        },
        "surplus" => Command::SetSurplus(words[1].split(',').filter_map(|node| node.parse().ok()).collect()),
        "level" => Command::RaiseLevel { level: words[1].parse().expect("a level") },
        "delete-repository" => Command::DeleteRepository { repository },
        "shelve" => Command::ShelveRepository { repository },
        "resume" => Command::ResumeDeletion { repository },
        "revive" => Command::Undo(vec![UndoStep { repository, action: UndoAction::Revive(digest(words[2])) }]),
        "withdraw" => Command::Undo(vec![UndoStep { repository, action: UndoAction::Withdraw(digest(words[2])) }]),
        "revert" => {
            let [from, to] = [3, 4].map(|word| words[word].parse().expect("a revision"));
            let action = UndoAction::Revert { tag: words[2].parse().expect("a tag"), from, to };
            Command::Undo(vec![UndoStep { repository, action }])
        }
        "roll-back" => Command::RollBackTag(Box::new(TagRollback {
            repository,
            tag: words[2].parse().expect("a tag"),
            digest: digest(words[3]),
            deleted: list(words.get(4)),
            referrers: Vec::new(),
            condition: condition(words.get(5)),
        })),
        "delete-unneeded" => Command::DeleteUnneededManifest {
            repository,
            digest: digest(words[2]),
            retention_revision: words[3].parse().expect("a revision"),
        },
        "release" => {
            Command::ReleaseBlobs(list(words.get(2)).into_iter().map(|blob| (repository.clone(), blob)).collect())
        }
        "block" => {
            let name: crate::DocumentName = format!("block/{}", words[1]).parse().expect("a name");
            let text = (words[2] != "-").then(|| words[2].into());
            let changes = vec![DocumentChange { name: name.clone(), text }];
            Command::ChangeBlocks {
                changes,
                condition: None,
                rules: None,
                space: None,
                blocks: vec![(name, list(words.get(2)))],
            }
        }
        "evict" => Command::EvictManifest { repository, digest: digest(words[2]) },
        "pull" => Command::RecordPulls(vec![Pulled {
            repository,
            digest: digest(words[2]),
            time_ms: words[3].parse().expect("a time"),
        }]),
        "space" => Command::ChangeRetention {
            changes: vec![DocumentChange { name: "retention".parse().expect("a name"), text: Some("x".into()) }],
            condition: None,
            rules: None,
            space: Box::new(serde_json::from_str(&words[1..].join(" ")).expect("rules")),
        },
        "move" => Command::MoveTags(words[1..].iter().map(|word| change(word)).collect()),
        "delete-manifest" => Command::DeleteManifest { repository, digest: digest(words[2]) },
        "fetch" => match command(&line.replacen("fetch", "put", 1)) {
            Command::PutManifest(put) => Command::FetchManifest(put),
            other => other,
        },
        "partial" => match command(&words[1..].join(" ")) {
            Command::PutManifest(put) => Command::RestorePartialManifest { put, is_fetched: false },
            Command::FetchManifest(put) => Command::RestorePartialManifest { put, is_fetched: true },
            other => other,
        },
        "put" => Command::PutManifest(Box::new(ManifestPut {
            repository,
            digest: digest(words[2]),
            media_type: words.get(8).unwrap_or(&"application/vnd.oci.image.manifest.v1+json").to_string(),
            size: words[2].len() as u64,
            body: body(words[2]),
            tags: if words[3] == "-" {
                Vec::new()
            } else {
                words[3].split(',').map(|tag| tag.parse().expect("a tag")).collect()
            },
            blobs: list(words.get(4)),
            manifests: list(words.get(5)),
            either: Vec::new(),
            subject: words.get(7).map(|subject| digest(subject)),
            artifact_type: None,
            annotations: Default::default(),
            condition: condition(words.get(6)),
            mentions: list(words.get(9)),
        })),
        other => panic!("no command {other}"),
    }
}

/// An empty state at the highest level. Raising the level takes no log index, so revisions are those of the scenario.
fn at_highest_level() -> Memory {
    fn without_bookkeeping(state: &mut State<'_>, proposal: &Proposal) -> Result<Answer, StorageError> {
        state.begin(proposal);
        Ok(Answer { revision: 0, result: decide(state, proposal)? })
    }

    let command = Command::RaiseLevel { level: Levels::SUPPORTED.highest };
    let raise = Proposal { request_id: Uuid::nil(), base_index: 0, time_ms: 0, actor: String::new(), command };
    let mut memory = Memory::default();
    memory.apply_by(without_bookkeeping, &[raise]);
    memory.index = 0;
    memory
}

fn transcript(mut memory: Memory, scenario: &str) -> String {
    let mut names = BTreeMap::new();
    let mut out = String::new();
    for line in scenario.lines().filter(|line| line.starts_with('>') || line.starts_with('#') || line.is_empty()) {
        let _ = writeln!(out, "{line}");
        let Some(text) = line.strip_prefix('>') else { continue };
        text.split([' ', ',', '=', ':']).for_each(|word| {
            names.insert(digest(word).to_string(), word.to_owned());
        });
        if let Some(seconds) = text.strip_prefix("wait ") {
            memory.waited_ms += seconds.parse::<u64>().expect("seconds") * 1000;
            continue;
        }
        let answer = memory.one(command(text));
        let _ = match &answer.result {
            Ok(outcome) => writeln!(out, "{outcome:?} at {}", answer.revision),
            Err(Refusal::ContentMissing(missing)) => writeln!(
                out,
                "refused: missing {:?}",
                missing.iter().map(|digest| &names[&digest.to_string()]).collect::<Vec<_>>()
            ),
            Err(refusal) => writeln!(out, "refused: {refusal}"),
        };
        out.push_str(&listing(&memory, &names));
    }
    out
}

/// The contents of the state: each repository with its counts and tags.
fn listing(memory: &Memory, names: &BTreeMap<String, String>) -> String {
    let mut out = String::new();
    for (key, value) in memory.scan(b"r", None, usize::MAX).expect("in memory") {
        let name: crate::RepositoryName = String::from_utf8_lossy(&key[1..]).parse().expect("a name");
        let record: RepositoryRecord = wire::decode(Kind::Row, &value).expect("a sound row");
        let prefix = keys::tags(&name);
        let tags = memory.scan(&prefix, None, usize::MAX).expect("in memory").into_iter().map(|(key, value)| {
            let tag: TagRecord = wire::decode(Kind::Row, &value).expect("a sound row");
            format!(
                " {}→{}@{}",
                String::from_utf8_lossy(&key[prefix.len()..]),
                names[&tag.digest.to_string()],
                tag.revision
            )
        });
        let size = match record.size {
            none if none == RepositorySize::default() => String::new(),
            size => format!(" ({} bytes, {} shared)", size.bytes, size.shared_bytes),
        };
        let _ = writeln!(
            out,
            "  {name}: {} blobs, {} manifests{size}{}",
            record.blobs,
            record.manifests,
            tags.collect::<String>()
        );
    }
    let layout = ClusterLayout::load(memory).expect("a sound row");
    for (node, seat) in &layout.seats {
        let drained = if seat.draining { ", draining" } else { "" };
        let _ = writeln!(out, "  node {node}: zone {}{drained}, layout {}", seat.zone, layout.revision);
    }
    let documents = keys::documents();
    for (key, value) in memory.scan(&documents, None, usize::MAX).expect("in memory") {
        let name: crate::DocumentName = keys::name_of_version(&key, documents.len()).expect("a name");
        let revision = keys::revision_of_version(&key).expect("a revision");
        let version: DocumentVersion = wire::decode(Kind::Row, &value).expect("a sound row");
        // The effect of settings is visible in the rest.
        if name.kind() != DocumentKind::Settings {
            let _ = writeln!(out, "  {name}@{revision}: {}", version.text.as_deref().unwrap_or("deleted"));
        }
    }
    for (key, _) in memory.scan(b"g", None, usize::MAX).expect("in memory") {
        let (since_ms, candidate) = keys::parse_candidate(&key).expect("a candidate");
        let what = match candidate {
            Candidate::Former(repository, digest) => {
                format!("former manifest {repository} {}", names[&digest.to_string()])
            }
            Candidate::Link(repository, digest) => format!("blob {repository} {}", names[&digest.to_string()]),
            Candidate::Bytes(digest) => format!("bytes {}", names[&digest.to_string()]),
        };
        let _ = writeln!(out, "  unused since {since_ms}: {what}");
    }
    out
}

/// Each command whose output differs between two transcripts, with the old lines (`-`) and the new ones (`+`).
fn differences(old: &str, new: &str) -> String {
    // Sizes would make nearly every line differ from one of the first level, which has none.
    let has_sizes = old.contains(" bytes, ");
    let mut out = String::new();
    for (old_step, new_step) in old.split("\n>").zip(new.split("\n>")) {
        let old_lines: Vec<String> = old_step.lines().map(str::to_owned).collect();
        let new_lines: Vec<String> =
            new_step.lines().map(|line| if has_sizes { line.to_owned() } else { without_size(line) }).collect();
        if old_lines == new_lines {
            continue;
        }
        let _ = writeln!(out, ">{}", old_lines[0]);
        for line in old_lines.iter().filter(|line| !new_lines.contains(line)) {
            let _ = writeln!(out, "-{line}");
        }
        for line in new_lines.iter().filter(|line| !old_lines.contains(line)) {
            let _ = writeln!(out, "+{line}");
        }
    }
    out
}

fn without_size(line: &str) -> String {
    match (line.split_once(" manifests ("), line.split_once(" shared)")) {
        (Some((before, _)), Some((_, after))) => format!("{before} manifests{after}"),
        _ => line.to_owned(),
    }
}

pub(super) fn check(name: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata").join(format!("{name}.scenario"));
    let scenario = std::fs::read_to_string(&path).expect("a scenario");
    let by_old_rules = transcript(Memory::default(), &scenario);
    let by_todays_rules = transcript(at_highest_level(), &scenario);
    compare(&path, &by_old_rules);
    compare(&path.with_extension("today"), &differences(&by_old_rules, &by_todays_rules));
}

/// Compares a file with what was played. A file that would be empty does not exist.
fn compare(path: &Path, played: &str) {
    let written = std::fs::read_to_string(path).unwrap_or_default();
    if written != played && std::env::var_os("UPDATE_SCENARIOS").is_some() {
        let updated = if played.is_empty() { std::fs::remove_file(path) } else { std::fs::write(path, played) };
        updated.expect("the file can be changed");
        return;
    }
    assert_eq!(played, written, "{}", path.display());
}
