//! How each kind of document travels between sites (docs/adr/0045).

use crate::document_kind::DocumentKind;
use crate::level;
use crate::names::DocumentName;

/// State that travels either has one writer, or only grows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sharing {
    /// Each site has its own.
    Local,
    /// Only the primary changes it, and a replica with `accounts` has a copy.
    Mirrored,
    /// Every site can add to it, and two versions combine in any order.
    GrowOnly,
}

impl DocumentName {
    /// How the document travels between sites.
    pub fn sharing(&self) -> Sharing {
        match self.kind() {
            DocumentKind::User | DocumentKind::Robot | DocumentKind::Issuer | DocumentKind::Access => Sharing::Mirrored,
            DocumentKind::Retention if !self.is_default() => Sharing::Mirrored,
            DocumentKind::Block | DocumentKind::Revocations | DocumentKind::Scanner => Sharing::GrowOnly,
            DocumentKind::Settings
            | DocumentKind::Policy
            | DocumentKind::Retention
            | DocumentKind::Signer
            | DocumentKind::Hook
            | DocumentKind::Cluster
            | DocumentKind::Follow
            | DocumentKind::Unknown => Sharing::Local,
        }
    }

    /// Whether only the primary changes the document.
    pub fn is_mirrored(&self) -> bool {
        self.sharing() == Sharing::Mirrored
    }

    /// Whether apply treats the document as mirrored at a level.
    pub(crate) fn is_mirrored_at(&self, level: u32) -> bool {
        self.is_mirrored() && (self.kind() != DocumentKind::Retention || level >= level::ONE_WRITER)
    }
}
