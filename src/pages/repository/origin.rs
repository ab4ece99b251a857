//! Where the images of a repository come from, if clients do not push them.

use flotilla_storage::StorageError;
use maud::{Markup, html};

use crate::access::Client;
use crate::cache::Fetcher;
use crate::documents::access::Permission;
use crate::pages::ui::{self, Icon, Tone};
use crate::registry::view::Repository;

/// How images get into a repository.
pub(in crate::pages) enum RepositoryOrigin {
    Pushed,
    /// They are fetched from an upstream. Its name is only for clients that may audit, or that a push would tell.
    Cached {
        upstream: Option<String>,
    },
    /// They are copied from another site.
    Followed,
}

impl RepositoryOrigin {
    pub(in crate::pages) fn of(
        fetcher: &Fetcher,
        client: &Client,
        repository: &Repository,
    ) -> Result<Self, StorageError> {
        let name = repository.name();
        if let Some(upstream) = fetcher.upstream_of(name)? {
            let may_know = client.may(Permission::Audit, None) || client.may(Permission::Push, Some(name));
            return Ok(Self::Cached { upstream: may_know.then_some(upstream) });
        }
        Ok(if repository.is_read_only_copy()? { Self::Followed } else { Self::Pushed })
    }

    /// A few words to stand beside the name.
    pub(in crate::pages) fn badge(&self) -> Markup {
        match self {
            Self::Pushed => html! {},
            Self::Cached { upstream: Some(name) } => {
                ui::badge(Tone::Info, Some(Icon::Cache), format!("Cache of {name}"))
            }
            Self::Cached { upstream: None } => ui::badge(Tone::Info, Some(Icon::Cache), "Cache"),
            Self::Followed => ui::badge(Tone::Info, Some(Icon::Copy), "Read-only copy"),
        }
    }

    /// What it means for those who use the repository.
    pub(super) fn notice(&self) -> Markup {
        let sentences = match self {
            Self::Pushed => return html! {},
            Self::Cached { upstream } => format!(
                "This repository keeps the images that were pulled through it from {}. Nobody may push here.",
                upstream.as_deref().unwrap_or("another registry")
            ),
            Self::Followed => {
                "This repository is copied from another site. Push and delete its images there.".to_owned()
            }
        };
        ui::note(Tone::Info, sentences)
    }
}
