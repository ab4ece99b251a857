//! The actions: who may do each, where it is offered, and how the API shows its effect.

use anyhow::Result;
use serde_json::json;

use super::accounts::AccountKind;
use super::company::PAYMENTS_RULES;
use super::releases::push_by_digest;
use crate::client::Client;
use crate::image::{Image, random_bytes};

/// The page of the team.
const TEAM: &str = "/ui/teams/payments";

/// An action of the pages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TriedAction {
    DeleteTag,
    RestoreTag,
    RollBackTag,
    Promote,
    DeleteRepository,
    RestoreRepository,
    AddRobot,
    RenewToken,
    DeleteRobot,
    AddMember,
    RemoveMember,
}

/// One use of an action, on things of its own.
pub(super) struct ActionTrial {
    pub(super) action: TriedAction,
    /// A word that is in the names of its things, and of no others.
    pub(super) name: String,
    pub(super) repository: String,
}

/// Where an action is offered.
pub(super) struct OfferedAt {
    pub(super) page: String,
    /// The words of its link.
    pub(super) words: &'static str,
    /// A text in the row of that link; empty if there is only one.
    pub(super) row: String,
}

impl TriedAction {
    pub(super) const ALL: [Self; 11] = [
        Self::DeleteTag,
        Self::RestoreTag,
        Self::RollBackTag,
        Self::Promote,
        Self::DeleteRepository,
        Self::RestoreRepository,
        Self::AddRobot,
        Self::RenewToken,
        Self::DeleteRobot,
        Self::AddMember,
        Self::RemoveMember,
    ];

    pub(super) fn is_allowed_for(self, account: AccountKind) -> bool {
        match account {
            AccountKind::Administrator | AccountKind::Owner => true,
            AccountKind::Manager => !self.changes_team(),
            AccountKind::Pusher => self == Self::Promote,
            AccountKind::Puller | AccountKind::Auditor | AccountKind::Anonymous => false,
        }
    }

    /// Tokens never come back, and undoing a promotion deletes a tag.
    pub(super) fn can_be_undone_by(self, account: AccountKind) -> bool {
        !matches!(self, Self::RenewToken | Self::DeleteRobot) && account != AccountKind::Pusher
    }

    /// Whether it has a page with fields before its plan.
    pub(super) fn has_questions(self) -> bool {
        matches!(self, Self::Promote | Self::AddRobot | Self::RenewToken | Self::AddMember)
    }

    /// The words of the button that carries it out.
    pub(super) fn verb(self) -> &'static str {
        match self {
            Self::DeleteTag => "Delete",
            Self::RestoreTag => "Restore",
            Self::RollBackTag => "Roll back",
            Self::Promote => "Promote",
            Self::DeleteRepository => "Delete repository",
            Self::RestoreRepository => "Restore repository",
            Self::AddRobot => "Add robot",
            Self::RenewToken => "Create token",
            Self::DeleteRobot => "Delete robot",
            Self::AddMember => "Add member",
            Self::RemoveMember => "Remove member",
        }
    }

    fn changes_team(self) -> bool {
        matches!(self, Self::AddRobot | Self::RenewToken | Self::DeleteRobot | Self::AddMember | Self::RemoveMember)
    }
}

impl ActionTrial {
    /// Creates what the action needs. Everybody may pull from its repository.
    pub(super) async fn prepare(action: TriedAction, administrator: &Client) -> Result<Self> {
        let name = format!("trial-{:08x}", rand::random::<u32>());
        let trial = Self { action, repository: format!("payments/sandbox/{name}"), name };
        let repository = &trial.repository;
        if !action.changes_team() {
            trial.push(administrator, "first", &["v0", "live"]).await?;
            trial.push(administrator, "second", &["v1", "live"]).await?;
        }
        match action {
            TriedAction::RestoreTag => {
                administrator.delete(&format!("/v2/{repository}/manifests/v0")).await?.expect(&[202])?;
            }
            TriedAction::RestoreRepository => {
                administrator.delete(&format!("/api/v1/repositories/{repository}")).await?.expect(&[200])?;
            }
            TriedAction::RenewToken | TriedAction::DeleteRobot => {
                let token = json!({"sha256": hex::encode(random_bytes(&mut rand::rng(), 32))});
                let robot = json!({"kind": "robot", "name": trial.robot(), "team": "payments", "tokens": [token]});
                administrator.apply(&robot.to_string()).await?;
            }
            TriedAction::RemoveMember => {
                let rule = format!("{{who: ['user:{}'], may: pull, repositories: ['payments/**']}}", trial.name);
                administrator.apply(&format!("{PAYMENTS_RULES}  - {rule}\n")).await?;
            }
            _ => {}
        }
        Ok(trial)
    }

    /// Pushes an image whose manifest contains a note.
    pub(super) async fn push(&self, client: &Client, note: &str, tags: &[&str]) -> Result<()> {
        let image = Image::random(&mut rand::rng(), &[2_000]).variant(note);
        let tags = Vec::from_iter(tags.iter().map(ToString::to_string));
        push_by_digest(client, &self.repository, &image, &tags).await
    }

    pub(super) fn offered_at(&self) -> OfferedAt {
        let in_repository = |query: &str, words| OfferedAt {
            page: format!("/ui/repositories/{}{query}", self.repository),
            words,
            row: String::new(),
        };
        let in_team =
            |tab: &str, words, row: &str| OfferedAt { page: format!("{TEAM}?tab={tab}"), words, row: row.to_owned() };
        match self.action {
            TriedAction::DeleteTag => in_repository("?image=v1", "Delete"),
            TriedAction::RestoreTag => in_repository("?deleted", "Restore"),
            TriedAction::RollBackTag => in_repository("?image=live&tab=history", "Roll back"),
            TriedAction::Promote => in_repository("?image=v1", "Promote"),
            TriedAction::DeleteRepository => in_repository("", "Delete repository"),
            TriedAction::RestoreRepository => in_repository("", "Restore"),
            TriedAction::AddRobot => in_team("robots", "Add robot", ""),
            TriedAction::RenewToken => in_team("robots", "New token", &self.name),
            TriedAction::DeleteRobot => in_team("robots", "Delete", &self.name),
            TriedAction::AddMember => in_team("members", "Add member", ""),
            TriedAction::RemoveMember => in_team("members", "Remove", &self.name),
        }
    }

    /// The label of the field that has to be filled in, and its text.
    pub(super) fn answer(&self) -> Option<(&'static str, String)> {
        match self.action {
            TriedAction::Promote => Some(("Target", format!("{}/released", self.repository))),
            TriedAction::AddRobot => Some(("Name", self.robot())),
            TriedAction::AddMember => Some(("Name", self.name.clone())),
            _ => None,
        }
    }

    /// Whether the action has had its effect, according to the API.
    pub(super) async fn is_done(&self, administrator: &Client) -> Result<bool> {
        let has = async |path: &str, text: &str| {
            let reply = administrator.get(path).await?.expect(&[200, 404])?;
            anyhow::Ok(reply.status == 200 && reply.text().contains(text))
        };
        let manifest = |rest: &str| format!("/v2/{}/{rest}", self.repository);
        let robot = format!("/api/v1/documents/robot/{}", self.robot());
        let rules = "/api/v1/documents/access/payments";
        Ok(match self.action {
            TriedAction::DeleteTag | TriedAction::DeleteRepository => !has(&manifest("manifests/v1"), "second").await?,
            TriedAction::RestoreTag | TriedAction::RestoreRepository => has(&manifest("manifests/v0"), "first").await?,
            TriedAction::RollBackTag => has(&manifest("manifests/live"), "first").await?,
            TriedAction::Promote => has(&manifest("released/manifests/v1"), "second").await?,
            TriedAction::AddRobot => has(&robot, "tokens").await?,
            TriedAction::RenewToken => administrator.get(&robot).await?.text().matches("sha256").count() > 1,
            TriedAction::DeleteRobot => !has(&robot, "tokens").await?,
            TriedAction::AddMember => has(rules, &self.name).await?,
            TriedAction::RemoveMember => !has(rules, &self.name).await?,
        })
    }

    fn robot(&self) -> String {
        format!("payments.{}", self.name)
    }
}
