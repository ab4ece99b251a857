//! Takes out of a plan what needs an upgrade to be complete, so that the rest can take effect.

use flotilla_raft::{DocumentKind, DocumentName};
use flotilla_storage::StorageError;

use super::Document;
use super::delegation::{has_teams, is_retention};
use super::references::Defined;
use super::source::{SyncPlan, SyncWarning};

impl SyncPlan {
    /// Removes the documents above this level, those that name what only these define, and the deletion of what they may
    /// replace. `defined_with` says what is defined once some documents are applied. Returns why each of them waits.
    ///
    /// # Errors
    /// `defined_with` fails.
    pub(crate) fn postpone(
        &mut self,
        level: u32,
        defined_with: impl Fn(&[Document]) -> Result<Defined, StorageError>,
    ) -> Result<Vec<SyncWarning>, StorageError> {
        let mut postponed = Vec::new();
        if self.put.iter().all(|document| document.level <= level) {
            return Ok(postponed);
        }
        let later = defined_with(&self.put)?;
        // The retention documents and the settings are one set of rules, and the owners of teams decide which of them
        // count. One part alone could delete what another part keeps.
        let has_waiting_part = self.put.iter().any(|Document { name, level: needed, .. }| {
            *needed > level && (decides_deletions(name) || has_teams(name))
        });
        let changes_retention = self.put.iter().map(|document| &document.name).chain(&self.deleted).any(is_retention);
        for Document { name, .. } in self.put.extract_if(.., |document| document.level > level) {
            let reason = "it is applied when the upgrade is complete, because earlier releases cannot read it";
            postponed.push(SyncWarning { document: name, reason: reason.to_owned() });
        }
        if has_waiting_part && changes_retention {
            for Document { name, .. } in self.put.extract_if(.., |document| decides_deletions(&document.name)) {
                let reason = "it is applied when the upgrade is complete, together with the other changes to retention rules, \
                     settings and teams";
                postponed.push(SyncWarning { document: name, reason: reason.to_owned() });
            }
            for name in self.deleted.extract_if(.., |name| decides_deletions(name)) {
                let reason = format!(
                    "it stays active until the upgrade is complete, because other changes to retention rules, settings or teams \
                     are postponed until then. To end it now, run `flotilla delete {name}`"
                );
                postponed.push(SyncWarning { document: name, reason });
            }
        }
        // Under its new name, an account would lack its secret or its rights.
        if postponed.iter().any(|waiting| {
            matches!(
                waiting.document.kind(),
                DocumentKind::Issuer | DocumentKind::Access | DocumentKind::Robot | DocumentKind::User
            )
        }) {
            for Document { name, .. } in self.put.extract_if(.., |document| self.renamed.contains(&document.name)) {
                let reason = "the account keeps its former name until the upgrade is complete";
                postponed.push(SyncWarning { document: name, reason: reason.to_owned() });
            }
        }
        let now = defined_with(&self.put)?;
        for Document { name, .. } in self.put.extract_if(.., |it| later.has_needed(&it.references, &now)) {
            let reason = "it is applied when the upgrade is complete, because it refers to a document that needs that";
            postponed.push(SyncWarning { document: name, reason: reason.to_owned() });
        }
        let waiting: Vec<DocumentName> = postponed.iter().map(|warning| warning.document.clone()).collect();
        for name in std::mem::take(&mut self.deleted) {
            let Some(successor) = waiting.iter().find(|waiting| is_kept_for(&name, waiting)) else {
                self.deleted.push(name);
                continue;
            };
            let reason = format!(
                "it stays active until the upgrade is complete, because {successor} waits for that. To end it now, run \
                 `flotilla delete {name}`"
            );
            postponed.push(SyncWarning { document: name, reason });
        }
        Ok(postponed)
    }
}

/// Whether a document says what is deleted. The settings do so with `immutable_tags`, `history` and `collect_untagged`.
fn decides_deletions(name: &DocumentName) -> bool {
    is_retention(name) || name.kind() == DocumentKind::Settings
}

/// Whether a document may be needed until another one is applied: that may replace it, or its former version may name it.
fn is_kept_for(deleted: &DocumentName, waiting: &DocumentName) -> bool {
    match (deleted.kind(), waiting.kind()) {
        (DocumentKind::User | DocumentKind::Robot, DocumentKind::Issuer)
        | (DocumentKind::Signer, DocumentKind::Policy) => true,
        _ => deleted.kind_text() == waiting.kind_text(),
    }
}

#[cfg(test)]
mod tests {
    use flotilla_raft::level::FLOOR;

    use super::*;
    use crate::documents::parse_stored;

    const ISSUER: &str = "
kind: issuer
name: corp
url: https://sso.example
audience: a
login: {registry_url: 'https://r.example', secret: corp}
groups: [{name: builders, claims: {team: a}}]
";

    /// What waits if the documents with hooks, logins, owners or `page_actions` need the next level, and what is still deleted.
    fn waiting_and_deleted(declared: &[&str], deleted: &[&str]) -> (Vec<String>, Vec<String>) {
        let mut put = parse_stored(&declared.join("\n---\n")).unwrap();
        for document in &mut put {
            if ["hook", "login", "owners", "page_actions"].iter().any(|word| document.text.contains(word)) {
                document.level = FLOOR + 1;
            }
        }
        let deleted = deleted.iter().map(|name| name.parse().unwrap()).collect();
        let mut plan = SyncPlan { put, deleted, ..SyncPlan::default() };
        plan.renamed.insert("robot/renamed".parse().unwrap());
        let defined = |documents: &[Document]| Ok(Defined::by(documents.iter().map(|it| &it.references)));
        let waiting = plan.postpone(FLOOR, defined).unwrap();
        let waiting = waiting.iter().map(|warning| warning.document.to_string()).collect();
        (waiting, plan.deleted.iter().map(ToString::to_string).collect())
    }

    #[test]
    fn a_waiting_hook_keeps_no_robot() {
        let declared = ["{kind: hook, name: a, url_file: a}", "{kind: settings}"];
        let (waiting, deleted) = waiting_and_deleted(&declared, &["robot/ci"]);
        assert_eq!(waiting, ["hook/a"]);
        assert_eq!(deleted, ["robot/ci"]);
    }

    #[test]
    fn retention_waits_for_the_owners_that_would_keep_a_teams_rules_in_force() {
        let access = "{kind: access, delegations: [{name: pay, path: pay, owners: []}]}";
        let retention = "{kind: retention, rules: [{repositories: '**', keep_newest: 1}]}";
        let (waiting, deleted) = waiting_and_deleted(&[access, retention], &["retention/web", "robot/ci"]);
        assert_eq!(waiting, ["access/default", "retention/default", "retention/web"]);
        assert_eq!(deleted, ["robot/ci"]);

        let (waiting, deleted) = waiting_and_deleted(&[ISSUER, retention], &["retention/web"]);
        assert_eq!(waiting, ["issuer/corp"]);
        assert_eq!(deleted, ["retention/web"]);
    }

    #[test]
    fn settings_and_retention_rules_take_effect_together() {
        let retention = "{kind: retention, rules: [{repositories: '**', keep_newest: 1}]}";
        let (waiting, _) = waiting_and_deleted(&["{kind: settings, page_actions: false}", retention], &[]);
        assert_eq!(waiting, ["settings/default", "retention/default"]);

        let access = "{kind: access, delegations: [{name: pay, path: pay, owners: []}]}";
        let (waiting, _) = waiting_and_deleted(&[access, "{kind: settings}", retention], &[]);
        assert_eq!(waiting, ["access/default", "settings/default", "retention/default"]);

        let (waiting, _) = waiting_and_deleted(&[access, "{kind: settings}"], &[]);
        assert_eq!(waiting, ["access/default"]);
    }

    #[test]
    fn a_robot_is_renamed_together_with_its_rules() {
        let robot = "{kind: robot, name: renamed, tokens: []}";
        let access = "{kind: access, rules: [{who: ['robot:renamed'], may: push, repositories: ['a/**']}]}";
        let (waiting, _) = waiting_and_deleted(&[ISSUER, robot, access], &["robot/ci"]);
        assert_eq!(waiting, ["issuer/corp", "robot/renamed", "access/default", "robot/ci"]);
    }

    #[test]
    fn a_waiting_issuer_keeps_the_robot_and_the_rules_that_it_replaces() {
        let access = "{kind: access, rules: [{who: ['group:builders'], may: push, repositories: ['a/**']}]}";
        let (waiting, deleted) = waiting_and_deleted(&[ISSUER, access], &["robot/ci", "policy/old"]);
        assert_eq!(waiting, ["issuer/corp", "access/default", "robot/ci"]);
        assert_eq!(deleted, ["policy/old"]);
    }
}
