//! What a client did with a request, whatever the path was under which it asked.

use std::fmt::Display;

use flotilla_raft::RepositoryName;
use serde::{Deserialize, Serialize};

use crate::documents::rights::RightChange;

/// One thing that a request did. If the request has failed, one that it was meant to do.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct AuditOperation {
    /// What was done, such as `promote`, `delete_tag` or `create_document`. Later releases add values.
    #[cfg_attr(test, schema(value_type = String))]
    pub(crate) verb: AuditVerb,
    /// What it was done to, such as `team/app:v1` or `robot/ci`; missing if that is unknown or hidden.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) name: String,
    /// The image that was promoted, or the repository from which a blob was mounted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) source: Option<String>,
    /// The first twelve digits of the manifests that were tagged, promoted or read.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) manifests: Vec<String>,
    /// The teams to which a robot belonged just before and after its change.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) teams: Vec<String>,
    /// The account whose changes were undone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) account: Option<String>,
    /// The revision to which a tag or a document was rolled back.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) to_revision: Option<u64>,
    /// For an effect: its revision.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) revision: Option<u64>,
    /// For an effect on a tag: its manifest afterwards, unless it was deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) digest: Option<String>,
    /// For an effect on a tag: its manifest before, unless it is new.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) previous: Option<String>,
    /// For the effect `change_right`: who has gained or lost what.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) right: Option<Box<RightChange>>,
}

impl AuditOperation {
    /// An operation on the thing with this name.
    pub(crate) fn new(verb: AuditVerb, name: impl Display) -> Self {
        Self {
            verb,
            name: name.to_string(),
            source: None,
            manifests: Vec::new(),
            teams: Vec::new(),
            account: None,
            to_revision: None,
            revision: None,
            digest: None,
            previous: None,
            right: None,
        }
    }

    /// An operation that needs no name, or whose name is not known.
    pub(crate) fn unnamed(verb: AuditVerb) -> Self {
        Self::new(verb, "")
    }

    /// Adds the manifest that the operation concerns.
    pub(crate) fn with_manifest(mut self, digest: impl Display) -> Self {
        self.manifests.push(abbreviated(&digest.to_string()).to_owned());
        self
    }

    /// The manifests that an effect concerns, the one that it has brought first.
    pub(super) fn digests(&self) -> impl Iterator<Item = &str> {
        let in_name = self.name.split_once('@').map(|(_, digest)| digest);
        [self.digest.as_deref(), self.previous.as_deref(), in_name].into_iter().flatten()
    }

    /// The repository in its name, if the verb concerns repositories.
    pub(crate) fn repository(&self) -> Option<RepositoryName> {
        if self.verb.concerns_repository() { repository_in(&self.name) } else { None }
    }
}

/// The repository in `REPOSITORY[:TAG][@DIGEST]`; `None` for any other text, such as a name with a host and a port.
pub(super) fn repository_in(image: &str) -> Option<RepositoryName> {
    let tagged = image.split_once('@').map_or(image, |(tagged, _)| tagged);
    match tagged.split_once(':') {
        Some((_, tag)) if tag.contains('/') => None,
        Some((repository, _)) => repository.parse().ok(),
        None => tagged.parse().ok(),
    }
}

/// The first twelve digits of a digest. An export has up to a thousand manifests on a page.
pub(crate) fn abbreviated(digest: &str) -> &str {
    let digits = digest.split_once(':').map_or(digest, |(_, digits)| digits);
    digits.get(..12).unwrap_or(digits)
}

/// The kinds of operations; `sentence.rs` has the words for each. Their names are stored, so they never change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum AuditVerb {
    Push,
    Promote,
    SetTag,
    DeleteTag,
    /// A tag was set or deleted. Earlier releases did not record which.
    ChangeTag,
    RollBackTag,
    AddManifest,
    DeleteManifest,
    DeleteBlob,
    DeleteRepository,
    EraseRepository,
    RestoreRepository,
    Undo,
    /// An undo has found nothing to take back.
    UndoNothing,

    Pull,
    LookUp,
    DownloadBlob,
    LookUpBlob,
    ListTags,
    ListReferrers,
    ReadManifests,
    Inspect,
    BeginUpload,
    ContinueUpload,
    CancelUpload,
    UploadBlob,
    MountBlob,

    CreateDocument,
    ChangeDocument,
    DeleteDocument,
    RollBackDocument,
    /// A document was sent, and the result is not known.
    ApplyDocument,
    /// An account that another site manages has lost a password or token, and its document has stayed.
    EndSecrets,
    /// The new document of a robot has a token that it did not have before.
    AddToken,
    /// The new document of a robot has lost one token, and kept the other.
    EndToken,
    /// The new document of a robot has none of its earlier tokens.
    EndAllTokens,
    /// The new document of a user has another password.
    SetPassword,
    /// A new version of a document gives somebody a right, or takes one away.
    ChangeRight,
    ReadDocument,
    /// Documents were sent, and none of them has changed.
    KeepDocuments,
    PreviewDocuments,
    PreviewDeletion,

    LogIn,
    LogOut,
    CheckLogin,
    GetAccessToken,
    CreatePersonalToken,
    ChangePassword,
    Revoke,
    RevokeOwn,
    AddRevocations,
    AddCacheNotes,

    RemoveNode,
    DrainNode,
    UndrainNode,
    ReplaceNode,
    ConfirmMove,
    ResetTime,
    CompleteUpgrade,
    Scrub,
    CollectGarbage,
    RunRetention,
    TestHook,
    SkipEvents,
    FetchImage,
    TakeOver,
    HandOver,
    ResumeFollowing,
    RestoreRoles,
    BeginRestore,
    ReportRestore,
    AbandonRestore,
    MarkGap,
    ConfirmRetention,
    AnnounceTakeOver,
    CompareImport,
    AwaitScanJobs,
    ReportCluster,
    ReportSite,
    CompareSites,

    ListRepositories,
    SearchAuditLog,
    ExportAuditLog,
    /// Any other read. The name is the path.
    Read,
    /// Any other request, or a verb of a later release.
    #[serde(other)]
    Other,
}

impl AuditVerb {
    /// Whether it changes something that an auditor would ask about. The steps of a push, logins and reports do not.
    pub(super) fn is_change(self) -> bool {
        !matches!(
            self,
            Self::UndoNothing
                | Self::Pull
                | Self::LookUp
                | Self::DownloadBlob
                | Self::LookUpBlob
                | Self::ListTags
                | Self::ListReferrers
                | Self::ReadManifests
                | Self::Inspect
                | Self::BeginUpload
                | Self::ContinueUpload
                | Self::CancelUpload
                | Self::UploadBlob
                | Self::MountBlob
                | Self::ReadDocument
                | Self::KeepDocuments
                | Self::PreviewDocuments
                | Self::PreviewDeletion
                | Self::LogIn
                | Self::LogOut
                | Self::CheckLogin
                | Self::GetAccessToken
                | Self::TestHook
                | Self::FetchImage
                | Self::AwaitScanJobs
                | Self::ReportCluster
                | Self::ReportSite
                | Self::CompareSites
                | Self::ReportRestore
                | Self::CompareImport
                | Self::ListRepositories
                | Self::SearchAuditLog
                | Self::ExportAuditLog
                | Self::Read
        )
    }

    /// Whether the name of its operation is a repository, or something in one.
    pub(crate) fn concerns_repository(self) -> bool {
        matches!(
            self,
            Self::Push
                | Self::Promote
                | Self::SetTag
                | Self::DeleteTag
                | Self::ChangeTag
                | Self::RollBackTag
                | Self::AddManifest
                | Self::DeleteManifest
                | Self::DeleteBlob
                | Self::DeleteRepository
                | Self::EraseRepository
                | Self::RestoreRepository
                | Self::Undo
                | Self::Pull
                | Self::LookUp
                | Self::DownloadBlob
                | Self::LookUpBlob
                | Self::ListTags
                | Self::ListReferrers
                | Self::ReadManifests
                | Self::Inspect
                | Self::BeginUpload
                | Self::ContinueUpload
                | Self::CancelUpload
                | Self::UploadBlob
                | Self::MountBlob
        )
    }

    /// Whether it says more about a document that another operation of the same request has changed.
    pub(super) fn is_detail(self) -> bool {
        matches!(self, Self::AddToken | Self::EndToken | Self::EndAllTokens | Self::SetPassword | Self::ChangeRight)
    }

    /// Whether the name of its operation is a document.
    pub(crate) fn concerns_document(self) -> bool {
        matches!(
            self,
            Self::CreateDocument
                | Self::ChangeDocument
                | Self::DeleteDocument
                | Self::RollBackDocument
                | Self::ApplyDocument
                | Self::EndSecrets
                | Self::AddToken
                | Self::EndToken
                | Self::EndAllTokens
                | Self::SetPassword
                | Self::ChangeRight
                | Self::ReadDocument
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_name_of_an_image_here_has_a_repository() {
        for image in ["team/app", "team/app:v1", "team/app@sha256:ab", "team/app:v1@sha256:ab"] {
            assert_eq!(repository_in(image), "team/app".parse().ok(), "{image}");
        }
        for other in ["team:5000/app:v1", "team/app other/app", "team/**", ""] {
            assert_eq!(repository_in(other), None, "{other}");
        }
    }

    #[test]
    fn an_operation_of_a_later_release_can_be_read() {
        let read: AuditOperation = serde_json::from_str(r#"{"verb": "sign", "name": "a", "key": "b"}"#).unwrap();
        assert_eq!(read, AuditOperation::new(AuditVerb::Other, "a"));
    }
}
