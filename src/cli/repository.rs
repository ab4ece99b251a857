//! `flotilla repository`: lists repositories with their sizes, deletes and restores them.

use std::io::IsTerminal as _;
use std::process::ExitCode;

use anyhow::ensure;
use bytesize::ByteSize;
use flotilla_raft::RepositoryName;
use reqwest::Method;

use super::api::{self, Query};
use super::documents::texts;
use super::image_names::if_earlier_release;
use super::output::{complain, prompt, table};
use super::{input, undo};
use crate::api::repositories::{Repositories, RepositoryDeleted, Sort};
use crate::api::undo::DeletedRepositories;
use crate::documents::signer::Signer;

/// List repositories with their sizes, delete and restore them
#[derive(Debug, clap::Subcommand)]
pub(super) enum RepositoryCommand {
    List(List),
    Delete(Delete),
    Restore(RestoreRepository),
}

/// Print repositories with their sizes, and how full each quota is
///
/// The sizes include deleted images that are kept for history. The column `shared` is the part that other repositories
/// hold as well, `growth` is since the beginning of yesterday (UTC).
#[derive(Debug, clap::Args)]
pub(super) struct List {
    /// The order of the list
    #[arg(long, value_enum, default_value_t = Sort::Name)]
    sort: Sort,

    /// List the deleted repositories that can be restored instead
    #[arg(long, conflicts_with = "sort")]
    deleted: bool,

    #[command(flatten)]
    query: Query,
}

/// Delete a repository with all its images. It can be restored within `history`
///
/// Until an upgrade from a release before 0.14 is complete, it is erased for good.
#[derive(Debug, clap::Args)]
pub(super) struct Delete {
    /// The repository
    #[arg(value_parser = input::repository)]
    repository: RepositoryName,

    /// Also delete its history, to free the space sooner. This cannot be undone, and needs the permission `admin`
    #[arg(long)]
    erase: bool,

    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,

    #[command(flatten)]
    query: Query,
}

/// Bring a deleted repository back, with its images, tags and signatures
#[derive(Debug, clap::Args)]
pub(super) struct RestoreRepository {
    /// The repository
    #[arg(value_parser = input::repository)]
    repository: RepositoryName,

    #[command(flatten)]
    query: Query,
}

impl RepositoryCommand {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        api::run(async {
            match self {
                Self::List(List { deleted: true, query, .. }) => query
                    .print(Method::GET, "/api/v1/deleted-repositories", deleted)
                    .await
                    .map(drop)
                    .map_err(if_earlier_release),
                Self::Restore(RestoreRepository { repository, query }) => undo::restore(&query, &repository).await,
                Self::List(List { sort, query, .. }) => {
                    let path = format!("/api/v1/repositories?sort={}", format!("{sort:?}").to_lowercase());
                    query.print(Method::GET, &path, list).await.map(drop)
                }
                Self::Delete(delete) => delete.run().await,
            }
        })?;
        Ok(ExitCode::SUCCESS)
    }
}

impl Delete {
    async fn run(self) -> anyhow::Result<()> {
        let name = &self.repository;
        // Whoever may delete a repository need not be allowed to read the signers.
        for text in texts(&self.query.node, Some("signer"), None).await.unwrap_or_default() {
            if let Some(signer) = Signer::parse(&text).ok().filter(|signer| signer.repository.as_ref() == Some(name)) {
                complain(format_args!(
                    "warning: {name} holds the signatures of signer/{}, which would no longer count",
                    signer.name
                ));
            }
        }
        if !self.yes {
            let deleted = self.query.node.get::<DeletedRepositories>("/api/v1/deleted-repositories").await;
            let is_kept = !self.erase && deleted.is_ok_and(|(it, _)| !it.erases);
            ensure!(is_confirmed(name, !is_kept)?, "Nothing was deleted");
        }
        // With slashes, some names would be those of other routes.
        let path = format!("/api/v1/repositories/{}?erase={}", name.as_str().replace('/', "%2F"), self.erase);
        let text = |done: &RepositoryDeleted| match &done.restorable_until {
            Some(time) => format!(
                "Deleted {name}. Until {} UTC, `flotilla repository restore {name}` brings it back.",
                minute(time)
            ),
            None if done.only_history => {
                format!("Erased what the other site has deleted from {name}. The images that it still has stay.")
            }
            None => format!("Deleted {name}. It cannot be restored."),
        };
        self.query.print(Method::DELETE, &path, text).await.map(drop)
    }
}

fn is_confirmed(name: &RepositoryName, erases: bool) -> anyhow::Result<bool> {
    let more = if erases { " and their history, for good" } else { "" };
    ensure!(std::io::stdin().is_terminal(), "Use --yes to delete {name} with all its images{more}");
    prompt(format_args!("This deletes {name} with all its images{more}. Type its name to confirm:"));
    let mut typed = String::new();
    std::io::stdin().read_line(&mut typed)?;
    Ok(typed.trim() == name.as_str())
}

fn minute(time: &str) -> String {
    format!("{time:.16}").replace('T', " ")
}

fn deleted(all: &DeletedRepositories) -> String {
    let mut table = table(["repository", "size", "deleted", "by", "kept until"]);
    for one in &all.repositories {
        let size = ByteSize(one.bytes).to_string();
        table.add_row([
            &one.repository,
            &size,
            &minute(&one.deleted_at),
            &one.deleted_by,
            &minute(&one.restorable_until),
        ]);
    }
    let more = if all.more { "\n… and more" } else { "" };
    if table.is_empty() { "No deleted repository can be restored.".to_owned() } else { table.trim_fmt() + more }
}

fn list(all: &Repositories) -> String {
    if all.quotas.is_empty() {
        return sizes(all);
    }
    let mut table = table(["quota", "used"]);
    for quota in &all.quotas {
        table.add_row([&quota.repositories, &quota.to_string()]);
    }
    format!("{}\n\n{}", sizes(all), table.trim_fmt())
}

fn sizes(all: &Repositories) -> String {
    if all.total == 0 {
        return "There are no repositories. `--deleted` lists those that can be restored.".to_owned();
    }
    let mut table = table(["repository", "size", "shared", "growth", "last push"]);
    for one in &all.repositories {
        table.add_row([
            one.repository.clone(),
            ByteSize(one.bytes).to_string(),
            ByteSize(one.shared_bytes).to_string(),
            growth(one.growth_bytes),
            one.pushed.as_deref().map_or("", |time| &time[..16]).replace('T', " "),
        ]);
    }
    let more = if all.total > all.repositories.len() as u64 { "\n… and more" } else { "" };
    let partial = if all.is_complete { "" } else { " The sizes are still being added up after an upgrade." };
    let count = if all.total == 1 { "1 repository".to_owned() } else { format!("{} repositories", all.total) };
    format!("{}{more}\n{count}, {} in total.{partial}", table.trim_fmt(), ByteSize(all.bytes))
}

/// A change of a size, such as `+1.5 GiB`.
fn growth(bytes: i64) -> String {
    match bytes {
        0 => "0 B".to_owned(),
        _ => format!("{}{}", if bytes > 0 { '+' } else { '-' }, ByteSize(bytes.unsigned_abs())),
    }
}
