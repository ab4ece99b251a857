//! `flotilla access can`: explains the access rules.

use std::process::ExitCode;

use flotilla_raft::Actor;
use reqwest::Method;

use super::image_names;
use super::options::Query;
use crate::api::access::ExplainedAccess;
use crate::client::api::{self, Node};
use crate::documents::access::Permission;
use crate::documents::issuer::Issuer;
use crate::terminal::output::complain;

/// Explain who may do what
#[derive(Debug, clap::Subcommand)]
pub(super) enum AccessCommand {
    Can(Can),
}

/// Print whether somebody may do something, and which rule allows it.
///
/// Everyone may ask about themselves, also as `me`, and owners about the repositories of their teams. Exit status: 0 if it
/// is allowed, 1 if not or if that depends on groups that only an issuer knows, 4 if there is no answer.
///
/// Example: `flotilla access can alice push payments/app`
#[derive(Debug, clap::Args)]
pub(super) struct Can {
    /// A user, ISSUER/NAME, `me`, robot:NAME, group:NAME, serviceaccount:NAMESPACE/NAME or anonymous
    who: String,

    /// What they want to do
    permission: Permission,

    /// The repository or one of its images, or the cluster for `report`; default: any
    repository: Option<String>,

    #[command(flatten)]
    query: Query,
}

/// The name of a client as access rules and records write it. A name alone is that of a user.
pub(super) fn full_name(who: &str) -> String {
    Actor::parse_client(who).to_string()
}

/// Prints the redirect URI of each issuer with a login among these documents.
pub(super) fn tell_redirect_uris(texts: &[String]) {
    for issuer in texts.iter().filter_map(|text| Issuer::parse(text).ok()) {
        if let Some(note) = issuer.redirect_note(&[]) {
            complain(format_args!("note: issuer/{}: {note}", issuer.name));
        }
    }
}

impl AccessCommand {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        let Self::Can(can) = self;
        api::run(can.run())
    }
}

impl Can {
    async fn run(self) -> anyhow::Result<ExitCode> {
        let Self { who, permission, repository, query } = self;
        let repository = match repository.filter(|text| !text.is_empty()) {
            Some(text) if permission != Permission::Report => Some(repository_of(&query.node, &text).await?),
            cluster_or_none => cluster_or_none,
        };
        let mut parameters = form_urlencoded::Serializer::new(String::new());
        let who = Some(who).filter(|who| who != "me").map(|who| full_name(&who));
        parameters.extend_pairs(who.iter().map(|who| ("who", who))).append_pair("may", &permission.to_string());
        let who = who.as_deref().unwrap_or("You");
        parameters.extend_pairs(repository.iter().map(|repository| ("repository", repository)));
        let path = format!("/api/v1/access/explain?{}", parameters.finish());
        let action = match permission {
            Permission::FollowAccounts | Permission::Audit | Permission::Admin => permission.to_string(),
            Permission::Report => format!("report for {}", repository.as_deref().unwrap_or("some clusters")),
            _ => format!("{permission} {}", repository.as_deref().unwrap_or("some repositories")),
        };
        let text = |ExplainedAccess { allowed, reason, allowed_for }: &ExplainedAccess| {
            if *allowed {
                format!("{who} may {action}: {reason}")
            } else if allowed_for.is_empty() {
                format!("{who} may not {action}: {reason}")
            } else {
                format!("{who} may {action} only as a member of {}: {reason}", allowed_for.join(" or "))
            }
        };
        let ExplainedAccess { allowed, .. } = query.print(Method::GET, &path, text).await?;
        Ok(if allowed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }
}

/// The repository that an argument names. clap cannot parse it, because its meaning depends on the permission.
async fn repository_of(node: &Node, text: &str) -> anyhow::Result<String> {
    let image = image_names::local(text).map_err(anyhow::Error::msg)?;
    Ok(image_names::repository(node, &image).await?.to_string())
}
