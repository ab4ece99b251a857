//! `flotilla repository`: lists repositories with their sizes, deletes and restores them.

use std::io::IsTerminal as _;
use std::process::ExitCode;

use anyhow::{Context as _, ensure};
use bytesize::ByteSize;
use flotilla_raft::RepositoryName;
use flotilla_raft::pull_counts::COUNTED_DAYS;
use flotilla_raft::rules::{GlobMatcher, glob};
use reqwest::Method;
use serde_json::json;

use super::image_names::{self};
use super::options::{Consent, Query};
use super::preview::warn_of_deletions;
use super::{space, tag, undo, unused};
use crate::api::follows::FollowList;
use crate::api::repositories::{Repositories, RepositoryDeleted, Sort, size_of_paths};
use crate::api::undo::{DeletedRepositories, RestorableRepository};
use crate::client::api::{self, Node};
use crate::registry::image::ImageName;
use crate::registry::maintenance::PlannedDeletion;
use crate::terminal::output::{complain, counted, prompt, say_answer, say_empty, table, time};
use crate::values::timestamp::whole_days;

const DELETED: &str = "/api/v1/deleted-repositories";

/// List repositories, see what takes their space, delete and restore them
#[derive(Debug, clap::Subcommand)]
pub(super) enum RepositoryCommand {
    List(List),
    Space(space::Space),
    Delete(Delete),
    Restore(RestoreRepository),
}

/// Print repositories with their sizes and pulls, and how full each quota is
///
/// The column `size` leaves out the `deleted` images that are kept for history. `shared` is the part of both that other
/// repositories hold as well, and needs the permission `audit`. `growth` is since the beginning of yesterday (UTC), and `pulls` are those
/// of the last 30 days.
///
/// Example: `flotilla repository list 'team/**' --sort size`
#[derive(Debug, clap::Args)]
pub(super) struct List {
    /// Only repositories that match this glob, such as 'team/**'
    #[arg(value_name = "GLOB", value_parser = image_names::pattern)]
    pattern: Option<String>,

    /// The order of the list
    #[arg(long, value_enum, default_value_t = Sort::Name)]
    sort: Sort,

    /// List the deleted repositories that can be restored instead
    #[arg(long, conflicts_with = "sort")]
    deleted: bool,

    /// List the images that nobody has pulled or pushed for 30 days and that nothing runs instead. Fails if that is not known
    #[arg(long, conflicts_with_all = ["sort", "deleted"])]
    unused: bool,

    #[command(flatten)]
    query: Query,
}

/// Delete a repository with all its images. It can be restored within `history`
///
/// Example: `flotilla repository delete shop/api`
#[derive(Debug, clap::Args)]
pub(super) struct Delete {
    /// The repository
    #[arg(value_parser = image_names::whole_repository)]
    repository: ImageName,

    /// Also delete its history, to free the space sooner. This cannot be undone, and needs the permission `admin`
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

    /// Only show which deletion would be taken back
    #[arg(long)]
    dry_run: bool,

    #[command(flatten)]
    query: Query,
}

impl RepositoryCommand {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        api::run(async {
            match self {
                Self::List(list) => list.run().await,
                Self::Space(space) => space.run().await,
                Self::Restore(restore) => restore.run().await,
                Self::Delete(delete) => delete.run().await,
            }
        })?;
        Ok(ExitCode::SUCCESS)
    }
}

impl List {
    async fn run(mut self) -> anyhow::Result<()> {
        if let Some(pattern) = &self.pattern {
            self.pattern = Some(image_names::local_pattern(&self.query.node, pattern).await?);
        }
        if self.unused {
            return unused::print(&self.query, self.pattern.as_deref()).await;
        }
        if self.deleted { self.print_deleted().await } else { self.print().await }
    }

    async fn print(&self) -> anyhow::Result<()> {
        let mut parameters = form_urlencoded::Serializer::new(String::new());
        parameters.append_pair("sort", &format!("{:?}", self.sort).to_lowercase());
        parameters.extend_pairs(self.pattern.iter().map(|pattern| ("repository", pattern)));
        let path = format!("/api/v1/repositories?{}", parameters.finish());
        let (all, _): (Repositories, _) = self.query.node.get(&path).await?;

        if all.total > 0 {
            return self.query.show(&all, |all| list(all, self.pattern.is_some()));
        }
        if !all.quotas.is_empty() && !self.query.json && self.pattern.is_none() {
            say_answer(&all, false, |all| space::quotas(&all.quotas))?;
        }
        let reason = match &self.pattern {
            Some(pattern) => {
                let hint = image_names::hint_at_host(pattern).map(|hint| format!("; {hint}"));
                let hint = hint.unwrap_or_else(|| ". `team` is one repository, `team/**` all below it".to_owned());
                format!("no repository that you may pull matches {pattern}{hint}")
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

/// The repository of a name, which may be a deleted one.
async fn existing_or_deleted(node: &Node, name: &ImageName) -> anyhow::Result<RepositoryName> {
    let found = image_names::repository_to_change(node, name).await;
    if found.is_err() && last_deletion(node, &name.path).await.is_ok_and(|deletion| deletion.is_some()) {
        return Ok(name.path.parse()?);
    }
    found
}

/// The last deletion of a repository, if the client can restore it.
async fn last_deletion(node: &Node, name: &str) -> anyhow::Result<Option<RestorableRepository>> {
    let mut path = DELETED.to_owned();
    loop {
        let (page, _): (DeletedRepositories, _) = node.get(&path).await?;
        match page.repositories.last() {
            Some(last) if page.more && last.repository.as_str() < name => {
                path = format!("{DELETED}?after={}", last.repository)
            }
            _ => return Ok(page.repositories.into_iter().find(|one| one.repository == name)),
        }
    }
}

impl RestoreRepository {
    async fn run(self) -> anyhow::Result<()> {
        let node = &self.query.node;
        let name = existing_or_deleted(node, &self.repository).await?;
        if !self.dry_run {
            return undo::restore(&self.query, &name).await;
        }
        tag::check_changeable(node, &name).await?;
        let deletion = last_deletion(node, name.as_str()).await?.with_context(|| {
            format!("{name} is not among the deleted repositories: `flotilla repository list --deleted` shows those that are kept")
        })?;
        let plan =
            json!({ "repository": name, "bytes": deletion.bytes, "deleted_at": deletion.deleted_at, "dry_run": true });
        let size = ByteSize(deletion.bytes);
        self.query.show(&plan, |_| {
            format!("This would restore {name} ({size}), which was deleted at {}.", time(&deletion.deleted_at))
        })?;
        complain("note: a dry run does not check which tags were pushed since and would stay as they are");
        Ok(())
    }
}

impl Delete {
    async fn run(self) -> anyhow::Result<()> {
        let name = if self.erase {
            existing_or_deleted(&self.query.node, &self.repository).await?
        } else {
            image_names::repository_to_change(&self.query.node, &self.repository).await?
        };
        self.delete(&name).await.map_err(|error| image_names::if_unknown_host(error, &name))
    }

    async fn delete(&self, name: &RepositoryName) -> anyhow::Result<()> {
        let deletion = PlannedDeletion { erases: self.erase, ..PlannedDeletion::default() };
        warn_of_deletions(&self.query.node, [(name.clone(), deletion)].into()).await;
        if self.dry_run {
            return self.show_plan(name).await;
        }
        if !self.consent.yes {
            ensure!(is_confirmed(name, self.erase)?, "Nothing was deleted");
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

    /// Says what the deletion would do.
    async fn show_plan(&self, name: &RepositoryName) -> anyhow::Result<()> {
        let node = &self.query.node;
        let erases_deleted = self.erase && last_deletion(node, name.as_str()).await?.is_some();
        if !erases_deleted {
            // This fails if the repository does not exist.
            node.send(Method::GET, &format!("/v2/{name}/tags/list?stored=true&n=1"), |request| request).await?;
        }
        if let Err(refusal) = tag::check_changeable(node, name).await {
            let is_followed = self.erase && refusal.to_string().ends_with("(DENIED)") && is_replica(node).await?;
            return if is_followed { self.show_plan_at_replica(name) } else { Err(refusal) };
        }
        let tags = Vec::from_iter(tag::tags_in(node, name).await?.iter().map(|one| one.tag.to_string()));
        tag::check_deletion(node, name, &tags).await?;
        let fate = if self.erase { "It could not be restored" } else { "It could be restored within `history`" };
        let plan = json!({ "repository": name, "tags": tags, "erases": self.erase, "dry_run": true });
        let count = counted(tags.len(), "tag");
        self.query.show(&plan, |_| format!("This would delete {name} with all its images and {count}. {fate}."))?;
        let permission = if self.erase { ", or whether you have the permission `admin`" } else { "" };
        complain(format_args!("note: a dry run does not check whether an image is blocked{permission}"));
        Ok(())
    }

    /// The tags of a followed repository cannot be deleted, but --erase still drops its history.
    fn show_plan_at_replica(&self, name: &RepositoryName) -> anyhow::Result<()> {
        let plan = json!({ "repository": name, "tags": [], "erases": true, "only_history": true, "dry_run": true });
        self.query.show(&plan, |_| {
            format!("This would only erase what the other site has deleted from {name}. The images that it still has would stay.")
        })?;
        complain(
            "note: this is refused if the other site has deleted nothing there, if an image is blocked, or if you are not an \
             administrator of this site. A dry run does not check that",
        );
        Ok(())
    }
}

/// Whether this site has repositories that are read-only because of another site.
async fn is_replica(node: &Node) -> anyhow::Result<bool> {
    let (list, _): (FollowList, _) = node.get("/api/v1/follows").await?;
    Ok(list.follows.iter().any(|follow| !follow.takes_pushes))
}

fn is_confirmed(name: &RepositoryName, erases: bool) -> anyhow::Result<bool> {
    let more = if erases { " and their history, for good" } else { "" };
    ensure!(
        std::io::stdin().is_terminal(),
        "Nothing was deleted, because this needs a confirmation, and there is no terminal to ask in: add --yes to delete {name} \
         with all its images{more}"
    );
    let question = format!("This deletes {name} with all its images{more}. Type its name to confirm:");
    Ok(prompt(question, std::io::stdin().lock())? == name.as_str())
}

fn deleted(all: &DeletedRepositories) -> String {
    let mut table = table(["repository", "size", "deleted", "by", "kept until"]).optional(&["deleted", "size"]);
    for one in &all.repositories {
        let size = ByteSize(one.bytes).to_string();
        table.add_row([&one.repository, &size, &one.deleted_at, &one.deleted_by, &one.restorable_until]);
    }
    let more = if all.more { "\n… and more" } else { "" };
    table.trim_fmt() + more
}

fn list(all: &Repositories, is_filtered: bool) -> String {
    let mut parts = vec![sizes(all, is_filtered)];
    if !all.paths.is_empty() {
        parts.push(paths(all));
    }
    if !all.quotas.is_empty() {
        parts.push(space::quotas(&all.quotas));
    }
    parts.join("\n\n")
}

fn paths(all: &Repositories) -> String {
    let mut table = table(["your path", "repositories", "size"]);
    for path in &all.paths {
        table.add_row([path.path.clone(), path.repositories.to_string(), size_of_paths([path])]);
    }
    table.trim_fmt()
}

fn sizes(all: &Repositories, is_filtered: bool) -> String {
    let mut table = if all.hides_sharing {
        table(["repository", "size", "growth", "pulls", "last push", "deleted"])
    } else {
        table(["repository", "size", "shared", "growth", "pulls", "last push", "deleted"])
    };
    table = table.optional(&["shared", "last push", "growth"]);
    for one in &all.repositories {
        let mut row = vec![one.repository.clone(), ByteSize(one.present_bytes()).to_string()];
        if !all.hides_sharing {
            row.push(ByteSize(one.shared_bytes).to_string());
        }
        row.push(growth(one.growth_bytes));
        row.push(one.pulls.map_or("-".to_owned(), |pulls| pulls.to_string()));
        row.push(one.pushed.clone().unwrap_or_default());
        row.push(ByteSize(one.deleted_bytes).to_string());
        table.add_row(row);
    }
    let more = if all.total > all.repositories.len() as u64 { "\n… and more" } else { "" };
    let partial = if all.is_complete { "" } else { " The sizes are still being added up after an upgrade." };
    let count = if all.total == 1 { "1 repository".to_owned() } else { format!("{} repositories", all.total) };
    // The total is that of all repositories.
    let total = if is_filtered { String::new() } else { format!(", {} in total", ByteSize(all.bytes)) };
    let is_sum = all.hides_sharing && !is_filtered && all.total > 1;
    let sharing = if is_sum { " What repositories share counts in each of them." } else { "" };
    let period = match all.counted_days {
        COUNTED_DAYS => String::new(),
        // The node counts a day that has begun.
        days => format!(" Pulls are only known for {}.", whole_days(days.saturating_sub(1))),
    };
    format!("{}{more}\n{count}{total}.{sharing}{partial}{period}", table.trim_fmt())
}

/// A change of a size, such as `+1.5 GiB`.
fn growth(bytes: i64) -> String {
    match bytes {
        0 => "0 B".to_owned(),
        _ => format!("{}{}", if bytes > 0 { '+' } else { '-' }, ByteSize(bytes.unsigned_abs())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_says_what_its_figures_leave_out() {
        let mut all = Repositories { total: 2, is_complete: true, counted_days: 1, ..Repositories::default() };
        let text = sizes(&all, false);
        assert!(text.contains("shared") && !text.contains("in each of them"), "{text}");
        assert!(text.ends_with("Pulls are only known for less than a day."), "{text}");

        all.hides_sharing = true;
        let text = sizes(&all, false);
        assert!(!text.contains("shared") && text.contains("counts in each of them"), "{text}");
    }
}
