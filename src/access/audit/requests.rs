//! Finds out what a request did if its handler has not said so: from the method and the path. That is enough for most routes,
//! and it is all that the records of releases before 0.16 have, apart from `also`.

use std::borrow::Cow;

use percent_encoding::percent_decode_str;

use super::operation::{AuditOperation, AuditVerb};
use super::record::AuditRecord;

/// A longer path may have been cut, and could then pass for that of another route.
const WHOLE_PATH_MAX: usize = 500;

impl AuditRecord<'_> {
    /// What the request did, or was meant to do. Only empty for a record without a request.
    pub(crate) fn operations(&self) -> Cow<'_, [AuditOperation]> {
        if !self.operations.is_empty() || !self.is_request() {
            return Cow::Borrowed(&self.operations);
        }
        let mut found = Vec::new();
        if self.path.len() <= WHOLE_PATH_MAX {
            let segments =
                Vec::from_iter(self.path.split('/').map(|part| percent_decode_str(part).decode_utf8_lossy()));
            let segments = Vec::from_iter(segments.iter().map(|segment| &**segment));
            found = match segments.as_slice() {
                ["", "v2", rest @ ..] => self.of_distribution(rest),
                ["", "api", "v1", rest @ ..] => self.of_api(rest),
                ["", "ui", "actions", action, ..] if self.method == "POST" => self.of_action(action),
                ["", rest @ ..] => self.of_login(rest),
                _ => Vec::new(),
            };
        }
        if found.is_empty() && self.is_read() {
            found.push(AuditOperation::new(AuditVerb::Read, &self.path));
        } else if found.is_empty() {
            found.push(AuditOperation::new(AuditVerb::Other, format_args!("{} {}", self.method, self.path)));
        }
        Cow::Owned(found)
    }

    /// Whether the request has changed something, or may have. Lost records count, because they may have been changes.
    pub(crate) fn is_change(&self) -> bool {
        if self.is_gap() || !self.effects.is_empty() {
            return true;
        }
        // A node that is not ready fails before it has looked at the client.
        let was_admitted = self.authenticated_by.is_some() || self.allowed_by.is_some();
        let may_have_worked = self.status < 400 || (self.has_unknown_outcome() && was_admitted);
        !self.is_read()
            && may_have_worked
            && !self.is_dry_run()
            && self.operations().iter().any(|operation| operation.verb.is_change())
    }

    /// Whether the client only wanted to know what would happen.
    pub(super) fn is_dry_run(&self) -> bool {
        let names_its_tags = matches!(&*self.path, "/api/v1/transactions" | "/api/v1/promotions");
        self.dry_run || (names_its_tags && self.is_bare_success())
    }

    /// Whether an earlier release has written this record, and would have written the same for a dry run.
    pub(super) fn may_be_dry_run(&self) -> bool {
        let has_dry_run =
            matches!(&*self.path, "/api/v1/undo" | "/api/v1/documents/sync" | "/api/v1/cluster/reset-time")
                || (self.path.starts_with("/api/v1/follows/") && self.path.ends_with("/resume"));
        has_dry_run && !self.dry_run && self.is_bare_success()
    }

    /// Whether a POST has succeeded, and its handler has noted nothing.
    fn is_bare_success(&self) -> bool {
        self.method == "POST" && self.status < 400 && self.operations.is_empty() && self.also.is_empty()
    }

    fn of_distribution(&self, path: &[&str]) -> Vec<AuditOperation> {
        // With a mirror, the path has the name at the upstream.
        let repository = self.repository.as_deref().unwrap_or_default();
        let image = |reference: &str| {
            let separator = if reference.contains(':') { '@' } else { ':' };
            format!("{repository}{separator}{reference}")
        };
        let whole = repository.to_owned();
        let (verb, name) = match (&*self.method, path) {
            ("GET" | "HEAD", [] | [""]) => (AuditVerb::CheckLogin, String::new()),
            ("GET" | "HEAD", ["_catalog"]) => (AuditVerb::ListRepositories, String::new()),
            _ if repository.is_empty() => return Vec::new(),
            ("GET" | "HEAD", [.., "tags", "list"]) => (AuditVerb::ListTags, whole),
            ("POST", [.., "blobs", "uploads"] | [.., "blobs", "uploads", ""]) => return vec![self.upload(repository)],
            ("PUT", [.., "blobs", "uploads", _]) => (AuditVerb::UploadBlob, whole),
            ("DELETE", [.., "blobs", "uploads", _]) => (AuditVerb::CancelUpload, whole),
            (_, [.., "blobs", "uploads", _]) => (AuditVerb::ContinueUpload, whole),
            ("PUT", [.., "manifests", reference]) if reference.contains(':') && !self.tags.is_empty() => {
                return self.tags.iter().map(|tag| AuditOperation::new(AuditVerb::Push, image(tag))).collect();
            }
            ("PUT", [.., "manifests", reference]) => (AuditVerb::Push, image(reference)),
            ("GET", [.., "manifests", reference]) => (AuditVerb::Pull, image(reference)),
            ("HEAD", [.., "manifests", reference]) => (AuditVerb::LookUp, image(reference)),
            ("DELETE", [.., "manifests", digest]) if digest.contains(':') => (AuditVerb::DeleteManifest, image(digest)),
            ("DELETE", [.., "manifests", tag]) => (AuditVerb::DeleteTag, image(tag)),
            ("GET" | "HEAD", [.., "referrers", digest]) => (AuditVerb::ListReferrers, image(digest)),
            ("GET", [.., "blobs", digest]) => (AuditVerb::DownloadBlob, image(digest)),
            ("HEAD", [.., "blobs", digest]) => (AuditVerb::LookUpBlob, image(digest)),
            ("DELETE", [.., "blobs", digest]) => (AuditVerb::DeleteBlob, image(digest)),
            _ => return Vec::new(),
        };
        vec![AuditOperation::new(verb, name)]
    }

    /// The first request for a blob, which may also be the last.
    fn upload(&self, repository: &str) -> AuditOperation {
        match (self.also.first(), &self.digest) {
            _ if self.status != 201 => AuditOperation::new(AuditVerb::BeginUpload, repository),
            (Some(source), Some(digest)) => AuditOperation {
                source: Some(source.clone()),
                ..AuditOperation::new(AuditVerb::MountBlob, format_args!("{repository}@{digest}"))
            },
            _ => AuditOperation::new(AuditVerb::UploadBlob, repository),
        }
    }

    fn of_api(&self, path: &[&str]) -> Vec<AuditOperation> {
        let repository = self.repository.as_deref().unwrap_or_default();
        let named = |verb, name: &str| vec![AuditOperation::new(verb, name)];
        let unnamed = |verb| vec![AuditOperation::unnamed(verb)];
        let method = if self.is_read() { "GET" } else { &*self.method };
        match (method, path) {
            ("POST", ["transactions"]) => self.for_each_name(AuditVerb::ChangeTag),
            ("POST", ["promotions"]) => self.promotions(),
            ("POST", ["undo"]) => self.for_each_name(AuditVerb::Undo),
            ("POST", ["repositories", .., "tags", tag, "rollback"]) => {
                named(AuditVerb::RollBackTag, &format!("{repository}:{tag}"))
            }
            ("DELETE", ["repositories", _, ..]) => named(AuditVerb::DeleteRepository, repository),
            ("POST", ["deleted-repositories", .., "restore"]) => named(AuditVerb::RestoreRepository, repository),
            ("GET", ["repositories"]) => unnamed(AuditVerb::ListRepositories),
            ("GET", ["tags", _, ..]) => named(AuditVerb::ListTags, repository),
            ("GET", ["inspection"]) => self.for_each_name(AuditVerb::Inspect),

            ("PUT", ["documents"]) | ("POST", ["documents", "sync" | "config-map"]) => {
                unnamed(AuditVerb::ApplyDocument)
            }
            ("GET", ["documents", kind, name]) => named(AuditVerb::ReadDocument, &format!("{kind}/{name}")),
            ("DELETE", ["documents", kind, name]) => named(AuditVerb::DeleteDocument, &format!("{kind}/{name}")),
            ("POST", ["documents", kind, name, "rollback"]) => {
                named(AuditVerb::RollBackDocument, &format!("{kind}/{name}"))
            }
            ("POST", ["robots", name, ..]) => named(AuditVerb::ApplyDocument, &format!("robot/{name}")),
            ("POST", ["retention" | "running" | "documents", "preview"]) => unnamed(AuditVerb::PreviewDocuments),
            ("POST", ["deletions", .., "preview"]) => named(AuditVerb::PreviewDeletion, repository),
            ("PUT", ["settings"]) => named(AuditVerb::ApplyDocument, "settings/default"),
            ("PUT", ["policies", name]) => named(AuditVerb::ApplyDocument, &format!("policy/{name}")),
            ("DELETE", ["policies", name]) => named(AuditVerb::DeleteDocument, &format!("policy/{name}")),
            ("POST", ["policies", name, "rollback"]) => named(AuditVerb::RollBackDocument, &format!("policy/{name}")),

            ("PUT", ["account", "password"]) => unnamed(AuditVerb::ChangePassword),
            ("POST", ["account", "revoke"]) => unnamed(AuditVerb::RevokeOwn),
            ("POST", ["revocations"]) => unnamed(AuditVerb::Revoke),
            ("PUT", ["cache-notes"]) => unnamed(AuditVerb::AddCacheNotes),
            ("PUT", ["revocations"]) => unnamed(AuditVerb::AddRevocations),
            ("GET", ["audit"]) => unnamed(AuditVerb::SearchAuditLog),

            ("DELETE", ["nodes", node]) => named(AuditVerb::RemoveNode, node),
            ("PUT", ["nodes", node, "drain"]) => named(AuditVerb::DrainNode, node),
            ("DELETE", ["nodes", node, "drain"]) => named(AuditVerb::UndrainNode, node),
            ("POST", ["nodes", node, "replace"]) => named(AuditVerb::ReplaceNode, node),
            ("POST", ["cluster", "confirm-move"]) => unnamed(AuditVerb::ConfirmMove),
            ("POST", ["cluster", "reset-time"]) => unnamed(AuditVerb::ResetTime),
            ("POST", ["cluster", "upgrade"]) => unnamed(AuditVerb::CompleteUpgrade),
            ("POST", ["scrub"]) => unnamed(AuditVerb::Scrub),
            ("POST", ["gc", "run"]) => unnamed(AuditVerb::CollectGarbage),
            ("POST", ["retention", "confirm", team]) => named(AuditVerb::ConfirmRetention, team),
            ("POST", ["retention", "run"]) => unnamed(AuditVerb::RunRetention),
            ("POST", ["hooks", hook, "test"]) => named(AuditVerb::TestHook, hook),
            ("POST", ["hooks", hook, "skip"]) => named(AuditVerb::SkipEvents, hook),
            ("POST", ["running", "fetch"]) => unnamed(AuditVerb::FetchImage),

            ("POST", ["follows", site, "take-over"]) => named(AuditVerb::TakeOver, site),
            ("POST", ["follows", site, "hand-over"]) => named(AuditVerb::HandOver, site),
            ("POST", ["follows", site, "resume"]) => named(AuditVerb::ResumeFollowing, site),
            ("PUT", ["follow-roles"]) => unnamed(AuditVerb::RestoreRoles),
            ("POST", ["restore"]) => unnamed(AuditVerb::BeginRestore),
            ("POST", ["restore", "steps"]) => unnamed(AuditVerb::ReportRestore),
            ("POST", ["restore", "gap"]) => unnamed(AuditVerb::MarkGap),
            ("DELETE", ["restore"]) => unnamed(AuditVerb::AbandonRestore),
            ("POST", ["images", "deleted"]) => unnamed(AuditVerb::CompareImport),
            ("PUT", ["clusters", cluster, "report"]) => named(AuditVerb::ReportCluster, cluster),
            ("POST", ["scanner", "news"]) => unnamed(AuditVerb::AwaitScanJobs),
            ("PUT", ["source", "report"]) => unnamed(AuditVerb::ReportSite),
            ("POST", ["source", "take-over"]) => unnamed(AuditVerb::AnnounceTakeOver),
            ("POST", ["source", "former"]) => unnamed(AuditVerb::CompareSites),
            _ => Vec::new(),
        }
    }

    /// An action in the pages that was refused before it has called the API.
    fn of_action(&self, action: &str) -> Vec<AuditOperation> {
        let repository = self.repository.as_deref().unwrap_or_default();
        vec![match action {
            "delete-tags" | "restore-tags" | "roll-back-tag" => AuditOperation::unnamed(AuditVerb::ChangeTag),
            "delete-images" => AuditOperation::unnamed(AuditVerb::DeleteManifest),
            "restore-images" => AuditOperation::unnamed(AuditVerb::AddManifest),
            "promote" => AuditOperation::unnamed(AuditVerb::Promote),
            "delete-repository" => AuditOperation::new(AuditVerb::DeleteRepository, repository),
            "restore-repository" => AuditOperation::new(AuditVerb::RestoreRepository, repository),
            "add-robot" | "renew-token" | "delete-robot" | "add-member" | "remove-member" | "revert-members"
            | "change-member" | "revoke-token" | "set-retention" | "remove-retention" => {
                AuditOperation::unnamed(AuditVerb::ApplyDocument)
            }
            _ => return Vec::new(),
        }]
    }

    /// An operation for each name in `also`, or one without a name.
    fn for_each_name(&self, verb: AuditVerb) -> Vec<AuditOperation> {
        if self.also.is_empty() {
            return vec![AuditOperation::unnamed(verb)];
        }
        self.also.iter().map(|name| AuditOperation::new(verb, name)).collect()
    }

    /// In `also`, each target is followed by its source.
    fn promotions(&self) -> Vec<AuditOperation> {
        let mut found = Vec::new();
        for [target, source] in self.also.as_chunks::<2>().0 {
            found.push(AuditOperation {
                source: Some(source.clone()),
                ..AuditOperation::new(AuditVerb::Promote, target)
            });
        }
        if found.is_empty() {
            found.push(AuditOperation::unnamed(AuditVerb::Promote));
        }
        found
    }

    fn of_login(&self, path: &[&str]) -> Vec<AuditOperation> {
        let verb = match (&*self.method, path) {
            (_, ["token"]) => AuditVerb::GetAccessToken,
            ("POST", ["login"]) | ("GET", ["login", "callback", _]) => AuditVerb::LogIn,
            ("POST", ["logout"]) => AuditVerb::LogOut,
            ("POST", ["ui", "account", "token"]) => AuditVerb::CreatePersonalToken,
            ("POST", ["ui", "account", "revoke"]) => AuditVerb::RevokeOwn,
            _ => return Vec::new(),
        };
        vec![AuditOperation::unnamed(verb)]
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::request;
    use super::*;

    #[test]
    fn routine_requests_and_refusals_are_no_changes() {
        for (line, status, is_change) in [
            ("PUT /v2/team/app/manifests/v1", 201, true),
            ("PUT /v2/team/app/manifests/v1", 503, true),
            ("PUT /v2/team/app/manifests/v1", 403, false),
            ("PUT /v2/team/app/manifests/v1", 412, false),
            ("GET /v2/team/app/manifests/v1", 200, false),
            ("POST /v2/team/app/blobs/uploads/", 202, false),
            ("PUT /v2/team/app/blobs/uploads/1-2", 201, false),
            ("DELETE /v2/team/app/blobs/uploads/1-2", 204, false),
            ("POST /token", 200, false),
            ("POST /login", 303, false),
            ("POST /api/v1/retention/preview", 200, false),
            ("PUT /api/v1/clusters/edge/report", 200, false),
            ("PUT /api/v1/source/report", 204, false),
            ("PUT /api/v1/nodes/n1/drain", 204, true),
            ("PUT /api/v1/documents", 200, true),
            ("POST /api/v1/transactions", 200, false),
            ("POST /api/v2/of-a-later-release", 200, true),
        ] {
            assert_eq!(request(line, status).is_change(), is_change, "{line} {status}");
        }
        let unchanged = vec![AuditOperation::unnamed(AuditVerb::KeepDocuments)];
        assert!(!AuditRecord { operations: unchanged, ..request("PUT /api/v1/documents", 200) }.is_change());
        assert!(!AuditRecord { dry_run: true, ..request("POST /api/v1/undo", 200) }.is_change());
        assert!(!AuditRecord { authenticated_by: None, ..request("PUT /api/v1/documents", 503) }.is_change());
    }

    #[test]
    fn a_deletion_cannot_hide_behind_a_path_that_is_cut() {
        let cut = format!("DELETE /v2/team/app/blobs/uploads/{}", "%61".repeat(162));
        assert!(request(&cut, 202).is_change());
    }
}
