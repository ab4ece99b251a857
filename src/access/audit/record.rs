//! The record of one request, and its line in the audit log.

use std::borrow::Cow;
use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::operation::{AuditOperation, abbreviated};
use crate::documents::rights::RightChange;
use crate::values::timestamp;

/// A request to the client port. Without a `method`, it is a change that the nodes have made by themselves, or a further
/// `part` of a record.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct AuditRecord<'a> {
    /// When the request ended, in RFC 3339 format.
    pub(crate) time: Cow<'a, str>,
    /// The name of the node.
    pub(crate) node: Cow<'a, str>,
    pub(crate) request_id: Cow<'a, str>,
    /// `user:NAME`, `robot:NAME`, `serviceaccount:NAMESPACE/NAME`, `operator` or `anonymous`.
    pub(crate) who: Cow<'a, str>,
    /// The groups of the client.
    #[serde(default, skip_serializing_if = "<[_]>::is_empty")]
    pub(crate) groups: Cow<'a, [String]>,
    /// How the client logged in, such as `password`, `robot token` or `session`; null for an anonymous client.
    pub(crate) authenticated_by: Option<Cow<'a, str>>,
    /// The user that the client wanted to be, if it exists. The password may have been wrong.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) login: Option<Cow<'a, str>>,
    /// The address of the client.
    pub(crate) address: Cow<'a, str>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) user_agent: Option<Cow<'a, str>>,
    pub(crate) method: Cow<'a, str>,
    pub(crate) path: Cow<'a, str>,
    pub(crate) repository: Option<Cow<'a, str>>,
    /// The tags that were read or changed.
    #[serde(default, skip_serializing_if = "<[_]>::is_empty")]
    pub(crate) tags: Cow<'a, [String]>,
    /// The tags that a transaction or rollback was for, such as `team/app:v1`, or the repository from which a blob was to be
    /// mounted.
    #[serde(default, skip_serializing_if = "<[_]>::is_empty")]
    pub(crate) also: Cow<'a, [String]>,
    /// The digest of the manifest or blob.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) digest: Option<Cow<'a, str>>,
    /// The first twelve digits of each manifest that was read outside of a pull. A search only returns those that it was for.
    #[serde(default, skip_serializing_if = "<[_]>::is_empty")]
    pub(crate) manifests: Cow<'a, [String]>,
    /// Why the request was allowed: `rules[2]`, `admins`, `operator`, `owner` or `kubernetes`; null if it was refused or needs no
    /// permission.
    pub(crate) allowed_by: Option<Cow<'a, str>>,
    /// For a change: where the access rule that allowed it was, and what it said.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) rule: Option<String>,
    /// For a refusal or a failed login: the first 512 bytes of the reason that the client got.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) reason: Option<String>,
    /// What the request did or was meant to do, if the method and the path do not tell.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) operations: Vec<AuditOperation>,
    /// How many further operations the request had.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(crate) omitted_operations: u64,
    /// What has happened to tags, manifests, documents and rights.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) effects: Vec<AuditOperation>,
    /// From 1 on, this only has further effects of the record with the same `request_id`.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(crate) part: u64,
    /// Whether the client only asked what would happen.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) dry_run: bool,
    /// Who did what, in words that may change with any release. A search adds it; the files do not have it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) sentence: Option<String>,
    pub(crate) status: u16,
    pub(crate) received_bytes: u64,
    pub(crate) sent_bytes: u64,
    pub(crate) duration_ms: u64,
    /// The revision of the change, or of the data that was read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) revision: Option<u64>,
    /// How long ago the node last reached a majority, in seconds, if it could not. Its accounts and access rules may be as
    /// old as that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) quorum_lost_s: Option<u64>,
    /// How many records before this one could not be written.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(crate) lost: u64,
}

impl AuditRecord<'_> {
    /// The record without its borrows.
    pub(super) fn into_owned(self) -> AuditRecord<'static> {
        fn owned<T: ToOwned + ?Sized + 'static>(value: Cow<'_, T>) -> Cow<'static, T> {
            Cow::Owned(value.into_owned())
        }
        AuditRecord {
            time: owned(self.time),
            node: owned(self.node),
            request_id: owned(self.request_id),
            who: owned(self.who),
            groups: owned(self.groups),
            address: owned(self.address),
            method: owned(self.method),
            path: owned(self.path),
            tags: owned(self.tags),
            also: owned(self.also),
            manifests: owned(self.manifests),
            authenticated_by: self.authenticated_by.map(owned),
            login: self.login.map(owned),
            user_agent: self.user_agent.map(owned),
            repository: self.repository.map(owned),
            digest: self.digest.map(owned),
            allowed_by: self.allowed_by.map(owned),
            ..self
        }
    }

    /// Sets the effects, and fills the fields about the repository in the path that the request has left empty.
    pub(super) fn set_effects(&mut self, effects: Vec<AuditOperation>) {
        if let Some(repository) = &self.repository
            && self.tags.is_empty()
        {
            let prefix = format!("{repository}:");
            self.tags =
                effects.iter().filter_map(|effect| Some(effect.name.strip_prefix(&prefix)?.to_owned())).collect();
        }
        self.revision = self.revision.or_else(|| effects.last()?.revision);
        self.effects = effects;
        if self.digest.is_none() {
            self.digest = self.main_digest().map(|digest| digest.to_owned().into());
        }
    }

    /// The image that all affected tags have got or lost, or else the only affected manifest. Signatures do not count.
    pub(super) fn main_digest(&self) -> Option<&str> {
        let is_of_tag = |effect: &&AuditOperation| !effect.name.contains('@') && !effect.name.contains(":sha256-");
        let mut digests =
            BTreeSet::from_iter(self.effects.iter().filter(is_of_tag).filter_map(|it| it.digests().next()));
        if digests.is_empty() {
            digests.extend(self.effects.iter().filter_map(|effect| effect.digests().next()));
        }
        if digests.len() == 1 { digests.pop_first() } else { None }
    }

    /// The rights that it has given or taken away.
    pub(super) fn rights(&self) -> impl Iterator<Item = &RightChange> {
        self.effects.iter().filter_map(|effect| effect.right.as_deref())
    }

    /// Its time in milliseconds since the Unix epoch.
    pub(super) fn time_ms(&self) -> u64 {
        timestamp::parse(&self.time).unwrap_or_default().as_millis() as u64
    }

    /// Whether it describes a request, and not only effects or a loss.
    pub(crate) fn is_request(&self) -> bool {
        !self.method.is_empty()
    }

    /// Whether both are copies of one change.
    pub(super) fn is_copy_of(&self, other: &AuditRecord<'_>) -> bool {
        self.request_id == other.request_id
            && self.time == other.time
            && self.node == other.node
            && self.who == other.who
            && self.method == other.method
            && self.path == other.path
            && self.revision == other.revision
            && self.status == other.status
            && (self.is_change() || other.is_change())
    }

    /// Whether a manifest or blob was sent, received, tagged or asked for.
    pub(super) fn is_about(&self, digest: &str) -> bool {
        let stated = self.operations.iter().flat_map(|operation| &operation.manifests);
        self.digest.as_deref() == Some(digest)
            || self.path.ends_with(digest)
            || self.effects.iter().flat_map(AuditOperation::digests).any(|other| other == digest)
            || self.manifests.iter().chain(stated).any(|manifest| manifest == abbreviated(digest))
    }

    /// Whether it stands for no request, and only says how many records were lost.
    pub(super) fn is_gap(&self) -> bool {
        self.lost > 0 && self.method.is_empty()
    }

    pub(super) fn is_read(&self) -> bool {
        matches!(&*self.method, "GET" | "HEAD")
    }

    /// Whether the client has tried to log in.
    pub(super) fn is_login(&self) -> bool {
        self.login.is_some()
            || matches!(&*self.path, "/token" | "/login")
            || (self.status == 401 && self.reason.is_some())
    }

    /// Whether the client has disconnected, or the node has failed. A change may still have taken effect.
    pub(super) fn has_unknown_outcome(&self) -> bool {
        self.status >= 499
    }
}

/// The time of a line, without parsing it.
pub(super) fn time_in(line: &str) -> Option<&str> {
    Some(line.strip_prefix(r#"{"time":""#)?.split_once('"')?.0)
}

/// Whether a line is for a read, without parsing it. In a text from a client, the quotes would be escaped.
pub(super) fn is_read(line: &str) -> bool {
    line.contains(r#""method":"GET""#) || line.contains(r#""method":"HEAD""#)
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// Complete lines, and their number.
#[derive(Default)]
pub(super) struct Lines {
    pub(super) text: Vec<u8>,
    pub(super) number: u64,
}

impl Lines {
    /// Adds a record as JSON.
    pub(super) fn push(&mut self, record: &AuditRecord<'_>) {
        let json = serde_json::to_string(record).expect("a record is always JSON");
        self.text.extend_from_slice(crate::values::escape::line(&json).as_bytes());
        self.text.push(b'\n');
        self.number += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_has_nothing_that_a_terminal_would_obey() {
        let mut lines = Lines::default();
        lines.push(&AuditRecord { user_agent: Some("a\u{202e}\u{9b}ü".into()), ..AuditRecord::default() });
        assert!(String::from_utf8_lossy(&lines.text).contains(r"a\u202e\u009bü"));
    }

    #[test]
    fn a_line_has_everything_that_the_record_has() {
        let odd = "a \"quoted\"\\\n\u{1}ü";
        let texts = serde_json::json!({
            "time": "t", "node": odd, "request_id": "r", "who": odd, "groups": [odd, "b"], "authenticated_by": "a",
            "login": odd, "address": "::1", "user_agent": odd, "method": "GET", "path": odd, "repository": "team/app",
            "tags": ["v1"], "also": [odd], "digest": "d", "manifests": ["m"], "allowed_by": "admins", "status": 200, "received_bytes": 1,
            "sent_bytes": u64::MAX, "duration_ms": 2, "revision": 3, "quorum_lost_s": 4, "lost": 5,
        });
        let record: AuditRecord<'static> = serde_json::from_value(texts.clone()).expect("a record");
        let mut lines = Lines::default();
        lines.push(&record);
        assert_eq!(serde_json::from_slice::<serde_json::Value>(&lines.text).expect("JSON"), texts);
        lines.text.clear();
        lines.push(&AuditRecord::default());
        assert_eq!(serde_json::from_slice::<AuditRecord>(&lines.text).expect("a record"), AuditRecord::default());
    }
}
