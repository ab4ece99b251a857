//! The part of the audit log that the owners of teams may see.
//!
//! A record is confined **before** a filter looks at it. So no search can tell what was removed from it.

use std::borrow::Cow;
use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::operation::{AuditOperation, repository_in};
use super::record::AuditRecord;
use crate::documents::teams::Paths;

/// Replaces the number of a rule, which counts those of other teams.
const RULE: Cow<'static, str> = Cow::Borrowed("an access rule");

/// What belongs to the teams of an owner.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct AuditScope {
    pub(crate) paths: Paths,
    /// The names of the teams. They decide about robots.
    pub(crate) teams: BTreeSet<String>,
    /// The access and retention documents of the teams, as `KIND/NAME`.
    pub(crate) documents: BTreeSet<String>,
}

impl AuditScope {
    /// Whether a stored record may have a part for the owner. That is much faster than parsing it.
    pub(super) fn may_be_in(&self, line: &str) -> bool {
        let names = self.teams.iter().chain(&self.documents).map(String::as_str);
        self.paths.iter().chain(names).any(|name| line.contains(name))
    }

    /// The owner's part of a record; `None` if there is none. Confining it again changes nothing.
    pub(super) fn confine(&self, record: AuditRecord<'static>) -> Option<AuditRecord<'static>> {
        let repository = record.repository.as_deref();
        let is_inside = repository.is_some_and(|name| self.paths.covers(name));
        // Operations that a handler has stated may concern other repositories than the one in the path.
        let is_whole = is_inside && record.operations.is_empty();
        let mut operations = Vec::new();
        if !is_whole && (repository.is_none() || !record.operations.is_empty()) {
            let has_worked = record.status < 400;
            operations.extend(record.operations().iter().filter_map(|operation| self.part_of(operation, has_worked)));
        }
        let effects = Vec::from_iter(record.effects.iter().filter_map(|effect| self.part_of(effect, true)));
        if !is_whole && operations.is_empty() && effects.is_empty() {
            return None;
        }

        // Only what is listed here gets through, so a new field is hidden. `groups`, `login`, `rule` and `reason` are
        // about accounts and rules of others.
        let mut confined = AuditRecord {
            path: visible_path(&record, is_inside).into(),
            also: record.also.iter().filter(|name| self.has_image(name)).cloned().collect(),
            allowed_by: record.allowed_by.map(|reason| if reason.starts_with("rules[") { RULE } else { reason }),
            time: record.time,
            node: record.node,
            request_id: record.request_id,
            who: record.who,
            authenticated_by: record.authenticated_by,
            address: record.address,
            user_agent: record.user_agent,
            method: record.method,
            status: record.status,
            revision: record.revision,
            quorum_lost_s: record.quorum_lost_s,
            dry_run: record.dry_run,
            manifests: record.manifests,
            operations,
            effects,
            part: record.part,
            ..AuditRecord::default()
        };
        if is_inside {
            confined.repository = record.repository;
            confined.tags = record.tags;
        }
        if is_whole {
            confined.digest = record.digest;
            confined.received_bytes = record.received_bytes;
            confined.sent_bytes = record.sent_bytes;
            confined.duration_ms = record.duration_ms;
        } else {
            confined.digest = confined.main_digest().map(|digest| digest.to_owned().into());
            let visible = BTreeSet::from_iter(confined.operations.iter().flat_map(|operation| &operation.manifests));
            confined.manifests.to_mut().retain(|manifest| visible.contains(manifest));
        }
        Some(confined)
    }

    /// An operation without the names that are outside the scope; `None` if no name is left.
    fn part_of(&self, operation: &AuditOperation, has_worked: bool) -> Option<AuditOperation> {
        let mut part = operation.clone();
        if operation.verb.concerns_document() {
            part.teams.retain(|team| self.teams.contains(team));
            let is_theirs = !part.teams.is_empty() || self.documents.contains(&part.name);
            // The groups of a robot, and rules for former paths, may be those of others.
            let is_hidden = part.right.as_ref().is_some_and(|right| !right.is_within(&self.paths));
            return (is_theirs && !is_hidden).then_some(part);
        }
        if !operation.verb.concerns_repository() {
            return None;
        }
        if part.source.take_if(|source| !self.has_image(source)).is_some() && !has_worked {
            // The image has not arrived in their repository.
            part.manifests.clear();
        }
        if !self.has_image(&part.name) {
            part.name.clear();
        }
        (!part.name.is_empty() || part.source.is_some()).then_some(part)
    }

    fn has_image(&self, name: &str) -> bool {
        repository_in(name).is_some_and(|repository| self.paths.contains(&repository))
    }
}

/// The path of a record without a name that may be outside the scope.
fn visible_path(record: &AuditRecord<'_>, is_inside: bool) -> String {
    let path = &*record.path;
    match (record.repository.as_deref(), path.strip_prefix("/v2/")) {
        (None, _) if path.starts_with("/api/v1/") => path.to_owned(),
        (Some(_), None) if is_inside => path.to_owned(),
        // A mirror is asked for the name at the upstream.
        (Some(repository), Some(rest)) if is_inside => {
            let segments = Vec::from_iter(rest.split('/'));
            let length = if matches!(segments.as_slice(), [.., "blobs", "uploads", _]) { 3 } else { 2 };
            format!("/v2/{repository}/{}", segments[segments.len().saturating_sub(length)..].join("/"))
        }
        _ => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::super::operation::AuditVerb;
    use super::super::tests::{request, scope};
    use super::*;

    /// The sentence that an owner gets. Everything that they must not see has `hidden` in it.
    fn seen(record: AuditRecord<'static>) -> Option<String> {
        let confined = scope().confine(record)?;
        assert_eq!(scope().confine(confined.clone()).as_ref(), Some(&confined));
        let json = serde_json::to_string(&confined).unwrap();
        assert!(!json.contains("hidden"), "{json}");
        Some(confined.to_sentence())
    }

    fn names(names: &[&str]) -> Cow<'static, [String]> {
        names.iter().map(|name| (*name).to_owned()).collect()
    }

    #[test]
    fn a_request_for_their_repository_loses_what_it_says_about_others() {
        let mount = AuditRecord {
            also: names(&["hidden/app"]),
            groups: names(&["hidden"]),
            login: Some("hidden".into()),
            rule: Some("rules[1] says hidden".into()),
            allowed_by: Some("rules[hidden]".into()),
            ..request("POST /v2/team/app/blobs/uploads/", 201)
        };
        assert_eq!(seen(mount).unwrap(), "user:alice added a blob to team/app.");
        let mirrored =
            AuditRecord { path: "/v2/hidden/manifests/v1".into(), ..request("GET /v2/team/app/manifests/v1", 200) };
        assert_eq!(seen(mirrored).unwrap(), "user:alice pulled team/app:v1.");
    }

    #[test]
    fn records_about_other_things_are_left_out() {
        let elsewhere = |repository: &'static str| AuditRecord {
            repository: Some(repository.into()),
            also: names(&["team/app"]),
            ..request(&format!("POST /v2/{repository}/blobs/uploads/"), 201)
        };
        for record in [
            elsewhere("other/app"),
            elsewhere("teammate/app"),
            request("PUT /api/v1/nodes/team/drain", 204),
            request("DELETE /api/v1/documents/robot/team.ci", 200),
            request("PUT /api/v1/documents", 200),
            request("GET /token", 200),
            AuditRecord { lost: 1, ..AuditRecord::default() },
        ] {
            assert_eq!(seen(record.clone()), None, "{record:?}");
        }
    }

    #[test]
    fn a_request_for_several_teams_only_shows_their_part() {
        let promotion = |source: &str, target: &str, manifest: &str| AuditOperation {
            source: Some(source.to_owned()),
            ..AuditOperation::new(AuditVerb::Promote, target).with_manifest(manifest)
        };
        let record = AuditRecord {
            operations: vec![
                promotion("team/a:1", "hidden/a:1", "out"),
                promotion("hidden/b:1", "hidden/c:1", "hidden"),
                promotion("hidden/d:1", "team/d:1", "in"),
            ],
            also: names(&["hidden/a:1", "team/a:1", "hidden/c:1", "hidden/b:1", "team/d:1", "hidden/d:1"]),
            manifests: names(&["out", "hidden", "in"]),
            digest: Some("hidden".into()),
            omitted_operations: 3,
            ..request("POST /api/v1/promotions", 200)
        };
        let expected = "user:alice promoted team/a:1 to a repository outside your teams and an image from a repository \
                        outside your teams to team/d:1.";
        assert_eq!(seen(record.clone()).unwrap(), expected);
        assert_eq!(seen(AuditRecord { operations: Vec::new(), ..record.clone() }).unwrap(), expected);
        let form = AuditRecord { path: "/ui/hidden/a".into(), repository: Some("hidden/a".into()), ..record };
        assert_eq!(seen(form).unwrap(), expected);
    }

    #[test]
    fn a_robot_is_theirs_by_its_team_and_not_by_its_name() {
        let change = |name: &str, teams: &[&str]| AuditOperation {
            teams: names(teams).into_owned(),
            ..AuditOperation::new(AuditVerb::ChangeDocument, name)
        };
        let operations = vec![
            change("robot/team.hidden", &[]),
            change("robot/ci", &["hidden", "team"]),
            change("access/hidden", &[]),
            change("access/team", &[]),
        ];
        let record = AuditRecord { operations, ..request("PUT /api/v1/documents", 200) };
        assert_eq!(seen(record).unwrap(), "user:alice changed the documents robot/ci and access/team.");
    }
}
