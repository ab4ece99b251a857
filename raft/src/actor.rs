//! Who acts: the forms of their names, and the actor for whom a task works. [`crate::Consensus::propose`] includes that
//! one in every proposal, so callers need not pass it on.

use std::fmt;
use std::sync::Arc;

use crate::{DocumentKind, DocumentName};

/// The name of [`Actor::Anonymous`].
pub const ANONYMOUS: &str = "anonymous";

/// The name of [`Actor::Operator`].
pub const OPERATOR: &str = "operator";

/// Who makes a change, or whom an access rule names.
///
/// Rows, tokens and documents store the printed form. Every text can be parsed, and is printed as the same text again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Actor<'a> {
    /// A client without a login, as rules and people name it. In rows and tokens, it has an empty name instead.
    Anonymous,
    /// A client that has proved that it has the cluster secret.
    Operator,
    /// `user:NAME`, or `user:ISSUER/NAME` for somebody who has logged in with an issuer.
    User(&'a str),
    /// `robot:NAME`.
    Robot(&'a str),
    /// `group:NAME`. Only rules name groups.
    Group(&'a str),
    /// `serviceaccount:NAMESPACE/NAME`. In a rule, the name may be `*`.
    ServiceAccount(&'a str),
    /// `follow:NAME`, which copies the changes of another site.
    Replica(&'a str),
    /// `upstream:REGISTRY`, which stores the images that a cache has fetched.
    Upstream(&'a str),
    /// The retention rules.
    Retention,
    /// A cache that makes room.
    Eviction,
    /// Anything else: an empty name, a typing mistake, or a kind of a later release.
    Other(&'a str),
}

impl<'a> Actor<'a> {
    /// Reads the printed form, without checking the name. A copied change has two actors: choose one with [`original`] or
    /// [`local`] first.
    pub fn parse(text: &'a str) -> Self {
        match text.split_once(':') {
            Some(("user", name)) => Self::User(name),
            Some(("robot", name)) => Self::Robot(name),
            Some(("group", name)) => Self::Group(name),
            Some(("serviceaccount", name)) => Self::ServiceAccount(name),
            Some(("follow", name)) => Self::Replica(name),
            Some(("upstream", name)) => Self::Upstream(name),
            _ => match text {
                ANONYMOUS => Self::Anonymous,
                OPERATOR => Self::Operator,
                "retention" => Self::Retention,
                "eviction" => Self::Eviction,
                _ => Self::Other(text),
            },
        }
    }

    /// Reads the name of a client as people type it. A name alone is that of a user.
    pub fn parse_client(text: &'a str) -> Self {
        match Self::parse(text) {
            actor @ (Self::Anonymous | Self::Operator) => actor,
            actor if text.contains(':') => actor,
            _ => Self::User(text),
        }
    }

    /// `NAME` or `ISSUER/NAME`, if this is a user.
    pub fn user(self) -> Option<&'a str> {
        if let Self::User(name) = self { Some(name) } else { None }
    }

    /// The name, if this is a user with a password in this registry.
    pub fn local_user(self) -> Option<&'a str> {
        self.user().filter(|name| !name.contains('/'))
    }

    /// The name of the issuer, if this is a user of one.
    pub fn issuer(self) -> Option<&'a str> {
        self.user()?.split_once('/').map(|(issuer, _)| issuer)
    }

    /// The name, if this is a robot.
    pub fn robot(self) -> Option<&'a str> {
        if let Self::Robot(name) = self { Some(name) } else { None }
    }

    /// The document of a robot or a local user. It need not exist.
    pub fn account_document(self) -> Option<DocumentName> {
        match self {
            Self::Robot(name) => DocumentName::new(DocumentKind::Robot, name).ok(),
            _ => DocumentName::new(DocumentKind::User, self.local_user()?).ok(),
        }
    }

    /// The document that lets this client log in: its own, or that of its issuer. It need not exist.
    pub fn login_document(self) -> Option<DocumentName> {
        match self.issuer() {
            Some(issuer) => DocumentName::new(DocumentKind::Issuer, issuer).ok(),
            None => self.account_document(),
        }
    }
}

impl fmt::Display for Actor<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Anonymous => out.write_str(ANONYMOUS),
            Self::Operator => out.write_str(OPERATOR),
            Self::User(name) => write!(out, "user:{name}"),
            Self::Robot(name) => write!(out, "robot:{name}"),
            Self::Group(name) => write!(out, "group:{name}"),
            Self::ServiceAccount(name) => write!(out, "serviceaccount:{name}"),
            Self::Replica(name) => write!(out, "follow:{name}"),
            Self::Upstream(name) => write!(out, "upstream:{name}"),
            Self::Retention => out.write_str("retention"),
            Self::Eviction => out.write_str("eviction"),
            Self::Other(text) => out.write_str(text),
        }
    }
}

impl From<Actor<'_>> for Arc<str> {
    fn from(actor: Actor<'_>) -> Self {
        actor.to_string().into()
    }
}

tokio::task_local! {
    static CURRENT: Arc<str>;
}

/// Runs `work` on behalf of an actor. Tasks that `work` spawns do not inherit the actor: pass [`current`] on to them.
pub async fn on_behalf_of<T>(actor: Arc<str>, work: impl Future<Output = T>) -> T {
    CURRENT.scope(actor, work).await
}

/// The actor of this task; empty if there is none.
pub fn current() -> Arc<str> {
    CURRENT.try_with(Arc::clone).unwrap_or_default()
}

/// Separates the account at the source from the replica in the actor of a copied change. No account has a space in its
/// name.
const VIA: &str = " via ";

/// The actor of a change that `follower` has copied, such as `robot:ci via follow:main`.
pub(crate) fn copied(original: &str, follower: &str) -> String {
    let account = if original.is_empty() { ANONYMOUS } else { original };
    format!("{account}{VIA}{follower}")
}

/// The actor who first made a change, at whichever site. Empty for a client without a login.
pub fn original(actor: &str) -> &str {
    match actor.rsplit_once(VIA) {
        Some((ANONYMOUS, _)) => "",
        Some((original, _)) => original,
        None => actor,
    }
}

/// The actor who made a change at this site. For a copied change, that is `follow:NAME`.
pub fn local(actor: &str) -> &str {
    actor.rsplit_once(VIA).map_or(actor, |(_, follower)| follower)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_actor_has_the_name_that_releases_have_stored() {
        for (text, actor) in [
            ("anonymous", Actor::Anonymous),
            ("operator", Actor::Operator),
            ("user:operator", Actor::User("operator")),
            ("user:github/repo:a/b:ref", Actor::User("github/repo:a/b:ref")),
            ("robot:ci", Actor::Robot("ci")),
            ("group:admins", Actor::Group("admins")),
            ("serviceaccount:shop/*", Actor::ServiceAccount("shop/*")),
            ("follow:main", Actor::Replica("main")),
            ("upstream:localhost:5000", Actor::Upstream("localhost:5000")),
            ("retention", Actor::Retention),
            ("eviction", Actor::Eviction),
            ("", Actor::Other("")),
            ("User:alice", Actor::Other("User:alice")),
            ("operator:", Actor::Other("operator:")),
        ] {
            assert_eq!(Actor::parse(text), actor);
            assert_eq!(actor.to_string(), text);
        }
    }

    #[test]
    fn a_client_without_a_prefix_is_a_user() {
        let typed = ["alice", "corp/alice", "retention", "robot:ci", "operator", "anonymous", "a:b"];
        assert_eq!(
            typed.map(|text| Actor::parse_client(text).to_string()),
            ["user:alice", "user:corp/alice", "user:retention", "robot:ci", "operator", "anonymous", "a:b"]
        );
    }

    #[test]
    fn a_client_logs_in_by_its_own_document_or_by_that_of_its_issuer() {
        for (text, document) in [
            ("user:alice", Some("user/alice")),
            ("user:corp/a/b", Some("issuer/corp")),
            ("robot:ci", Some("robot/ci")),
            ("robot:corp/ci", None),
            ("serviceaccount:shop/web", None),
            ("operator", None),
        ] {
            assert_eq!(Actor::parse(text).login_document().as_ref().map(DocumentName::as_str), document, "{text}");
        }
    }

    #[test]
    fn the_actor_of_a_copy_has_both_names() {
        for account in ["robot:ci", ""] {
            let actor = copied(account, "follow:a");
            assert_eq!((original(&actor), local(&actor)), (account, "follow:a"));
            assert_eq!((original(account), local(account)), (account, account));
        }
    }
}
