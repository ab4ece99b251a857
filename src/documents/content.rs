//! What a document says. It is parsed once, when the document arrives, and passed on with the text.

use std::sync::Arc;

use flotilla_raft::rules::RuleSet;
use flotilla_raft::secrets::AccountSecret;
use flotilla_raft::{DocumentKind, DocumentName};

use super::access::AccessRules;
use super::account::{Robot, User};
use super::block::Block;
use super::follow::Follow;
use super::hook::Hook;
use super::issuer::Issuer;
use super::retention::RetentionRules;
use super::revocations::Revocations;
use super::scanner::ScannerKeys;

/// The parts of a document that are needed on its way into the log.
#[derive(Debug, Clone, Default)]
pub(crate) enum DocumentContent {
    Settings(Box<RuleSet>),
    Retention(Arc<RetentionRules>),
    Access(Arc<AccessRules>),
    User(Arc<User>),
    Robot(Arc<Robot>),
    Issuer(Arc<Issuer>),
    Block(Arc<Block>),
    Hook(Arc<Hook>),
    Follow(Arc<Follow>),
    Revocations(Arc<Revocations>),
    Scanner(Arc<ScannerKeys>),
    /// Another kind, or a version that is missing or unreadable.
    #[default]
    Other,
}

impl DocumentContent {
    /// Reads a stored version of a document that grants rights.
    pub(crate) fn granting(name: &DocumentName, text: Option<&str>) -> Self {
        let Some(text) = text else { return Self::Other };
        let content = match name.kind() {
            DocumentKind::Access => AccessRules::parse(text).map(Arc::new).map(Self::Access),
            DocumentKind::User => User::parse(text).map(Arc::new).map(Self::User),
            DocumentKind::Robot => Robot::parse(text).map(Arc::new).map(Self::Robot),
            DocumentKind::Issuer => Issuer::parse(text).map(Arc::new).map(Self::Issuer),
            _ => Ok(Self::Other),
        };
        content.unwrap_or_default()
    }

    /// The team of a robot; `None` for a global one, and for other kinds.
    pub(crate) fn team(&self) -> Option<&str> {
        match self {
            Self::Robot(robot) => robot.team.as_deref(),
            _ => None,
        }
    }

    /// `None` for other kinds.
    pub(crate) fn block(&self) -> Option<&Block> {
        match self {
            Self::Block(block) => Some(block),
            _ => None,
        }
    }

    /// The password of a user, or the tokens of a robot; `None` for other kinds.
    pub(crate) fn secrets(&self) -> Option<Vec<AccountSecret>> {
        match self {
            Self::User(user) => Some(vec![user.secret()]),
            Self::Robot(robot) => Some(robot.secrets()),
            _ => None,
        }
    }
}
