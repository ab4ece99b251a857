//! `flotilla user revoke`: ends the personal tokens and sessions of a user.

use flotilla_raft::Actor;
use reqwest::Method;

use super::{current, tell_unconfirmed};
use crate::access::Login;
use crate::api::account::{AccountChanged, OwnRevocation, Profile, Revocation};
use crate::api::audit::AuditRecords;
use crate::api::documents::unconfirmed::replica_warning;
use crate::api::follows::FollowList;
use crate::cli::options::{NoQuestion, Query};
use crate::client::api::Node;
use crate::documents::account::is_name;
use crate::terminal::output::complain;

/// How far back the audit log is searched for a user of an issuer.
const SEARCHED_DAYS: u32 = 30;

/// Revoke all personal tokens and browser sessions of a user.
///
/// Everyone can revoke their own, and administrators those of others. The user can log in again. To prevent that, first disable
/// them at the issuer, or change their password.
///
/// Example: `flotilla user revoke corp/alice@example.com`
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Revoke {
    /// NAME, or ISSUER/NAME for a user of single sign-on, exactly as the audit log writes it; default: you
    name: Option<String>,

    #[command(flatten)]
    _yes: NoQuestion,

    #[command(flatten)]
    query: Query,
}

impl Revoke {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        let Self { name, query, .. } = self;
        let (profile, _) = query.node.get::<Profile>("/api/v1/account").await?;
        match name {
            Some(name) if !profile.name.eq_ignore_ascii_case(&as_user(&name).to_string()) => {
                revoke_user_tokens(&query, &name, &profile.name).await
            }
            _ => revoke_own(&query, &profile).await,
        }
    }
}

/// The user with this name, which may have the prefix already.
fn as_user(name: &str) -> Actor<'_> {
    Actor::User(Actor::parse(name).user().unwrap_or(name))
}

async fn revoke_own(query: &Query, profile: &Profile) -> anyhow::Result<()> {
    let node = &query.node;
    let user = Actor::parse(&profile.name).user();
    let name = user.unwrap_or(&profile.name);
    let response = node.send(Method::POST, "/api/v1/account/revoke", |request| request).await?;
    let done: OwnRevocation = response.json().await?;
    query.show(&done, |_| format!("revoked all tokens and sessions of {name}"))?;
    tell_unconfirmed(&done.unconfirmed, "them");
    done.warnings.iter().for_each(|warning| complain(format_args!("warning: {warning}")));
    if profile.login.as_deref() == Login::PersonalToken.name() {
        let url = node.url().map(|url| url.origin().ascii_serialization()).unwrap_or_default();
        complain(format_args!(
            "note: the token that this command logged in with has been revoked, too. Create a new one at {url}/ui/account, and \
             run `flotilla login` again"
        ));
    }
    Ok(())
}

/// Revokes a user as an administrator. `client` is the full name of the account in use, if that is known.
async fn revoke_user_tokens(query: &Query, name: &str, client: &str) -> anyhow::Result<()> {
    let node = &query.node;
    let revocation = Revocation { user: name.to_owned() };
    let response = node.send(Method::POST, "/api/v1/revocations", |request| request.json(&revocation)).await;
    let changed: AccountChanged = match response {
        Ok(response) => response.json().await?,
        Err(error) => return Err(if_robot(node, name, client, error).await),
    };
    // The node refuses an unknown local user, but has no list of the users of an issuer.
    let is_known = if name.contains('/') { is_in_audit_log(node, name).await } else { Ok(true) };
    match is_known {
        Ok(true) => query.show(&changed, |_| format!("revoked all tokens and sessions of {name}"))?,
        Ok(false) => {
            query.show(&changed, |_| format!("revoked the name {name}, which may belong to nobody"))?;
            complain(format_args!(
                "warning: no request of {name} was found in the audit log of the last {SEARCHED_DAYS} days. If the name is \
                 misspelled, no token has been revoked: look it up with `flotilla audit --since {SEARCHED_DAYS}d`"
            ));
        }
        Err(error) => {
            query.show(&changed, |_| format!("revoked the name {name}"))?;
            complain(format_args!("warning: could not look up this name in the audit log: {error:#}"));
        }
    }
    tell_unconfirmed(&changed.unconfirmed, "them");
    match replica_warnings(node).await {
        Ok(warnings) => warnings.iter().for_each(|warning| complain(format_args!("warning: {warning}"))),
        Err(error) => complain(format_args!(
            "warning: cannot tell whether other sites have this change; see `flotilla follow status`: {error:#}"
        )),
    }
    Ok(())
}

async fn replica_warnings(node: &Node) -> anyhow::Result<Vec<String>> {
    let (list, _): (FollowList, _) = node.get("/api/v1/follows").await?;
    Ok(list.replicas.iter().filter_map(replica_warning).collect())
}

/// Names the right command if a revocation was refused for an account that is a robot.
async fn if_robot(node: &Node, account: &str, client: &str, error: anyhow::Error) -> anyhow::Error {
    let name = Actor::parse(account).robot().unwrap_or(account);
    let reason = error.to_string();
    let may_be_robot = name != account || reason.starts_with("there is no user/") || reason.ends_with("(DENIED)");
    if !may_be_robot || !is_name(name) {
        return error;
    }
    let command = format!("`flotilla robot token {name} --revoke`");
    if current(node, "robot", name).await.is_ok() {
        anyhow::anyhow!("{name} is a robot: {command} revokes its tokens, and prints a new one")
    } else if Actor::parse(client) == Actor::Robot(name) {
        anyhow::anyhow!("{name} is a robot: an administrator or an owner of its team revokes its tokens with {command}")
    } else {
        error
    }
}

/// Whether a user has made a request recently.
async fn is_in_audit_log(node: &Node, user: &str) -> anyhow::Result<bool> {
    let who = as_user(user).to_string();
    let who: String = form_urlencoded::byte_serialize(who.as_bytes()).collect();
    let (found, _) = node.get::<AuditRecords>(&format!("/api/v1/audit?who={who}&since={SEARCHED_DAYS}d")).await?;
    Ok(!found.records.is_empty())
}
