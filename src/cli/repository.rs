//! `flotilla repository`: lists repositories with their sizes, deletes and restores them.

use std::io::IsTerminal as _;
use std::process::ExitCode;

use anyhow::ensure;
use bytesize::ByteSize;
use flotilla_raft::RepositoryName;
use flotilla_raft::rules::{GlobMatcher, glob};
use reqwest::Method;
use serde_json::json;

use super::api::{self, Node, Query};
use super::confirm::Consent;
use super::documents::texts;
use super::image_names::{self, if_earlier_release};
use super::output::{complain, counted, prompt, say_answer, say_empty, table, time};
use super::{input, tag, undo};
use crate::api::repositories::{Repositories, RepositoryDeleted, Sort};
use crate::api::undo::DeletedRepositories;
use crate::documents::signer::Signer;
use crate::registry::image::ImageName;
use crate::values;

const DELETED: &str = "/api/v1/deleted-repositories";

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
///
/// Example: `flotilla repository list 'team/**' --sort size`
#[derive(Debug, clap::Args)]
pub(super) struct List {
    /// Only repositories that match this glob, such as 'team/**'
    #[arg(value_name = "GLOB", value_parser = input::repositories)]
    pattern: Option<String>,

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
///
/// Example: `flotilla repository delete shop/api`
#[derive(Debug, clap::Args)]
pub(super) struct Delete {
    /// The repository
    #[arg(value_parser = image_names::whole_repository)]
    repository: ImageName,

    /// Also delete its history, to free the space sooner. This cannot be undone, and needs the permission `admin` and a name
    /// without the registry
    #[arg(long)]
    erase: bool,

    /// Only show what would be deleted
    #[arg(long)]
    dry_run: bool,

    #[command(flatten)]
    consent: Consent,

    #[command(flatten)]
    query: Query,
}

/// Bring a deleted repository back, with its images, tags and signatures
///
/// Example: `flotilla repository restore shop/api`
#[derive(Debug, clap::Args)]
pub(super) struct RestoreRepository {
    /// The repository
    #[arg(value_parser = image_names::whole_repository)]
    repository: ImageName,

    #[command(flatten)]
    query: Query,
}

impl RepositoryCommand {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        api::run(async {
            match self {
                Self::List(list) if list.deleted => list.print_deleted().await.map_err(if_earlier_release),
                Self::List(list) => list.print().await,
                Self::Restore(RestoreRepository { repository, query }) => {
                    undo::restore(&query, &existing_or_deleted(&query.node, &repository).await?).await
                }
                Self::Delete(delete) => delete.run().await,
            }
        })?;
        Ok(ExitCode::SUCCESS)
    }
}

impl List {
    async fn print(&self) -> anyhow::Result<()> {
        let mut parameters = form_urlencoded::Serializer::new(String::new());
        parameters.append_pair("sort", &format!("{:?}", self.sort).to_lowercase());
        parameters.extend_pairs(self.pattern.iter().map(|pattern| ("repository", pattern)));
        let path = format!("/api/v1/repositories?{}", parameters.finish());
        let (mut all, _): (Repositories, _) = self.query.node.get(&path).await?;

        // Earlier releases ignore the pattern.
        let wanted = self.wanted()?;
        let received = all.repositories.len();
        all.repositories.retain(|one| wanted.is_match(&one.repository));
        if all.repositories.len() < received {
            if all.total > received as u64 {
                complain(format_args!("warning: this node runs an earlier release, so only {received} were searched"));
            }
            all.total = all.repositories.len() as u64;
        }

        if all.total > 0 {
            return self.query.show(&all, |all| list(all, self.pattern.is_some()));
        }
        if !all.quotas.is_empty() && !self.query.json {
            say_answer(&all, false, quotas)?;
        }
        let reason = match &self.pattern {
            Some(pattern) => {
                format!(
                    "no repository that you may pull matches {pattern}. `team` is one repository, `team/**` all below it"
                )
            }
            None if self.query.node.has_login() => {
                "there is no repository that you may pull. `flotilla whoami` says what \
                 you may do, and --deleted lists those that can be restored"
                    .to_owned()
            }
            None => "there are no repositories. A push creates one, and --deleted lists those that can be restored"
                .to_owned(),
        };
        say_empty(&all, self.query.json, reason)
    }

    async fn print_deleted(&self) -> anyhow::Result<()> {
        let (mut all, _): (DeletedRepositories, _) = self.query.node.get(DELETED).await?;
        let wanted = self.wanted()?;
        all.repositories.retain(|one| wanted.is_match(&one.repository));
        if all.repositories.is_empty() && !all.more {
            let such = if self.pattern.is_some() { " with such a name" } else { "" };
            let reason =
                format!("there is no deleted repository{such} that you can restore. They are kept for `history`");
            return say_empty(&all, self.query.json, reason);
        }
        self.query.show(&all, deleted)
    }

    fn wanted(&self) -> anyhow::Result<GlobMatcher> {
        Ok(glob(self.pattern.as_deref().unwrap_or("**"))?)
    }
}

/// The repository of a name. A deleted one that is called exactly so comes first: a repeated deletion must not hit another.
async fn existing_or_deleted(node: &Node, name: &ImageName) -> anyhow::Result<RepositoryName> {
    if image_names::has_host(name) {
        let (deleted, _): (DeletedRepositories, _) = node.get(DELETED).await.map_err(if_earlier_release)?;
        if deleted.repositories.iter().any(|one| one.repository == name.path) {
            return Ok(name.path.parse()?);
        }
    }
    image_names::repository(node, name).await
}

impl Delete {
    async fn run(self) -> anyhow::Result<()> {
        // An erased repository leaves no trace, so the same command could otherwise erase another one the next time.
        let name = if self.erase {
            values::name::repository(&self.repository.path).map_err(anyhow::Error::msg)?
        } else {
            existing_or_deleted(&self.query.node, &self.repository).await?
        };
        self.delete(&name).await.map_err(|error| image_names::if_unknown_host(error, &name))
    }

    async fn delete(&self, name: &RepositoryName) -> anyhow::Result<()> {
        // Whoever may delete a repository need not be allowed to read the signers.
        for text in texts(&self.query.node, Some("signer"), None).await.unwrap_or_default() {
            if let Some(signer) = Signer::parse(&text).ok().filter(|signer| signer.repository.as_ref() == Some(name)) {
                complain(format_args!(
                    "warning: {name} holds the signatures of signer/{}, which would no longer count",
                    signer.name
                ));
            }
        }
        if self.dry_run {
            return self.show_plan(name).await;
        }
        if !self.consent.yes {
            let deleted = self.query.node.get::<DeletedRepositories>(DELETED).await;
            let is_kept = !self.erase && deleted.is_ok_and(|(it, _)| !it.erases);
            ensure!(is_confirmed(name, !is_kept)?, "Nothing was deleted");
        }
        // With slashes, some names would be those of other routes.
        let path = format!("/api/v1/repositories/{}?erase={}", name.as_str().replace('/', "%2F"), self.erase);
        let text = |done: &RepositoryDeleted| match &done.restorable_until {
            Some(until) => {
                format!("Deleted {name}. Until {}, `flotilla repository restore {name}` brings it back.", time(until))
            }
            None if done.only_history => {
                format!("Erased what the other site has deleted from {name}. The images that it still has stay.")
            }
            None => format!("Deleted {name}. It cannot be restored."),
        };
        self.query.print(Method::DELETE, &path, text).await.map(drop)
    }

    /// Never sends the deletion itself: earlier releases would ignore a parameter for a dry run.
    async fn show_plan(&self, name: &RepositoryName) -> anyhow::Result<()> {
        let node = &self.query.node;
        let (deleted, _): (DeletedRepositories, _) = node.get(DELETED).await.map_err(if_earlier_release)?;
        let erases_deleted = self.erase && deleted.repositories.iter().any(|one| one.repository == name.as_str());
        if !erases_deleted {
            // This fails if the repository does not exist.
            node.send(Method::GET, &format!("/v2/{name}/tags/list?stored=true&n=1"), |request| request).await?;
        }
        let tags = tag::tags_in(node, name, None).await?;
        // At a follower, whose tags cannot be deleted, --erase still drops the history.
        if !self.erase {
            tag::check_deletion(node, name, &tags).await?;
        }
        let erases = self.erase || deleted.erases;
        let fate = if erases { "It could not be restored" } else { "It could be restored within `history`" };
        let plan = json!({ "repository": name, "tags": tags, "erases": erases, "dry_run": true });
        let count = counted(tags.len(), "tag");
        self.query.show(&plan, |_| format!("This would delete {name} with all its images and {count}. {fate}."))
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

fn deleted(all: &DeletedRepositories) -> String {
    let mut table = table(["repository", "size", "deleted", "by", "kept until"]);
    for one in &all.repositories {
        let size = ByteSize(one.bytes).to_string();
        table.add_row([&one.repository, &size, &one.deleted_at, &one.deleted_by, &one.restorable_until]);
    }
    let more = if all.more { "\n… and more" } else { "" };
    table.trim_fmt() + more
}

fn list(all: &Repositories, is_filtered: bool) -> String {
    let sizes = sizes(all, is_filtered);
    if all.quotas.is_empty() { sizes } else { format!("{sizes}\n\n{}", quotas(all)) }
}

fn quotas(all: &Repositories) -> String {
    let mut table = table(["quota", "used"]);
    for quota in &all.quotas {
        table.add_row([&quota.repositories, &quota.to_string()]);
    }
    table.trim_fmt()
}

fn sizes(all: &Repositories, is_filtered: bool) -> String {
    let mut table = table(["repository", "size", "shared", "growth", "last push"]);
    for one in &all.repositories {
        table.add_row([
            one.repository.clone(),
            ByteSize(one.bytes).to_string(),
            ByteSize(one.shared_bytes).to_string(),
            growth(one.growth_bytes),
            one.pushed.clone().unwrap_or_default(),
        ]);
    }
    let more = if all.total > all.repositories.len() as u64 { "\n… and more" } else { "" };
    let partial = if all.is_complete { "" } else { " The sizes are still being added up after an upgrade." };
    let count = if all.total == 1 { "1 repository".to_owned() } else { format!("{} repositories", all.total) };
    // The total is that of all repositories.
    let total = if is_filtered { String::new() } else { format!(", {} in total", ByteSize(all.bytes)) };
    format!("{}{more}\n{count}{total}.{partial}", table.trim_fmt())
}

/// A change of a size, such as `+1.5 GiB`.
fn growth(bytes: i64) -> String {
    match bytes {
        0 => "0 B".to_owned(),
        _ => format!("{}{}", if bytes > 0 { '+' } else { '-' }, ByteSize(bytes.unsigned_abs())),
    }
}
