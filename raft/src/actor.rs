//! The actor for whom a task works. [`crate::Consensus::propose`] includes it in every proposal, so callers need not
//! pass it on.

use std::sync::Arc;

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

/// Separates the account at the source from the follower in the actor of a copied change. No account has a space in its
/// name.
const VIA: &str = " via ";

/// Stands for a client without a login in the actor of a copied change.
const ANONYMOUS: &str = "anonymous";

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
    fn the_actor_of_a_copy_has_both_names() {
        for account in ["robot:ci", ""] {
            let actor = copied(account, "follow:a");
            assert_eq!((original(&actor), local(&actor)), (account, "follow:a"));
            assert_eq!((original(account), local(account)), (account, account));
        }
    }
}
