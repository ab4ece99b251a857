//! The kinds of documents.

use std::fmt;

use serde::Deserialize;

/// The kind of a document, which is also the first part of its full name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DocumentKind {
    /// The settings of the cluster.
    Settings,
    /// Rules that say which images may run.
    Policy,
    /// Rules that give permissions to clients.
    Access,
    /// The account of a person.
    User,
    /// The account of a program.
    Robot,
    /// A server whose tokens are accepted as logins.
    Issuer,
    /// Retention rules and quotas.
    Retention,
    /// Images that nobody may pull or run.
    Block,
    /// A key or an identity whose signatures count.
    Signer,
    /// The sessions and tokens that have been revoked.
    Revocations,
    /// A URL that events are posted to.
    Hook,
    /// Another Kubernetes cluster that is expected to report what it runs.
    Cluster,
    /// Another site whose repositories are copied.
    Follow,
    /// The keys of the vulnerability scanner.
    Scanner,
    /// Any other kind. A name can have one if it is mistyped, or if a later release has stored the document.
    #[serde(skip)]
    Unknown,
}

impl DocumentKind {
    /// All kinds of this release.
    pub const KNOWN: [Self; 14] = [
        Self::Settings,
        Self::Policy,
        Self::Access,
        Self::User,
        Self::Robot,
        Self::Issuer,
        Self::Retention,
        Self::Block,
        Self::Signer,
        Self::Revocations,
        Self::Hook,
        Self::Cluster,
        Self::Follow,
        Self::Scanner,
    ];

    /// The kind that is written like this.
    pub fn from_text(text: &str) -> Self {
        Self::KNOWN.into_iter().find(|kind| kind.as_str() == text).unwrap_or(Self::Unknown)
    }

    /// The kind as documents, their names and the keys of the state have it.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Settings => "settings",
            Self::Policy => "policy",
            Self::Access => "access",
            Self::User => "user",
            Self::Robot => "robot",
            Self::Issuer => "issuer",
            Self::Retention => "retention",
            Self::Block => "block",
            Self::Signer => "signer",
            Self::Revocations => "revocations",
            Self::Hook => "hook",
            Self::Cluster => "cluster",
            Self::Follow => "follow",
            Self::Scanner => "scanner",
            Self::Unknown => "unknown",
        }
    }

    /// Whether the kind alone is a name, which stands for `KIND/default`.
    pub fn has_default(self) -> bool {
        matches!(self, Self::Settings | Self::Access | Self::Retention | Self::Revocations | Self::Scanner)
    }
}

impl fmt::Display for DocumentKind {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_documents_spell_each_kind_alike() {
        for kind in DocumentKind::KNOWN {
            assert_eq!(DocumentKind::from_text(kind.as_str()), kind);
            assert_eq!(serde_json::from_value::<DocumentKind>(kind.as_str().into()).unwrap(), kind);
        }
        assert_eq!(DocumentKind::from_text("team"), DocumentKind::Unknown);
        assert!(serde_json::from_value::<DocumentKind>("unknown".into()).is_err());
    }
}
