//! Tells two pipelines apart that use the same name for their source, so that neither deletes the documents of the other.
//!
//! Their documents do not tell: both may declare the same one. So a second comment in each stored document describes the pipeline
//! that has added it. docs/reference/documents-and-hooks.md has the rule.

use std::fmt;
use std::path::Path;

use flotilla_raft::{DocumentKind, DocumentName, Registry};
use flotilla_storage::StorageError;
use serde::{Deserialize, Serialize};

use super::ChangeError;
use super::source::{CHART_SOURCE, SOURCE_COMMENT, SyncPlan, has_source, source_in, text_in_force};
use super::{DOCUMENT_MAX, Document};
use crate::values::escape;
use crate::values::text::first_of;

/// The most documents that a refusal names.
const NAMED_MAX: usize = 5;

/// The longest repository or path that is recorded, in bytes.
const PLACE_MAX: usize = 500;

/// Who runs `apply --prune`, and on which files.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Pipeline {
    /// Empty without a login.
    #[serde(skip_serializing_if = "String::is_empty")]
    account: String,
    /// The Git repository of the files, such as `acme/platform`.
    #[serde(skip_serializing_if = "Option::is_none")]
    repository: Option<String>,
    /// The path of the files in that repository, or else their absolute path. `None` for a pipe and for earlier clients.
    #[serde(skip_serializing_if = "Option::is_none")]
    path: Option<String>,
}

/// Whether two runs belong to one pipeline.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PipelineMatch {
    Same,
    Unknown,
    Other,
}

/// A run of a pipeline.
pub(crate) struct PipelineRun<'a> {
    pub(crate) source: &'a str,
    pub(crate) pipeline: &'a Pipeline,
    /// Whether its deletions have been confirmed.
    pub(crate) is_forced: bool,
    /// Whether it declares `[]`, which says that everything is to be deleted.
    pub(crate) declares_none: bool,
}

impl Pipeline {
    pub(crate) fn new(account: &str, repository: Option<&str>, path: Option<&str>) -> Self {
        let account = account.to_owned();
        if repository.into_iter().chain(path).any(|text| text.len() > PLACE_MAX) {
            return Self { account, ..Self::default() };
        }
        Self { account, repository: repository.map(str::to_owned), path: path.map(str::to_owned) }
    }

    fn compare(&self, other: &Self) -> PipelineMatch {
        if self.repository.is_some() && other.repository.is_some() {
            let is_same = self.repository == other.repository && self.path == other.path;
            return if is_same { PipelineMatch::Same } else { PipelineMatch::Other };
        }
        if self.account != other.account {
            return PipelineMatch::Other;
        }
        let (Some(own_path), Some(other_path)) = (&self.path, &other.path) else { return PipelineMatch::Unknown };
        // A number in a path may be that of a build, or that of a pipeline.
        if without_digits(last_name(own_path)) != without_digits(last_name(other_path)) {
            PipelineMatch::Other
        } else if own_path == other_path {
            PipelineMatch::Same
        } else {
            PipelineMatch::Unknown
        }
    }
}

impl fmt::Display for Pipeline {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.repository, &self.path) {
            (Some(repository), Some(path)) => write!(formatter, "{path} in the repository {repository}")?,
            (None, Some(path)) => formatter.write_str(path)?,
            (_, None) => formatter.write_str("an unknown place")?,
        }
        if self.account.is_empty() { Ok(()) } else { write!(formatter, " (as {})", self.account) }
    }
}

impl PipelineRun<'_> {
    /// Refuses deletions that suggest a second pipeline with the same source. `is_copy` says which documents are being copied from
    /// another site. Does blocking I/O.
    pub(crate) fn check_deletions(
        &self,
        registry: &Registry,
        plan: &SyncPlan,
        is_copy: impl Fn(&DocumentName) -> bool,
    ) -> Result<(), ChangeError> {
        // A registry has only one chart, and that has no way to confirm a deletion.
        if self.is_forced || plan.deleted.is_empty() || self.source == CHART_SOURCE {
            return Ok(());
        }
        let Some(reason) = self.objection(registry, plan, is_copy)? else { return Ok(()) };
        let confirmation = if self.pipeline.path.is_none() {
            "run this with --force-prune, or use `flotilla delete` first. Each rename needs this option, unless the files \
             are in a directory"
        } else {
            "run this once with --force-prune, or use `flotilla delete` first"
        };
        let about_tokens = if plan.deleted.iter().any(|name| name.kind() == DocumentKind::Robot) {
            ". The tokens of a deleted robot are revoked for good, unless the same run moves them to another robot"
        } else {
            ""
        };
        Err(ChangeError::invalid(format!(
            "nothing was changed: {reason}. Check that --file names all documents of the source. If another pipeline \
             uses this source, give each a --source of its own. If the deletion is intended, {confirmation}{about_tokens}"
        )))
    }

    /// Adds the comment about its pipeline to each document of a plan. Does blocking I/O.
    pub(crate) fn record(&self, registry: &Registry, plan: &mut SyncPlan) -> Result<(), StorageError> {
        if self.source == CHART_SOURCE {
            return Ok(());
        }
        // A pipeline that has moved only has to confirm its first deletion.
        let takes_over = self.is_forced && !plan.deleted.is_empty();
        for document in plan.put.iter_mut().filter(|document| has_source(&document.name)) {
            let recorded = self.recorded(registry, &document.name)?;
            let pipeline = match &recorded {
                // Otherwise, a path that changes with each build would make new revisions.
                Some(recorded) if !takes_over && (recorded.path.is_some() || self.pipeline.path.is_none()) => recorded,
                _ => self.pipeline,
            };
            let Ok(json) = serde_json::to_string(pipeline) else { continue };
            let line = format!("{}{}\n", comment(&document.name), escape::line(&json));
            if *pipeline != Pipeline::default() && document.text.len() + line.len() <= DOCUMENT_MAX {
                document.text.push_str(&line);
            }
        }
        Ok(())
    }

    /// Why the deletions of a plan need a confirmation.
    fn objection(
        &self,
        registry: &Registry,
        plan: &SyncPlan,
        is_copy: impl Fn(&DocumentName) -> bool,
    ) -> Result<Option<String>, StorageError> {
        let source = self.source;
        let deleted = first_of(&plan.deleted, NAMED_MAX);
        let mut is_in_doubt = false;
        for name in &plan.deleted {
            let recorded = self.recorded(registry, name)?;
            match recorded.map(|earlier| (self.pipeline.compare(&earlier), earlier)) {
                Some((PipelineMatch::Same, _)) => {}
                Some((PipelineMatch::Unknown, _)) | None => is_in_doubt = true,
                Some((PipelineMatch::Other, earlier)) => {
                    return Ok(Some(format!(
                        "this would delete {deleted}. The source {source} got {name} from {earlier}, but this run comes \
                         from {}",
                        self.pipeline
                    )));
                }
            }
        }
        if self.declares_none {
            return Ok(None);
        }

        let mut keeps = false;
        let mut added = Vec::new();
        for Document { name, .. } in plan.put.iter().filter(|document| has_source(&document.name)) {
            // What came from a source with this name at another site does not count as an earlier run.
            if self.own_text(registry, name)?.is_some() {
                keeps = true;
            } else if !is_copy(name) {
                added.push(name.clone());
            }
        }
        // Only the pipeline of an account has its secret.
        let passes_secret_on = !plan.renamed.is_empty();
        if !keeps && !passes_secret_on {
            return Ok(Some(format!(
                "the source {source} has had other documents so far, and this would delete {deleted}"
            )));
        }
        if is_in_doubt && !added.is_empty() && !passes_secret_on {
            let has_only_path = self.pipeline.repository.is_none() && self.pipeline.path.is_some();
            let hint = if has_only_path { " (without a Git checkout, the path has to stay the same)" } else { "" };
            return Ok(Some(format!(
                "this would add {} and delete {deleted}, and nothing shows that the earlier runs of the source {source} \
                 came from the same place{hint}",
                first_of(&added, NAMED_MAX)
            )));
        }
        Ok(plan.deleted.iter().find(|name| is_default(name)).map(|name| {
            format!(
                "this would delete {name}, which the whole registry depends on, because the source {source} no longer has it"
            )
        }))
    }

    /// The pipeline that has added a document to this source, if that is known.
    fn recorded(&self, registry: &Registry, name: &DocumentName) -> Result<Option<Pipeline>, StorageError> {
        let text = self.own_text(registry, name)?.unwrap_or_default();
        let comment = comment(name);
        let json = text.lines().find_map(|line| line.strip_prefix(&comment));
        Ok(json.and_then(|json| serde_json::from_str(json).ok()))
    }

    /// The current text of a document, if it belongs to this source.
    fn own_text(&self, registry: &Registry, name: &DocumentName) -> Result<Option<String>, StorageError> {
        Ok(text_in_force(registry, name)?.filter(|text| source_in(name, text).as_deref() == Some(self.source)))
    }
}

/// What precedes the pipeline. Every release removes a line with this beginning along with the source.
fn comment(name: &DocumentName) -> String {
    format!("{SOURCE_COMMENT}{name} got it from ")
}

/// Whether it is the document without a name of the settings, the access rules or the retention rules.
fn is_default(name: &DocumentName) -> bool {
    let kind = name.kind();
    matches!(kind, DocumentKind::Settings | DocumentKind::Access | DocumentKind::Retention)
        && *name == DocumentName::default_of(kind)
}

fn last_name(path: &str) -> &str {
    Path::new(path).file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

fn without_digits(text: &str) -> String {
    text.replace(|letter: char| letter.is_ascii_digit(), "")
}

#[cfg(test)]
mod tests {
    use super::PipelineMatch::{Other, Same, Unknown};
    use super::*;

    #[test]
    fn git_decides_and_otherwise_the_account_and_the_path() {
        let git = |account, repository, path| Pipeline::new(account, Some(repository), Some(path));
        let folder = |account, path| Pipeline::new(account, None, Some(path));
        let piped = |account| Pipeline::new(account, None, None);
        for (one, other, wanted) in [
            (git("a", "acme/one", "registry"), git("b", "acme/one", "registry"), Same),
            (git("a", "acme/one", "registry"), git("a", "acme/two", "registry"), Other),
            (git("a", "acme/one", "team1"), git("a", "acme/one", "team2"), Other),
            (git("a", "acme/one", "registry"), folder("a", "/registry"), Unknown),
            (folder("a", "/_work/1/a/registry"), folder("a", "/_work/1/a/registry"), Same),
            (folder("a", "/_work/1/a/registry"), folder("a", "/_work/2/a/registry"), Unknown),
            (folder("a", "/registry"), folder("b", "/registry"), Other),
            (folder("a", "/ci/platform"), folder("a", "/ci/shop"), Other),
            (folder("a", "/platform/registry"), folder("a", "/shop/registry"), Unknown),
            (folder("a", "/ci/team1"), folder("a", "/ci/team2"), Unknown),
            (piped("a"), piped("a"), Unknown),
            (piped("a"), piped("b"), Other),
        ] {
            assert_eq!(one.compare(&other), wanted, "{one} and {other}");
            assert_eq!(other.compare(&one), wanted, "{other} and {one}");
        }
    }
}
