//! `flotilla repository space`: says what takes the space of a path.

use bytesize::ByteSize;

use super::image_names;
use super::options::Query;
use crate::api::space::{QuotaUse, RepositorySpace, SpaceReport};
use crate::terminal::output::{facts, say_empty, table};

/// Print what takes the space of a repository or a path: tagged, untagged and deleted images
///
/// A layer that several images share counts once, as it does for a quota. To see what a deletion would free, and when, add
/// --dry-run to `tag delete` or `repository delete`.
///
/// Example: `flotilla repository space team`
#[derive(Debug, clap::Args)]
pub(super) struct Space {
    /// A repository, or the path of several
    path: String,

    #[command(flatten)]
    query: Query,
}

impl Space {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        let path = image_names::local_pattern(&self.query.node, &self.path).await?;
        let parameters = form_urlencoded::Serializer::new(String::new()).append_pair("path", &path).finish();
        let (report, _): (SpaceReport, _) = self.query.node.get(&format!("/api/v1/space?{parameters}")).await?;
        if report.repositories.is_empty() && report.quotas.is_empty() {
            let reason = format!("no repository that you may pull is called {}, or lies below it", report.path);
            return say_empty(&report, self.query.json, reason);
        }
        self.query.show(&report, text)
    }
}

fn text(report: &SpaceReport) -> String {
    let parts =
        report.parts().into_iter().map(|part| (part.name, format!("{}. {}", ByteSize(part.bytes), part.explanation)));
    let mut sections = vec![facts(&Vec::from_iter(parts))];
    if !report.quotas.is_empty() {
        sections.push(format!("{}\n{}", quotas(&report.quotas), QuotaUse::ALLOWANCE));
    }
    if report.repositories.iter().any(|one| one.repository != report.path) {
        sections.push(repositories(&report.repositories));
    }
    if !report.is_complete {
        sections.push(SpaceReport::INCOMPLETE.to_owned());
    }
    sections.join("\n\n")
}

/// The table of some quotas.
pub(super) fn quotas(quotas: &[QuotaUse]) -> String {
    let mut table = table(["quota", "used", "allowance for deletions"]);
    for quota in quotas {
        table.add_row([quota.name(), quota.to_string(), quota.allowance()]);
    }
    table.trim_fmt()
}

fn repositories(repositories: &[RepositorySpace]) -> String {
    let mut table =
        table(["repository", "tagged", "untagged", "deleted", "unfinished pushes"]).optional(&["unfinished pushes"]);
    for RepositorySpace { repository, space } in repositories {
        let sizes = [space.tagged_bytes, space.untagged_bytes, space.deleted_bytes, space.unfinished_bytes];
        table.add_row([repository.clone()].into_iter().chain(sizes.map(|bytes| ByteSize(bytes).to_string())));
    }
    format!("{}\n{}", table.trim_fmt(), SpaceReport::SHARING)
}
