//! The actions that exist, and their addresses.

use std::fmt::Display;

use flotilla_raft::second_site::HistoryMark;
use flotilla_raft::{RepositoryName, Tag, named_enum};
use flotilla_storage::Digest;
use serde::{Deserialize, Serialize};

use crate::documents::members::TeamMember;
use crate::pages::ui::Icon;

/// What a page can offer.
#[derive(Clone)]
pub(in crate::pages) enum PageAction {
    DeleteTags { repository: RepositoryName, tags: Vec<Tag> },
    DeleteImage { repository: RepositoryName, image: Digest, tags: Vec<Tag> },
    DeleteUntagged { repository: RepositoryName },
    RestoreImages { repository: RepositoryName },
    RestoreTag { repository: RepositoryName, tag: Tag },
    RollBackTag { repository: RepositoryName, tag: Tag, revision: u64 },
    Promote { repository: RepositoryName, reference: String },
    DeleteRepository { repository: RepositoryName },
    RestoreRepository { repository: RepositoryName },
    AddRobot { team: String },
    RenewToken { team: String, robot: String },
    RevokeToken { team: String, robot: String },
    DeleteRobot { team: String, robot: String },
    AddMember { team: String },
    ChangeMember { team: String, member: TeamMember },
    RemoveMember { team: String, who: String },
    AddRetention { team: String },
    EditRetention { team: String, rule: String },
    RemoveRetention { team: String, rule: String },
}

impl PageAction {
    /// Where its page is, and what that is told.
    pub(super) fn form(&self) -> ActionForm {
        match self {
            Self::DeleteTags { repository, tags } => ActionKind::DeleteTags.of(repository).with_tags(tags),
            Self::DeleteImage { repository, image, tags } => {
                ActionKind::DeleteImages.of(repository).with("images", image).with_tags(tags)
            }
            Self::DeleteUntagged { repository } => ActionKind::DeleteImages.of(repository).with("untagged", 1),
            Self::RestoreImages { repository } => ActionKind::RestoreImages.of(repository),
            Self::RestoreTag { repository, tag } => ActionKind::RestoreTags.of(repository).with("tags", tag),
            Self::RollBackTag { repository, tag, revision } => {
                ActionKind::RollBackTag.of(repository).with("tag", tag).with("revision", revision)
            }
            Self::Promote { repository, reference } => {
                let form = ActionForm::at(format!("/ui/actions/{}", ActionKind::Promote.name()));
                form.with("repository", repository).with("image", reference)
            }
            Self::DeleteRepository { repository } => ActionKind::DeleteRepository.of(repository),
            Self::RestoreRepository { repository } => ActionKind::RestoreRepository.of(repository),
            Self::AddRobot { team } => ActionKind::AddRobot.of(team),
            Self::RenewToken { team, robot } => ActionKind::RenewToken.of(team).with("robot", robot),
            Self::RevokeToken { team, robot } => ActionKind::RevokeToken.of(team).with("robot", robot),
            Self::DeleteRobot { team, robot } => ActionKind::DeleteRobot.of(team).with("robot", robot),
            Self::AddMember { team } => ActionKind::AddMember.of(team),
            Self::ChangeMember { team, member } => {
                ActionKind::ChangeMember.of(team).with("who", &member.who).with("rule", member.permission())
            }
            Self::RemoveMember { team, who } => ActionKind::RemoveMember.of(team).with("who", who),
            Self::AddRetention { team } => ActionKind::SetRetention.of(team),
            Self::EditRetention { team, rule } => ActionKind::SetRetention.of(team).with("rule", rule),
            Self::RemoveRetention { team, rule } => ActionKind::RemoveRetention.of(team).with("rule", rule),
        }
    }

    /// The icon and the words of its button. They never contain a name, because strangers choose those.
    pub(super) fn label(&self) -> (Icon, &'static str) {
        match self {
            Self::DeleteTags { .. } | Self::DeleteImage { .. } | Self::DeleteRobot { .. } => (Icon::Delete, "Delete"),
            Self::RestoreTag { .. } | Self::RestoreRepository { .. } => (Icon::Undo, "Restore"),
            Self::RollBackTag { .. } => (Icon::Undo, "Roll back"),
            Self::Promote { .. } => (Icon::Promote, "Promote"),
            Self::DeleteRepository { .. } => (Icon::Delete, "Delete repository"),
            Self::AddRobot { .. } => (Icon::Add, "Add robot"),
            Self::RenewToken { .. } => (Icon::Key, "New token"),
            Self::AddMember { .. } => (Icon::Add, "Add member"),
            Self::RemoveMember { .. } | Self::RemoveRetention { .. } => (Icon::Delete, "Remove"),
            Self::DeleteUntagged { .. } => (Icon::Delete, "Delete images without a tag"),
            Self::AddRetention { .. } => (Icon::Add, "Add rule"),
            Self::EditRetention { .. } => (Icon::Clock, "Edit"),
            Self::ChangeMember { .. } => (Icon::Key, "Edit"),
            Self::RevokeToken { .. } => (Icon::Delete, "Revoke"),
            Self::RestoreImages { .. } => (Icon::Undo, "Restore deleted images"),
        }
    }
}

named_enum! {
    /// An action without what it is done to. Each has a route, whose permission is in `http/route.rs`.
    /// Its name is its segment in a path.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub(super) enum ActionKind {
        DeleteTags = "delete-tags",
        RestoreTags = "restore-tags",
        RollBackTag = "roll-back-tag",
        Promote = "promote",
        DeleteRepository = "delete-repository",
        RestoreRepository = "restore-repository",
        AddRobot = "add-robot",
        RenewToken = "renew-token",
        DeleteRobot = "delete-robot",
        AddMember = "add-member",
        RemoveMember = "remove-member",
        /// Takes back the last change of a team's members.
        RevertMembers = "revert-members",
        DeleteImages = "delete-images",
        SetRetention = "set-retention",
        RemoveRetention = "remove-retention",
        RestoreImages = "restore-images",
        ChangeMember = "change-member",
        /// Revokes the older of a robot's two tokens.
        RevokeToken = "revoke-token",
    }
}

impl ActionKind {
    /// Its route below `/ui`.
    pub(super) fn pattern(self) -> String {
        let subject = match self {
            Self::Promote => "",
            Self::DeleteTags | Self::RestoreTags | Self::RollBackTag | Self::RestoreImages => "/{repository:.+}",
            Self::DeleteImages | Self::DeleteRepository | Self::RestoreRepository => "/{repository:.+}",
            Self::SetRetention | Self::RemoveRetention => "/{team}",
            Self::AddRobot | Self::RenewToken | Self::RevokeToken | Self::DeleteRobot => "/{team}",
            Self::AddMember | Self::ChangeMember | Self::RemoveMember | Self::RevertMembers => "/{team}",
        };
        format!("/actions/{}{subject}", self.name())
    }

    /// Its form for a repository or a team.
    pub(super) fn of(self, subject: impl Display) -> ActionForm {
        ActionForm::at(format!("/ui/actions/{}/{subject}", self.name()))
    }

    /// The heading of its page.
    pub(super) fn title(self) -> &'static str {
        match self {
            Self::DeleteTags => "Delete tags",
            Self::RestoreTags => "Restore tags",
            Self::RollBackTag => "Roll a tag back",
            Self::Promote => "Promote an image",
            Self::DeleteRepository => "Delete a repository",
            Self::RestoreRepository => "Restore a repository",
            Self::AddRobot => "Add a robot",
            Self::RenewToken => "Create a new token",
            Self::DeleteRobot => "Delete a robot",
            Self::AddMember => "Add a member",
            Self::RemoveMember => "Remove a member",
            Self::RevertMembers => "Undo the last change of members",
            Self::DeleteImages => "Delete images",
            Self::SetRetention => "Set a retention rule",
            Self::RemoveRetention => "Remove a retention rule",
            Self::RestoreImages => "Restore images",
            Self::ChangeMember => "Change the access of a member",
            Self::RevokeToken => "Revoke the older token",
        }
    }

    /// The words of the button that carries it out.
    pub(super) fn verb(self) -> &'static str {
        match self {
            Self::DeleteTags => "Delete",
            Self::RestoreTags => "Restore",
            Self::RollBackTag => "Roll back",
            Self::Promote => "Promote",
            Self::DeleteRepository => "Delete repository",
            Self::RestoreRepository => "Restore repository",
            Self::AddRobot => "Add robot",
            Self::RenewToken => "Create token",
            Self::DeleteRobot => "Delete robot",
            Self::AddMember => "Add member",
            Self::RemoveMember => "Remove member",
            Self::RevertMembers => "Undo",
            Self::DeleteImages => "Delete images",
            Self::SetRetention => "Save rule",
            Self::RemoveRetention => "Remove rule",
            Self::RestoreImages => "Restore images",
            Self::ChangeMember => "Change access",
            Self::RevokeToken => "Revoke token",
        }
    }

    /// The fields that say what it does. Its plan must show the effect of each, because a link can set them.
    pub(super) fn fields(self) -> &'static [&'static str] {
        match self {
            Self::DeleteTags => &["tags", "image"],
            Self::RestoreTags => &["tags"],
            Self::RollBackTag => &["tag", "revision"],
            Self::Promote => &["repository", "image", "to"],
            Self::DeleteRepository | Self::RevertMembers => &[],
            Self::RestoreRepository => &["team"],
            Self::AddRobot => &["name", "days", "may", "patterns"],
            Self::RenewToken => &["robot", "days", "earlier"],
            Self::RevokeToken | Self::DeleteRobot => &["robot"],
            Self::AddMember => &["kind", "name", "may", "patterns"],
            Self::RemoveMember => &["who"],
            Self::ChangeMember => &["who", "rule", "may", "patterns"],
            Self::DeleteImages => &["images", "untagged", "team"],
            Self::RestoreImages => &["images", "revision"],
            Self::SetRetention => {
                &["rule", "patterns", "tags", "keep_newest", "count", "keep_for", "keep_pulled", "keep_tags"]
            }
            Self::RemoveRetention => &["rule"],
        }
    }

    /// Whether it takes something away.
    pub(super) fn is_destructive(self) -> bool {
        matches!(
            self,
            Self::DeleteTags
                | Self::DeleteRepository
                | Self::DeleteRobot
                | Self::RemoveMember
                | Self::DeleteImages
                | Self::RemoveRetention
                | Self::RevokeToken
        )
    }

    /// Whether it asks for something before it shows its plan.
    pub(super) fn has_inputs(self) -> bool {
        matches!(
            self,
            Self::Promote
                | Self::AddRobot
                | Self::RenewToken
                | Self::AddMember
                | Self::ChangeMember
                | Self::SetRetention
                | Self::RestoreImages
        )
    }
}

/// The path of an action with its fields. GET shows what it would do, and POST does it.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct ActionForm {
    pub(super) path: String,
    pub(super) fields: Vec<(String, String)>,
}

impl ActionForm {
    pub(super) fn at(path: impl Into<String>) -> Self {
        Self { path: path.into(), fields: Vec::new() }
    }

    /// Sets a field.
    pub(super) fn with(mut self, name: &str, value: impl Display) -> Self {
        self.fields.retain(|(other, _)| other != name);
        self.fields.push((name.to_owned(), value.to_string()));
        self
    }

    /// Adds the fields that say which history the form belongs to.
    pub(super) fn with_history(self, mark: HistoryMark) -> Self {
        self.with("era", mark.era).with("changed_ms", mark.position.changed_ms)
    }

    /// Adds the field `tags`.
    pub(super) fn with_tags(self, tags: &[Tag]) -> Self {
        self.with("tags", Vec::from_iter(tags.iter().map(Tag::as_str)).join(","))
    }

    /// The address of its page.
    pub(super) fn address(&self) -> String {
        if self.fields.is_empty() {
            return self.path.clone();
        }
        let query = form_urlencoded::Serializer::new(String::new()).extend_pairs(&self.fields).finish();
        format!("{}?{query}", self.path)
    }
}
