//! Finds the repositories that the list shows, and reads their releases.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::Duration;

use actix_web::HttpRequest;
use flotilla_raft::{RepositoryName, Tag, named_enum};
use flotilla_storage::{Digest, StorageError};

use crate::api::repositories::{SizedRepository, Sort, add_pulls, first_by};
use crate::cache::Fetcher;
use crate::http::request::query;
use crate::pages::addresses::in_query;
use crate::pages::paging::{ListPage, Paging};
use crate::pages::repository::RepositoryOrigin;
use crate::pages::search::terms::SearchTerms;
use crate::pages::ui::limited;
use crate::registry::image::ShortDigest;
use crate::registry::view::{Repository, View, is_in_path, parse_path};
use crate::trust::inspection::{About, Examiner, Inspection, Wanted, WantedRows};

/// With this many first path segments, the page asks for a path instead of offering them.
pub(super) const FOLDERS_MAX: usize = 300;

/// The most repositories on all pages of the list.
pub(super) const LISTED_MAX: usize = 100_000;

/// How long the page may read the releases of its rows. Those that it does not get to are read for the next update.
pub(super) const RELEASES_TIMEOUT: Duration = Duration::from_millis(1500);

named_enum! {
    /// The order of the list. Everything but names begins with the largest or the newest.
    /// Its name is the value of the parameter `sort`.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub(super) enum ListOrder {
        Name = "name",
        Pushed = "pushed",
        Pulls = "pulls",
        Size = "size",
        Growth = "growth",
    }
}

impl ListOrder {
    fn key(self, one: &SizedRepository) -> (Reverse<i128>, Reverse<Option<String>>, String) {
        let amount = match self {
            Self::Name | Self::Pushed => 0,
            Self::Pulls => i128::from(one.pulls.unwrap_or(0)),
            Self::Size => i128::from(one.present_bytes()),
            Self::Growth => i128::from(one.growth_bytes),
        };
        let pushed = if self == Self::Pushed { one.pushed.clone() } else { None };
        (Reverse(amount), Reverse(pushed), one.repository.clone())
    }
}

/// What a request for the list asks for.
#[derive(Clone)]
pub(super) struct ListQuery {
    /// In lower case.
    pub(super) search: String,
    /// Empty for all repositories.
    pub(super) path: String,
    pub(super) order: ListOrder,
    paging: Paging,
}

/// A page of the list.
pub(super) struct RepositoryList {
    pub(super) rows: Vec<RepositoryRow>,
    pub(super) page: ListPage,
    /// How many repositories match, including those beyond [`LISTED_MAX`].
    pub(super) total: u64,
    /// The first path segments, each with its number of repositories.
    pub(super) folders: BTreeMap<String, u64>,
    /// Whether some descriptions or digests were not searched.
    pub(super) is_partial: bool,
}

pub(super) struct RepositoryRow {
    pub(super) sized: SizedRepository,
    pub(super) origin: RepositoryOrigin,
    pub(super) release: RowRelease,
    /// The manifest that was found, if the search is for a digest.
    pub(super) manifest: Option<Digest>,
}

/// What is known about the release of a repository.
pub(super) enum RowRelease {
    Read {
        tag: Tag,
        about: About,
        image: Box<Inspection>,
    },
    NoTags,
    /// There was no time to read it.
    Unread,
    /// Reading it has failed.
    Unreadable,
}

impl ListQuery {
    pub(super) fn of(request: &HttpRequest) -> Self {
        let sort = query(request, "sort").unwrap_or_default();
        Self {
            search: query(request, "search").unwrap_or_default().trim().to_lowercase(),
            path: parse_path(limited(&query(request, "path").unwrap_or_default())),
            order: ListOrder::ALL.into_iter().find(|order| sort == order.name()).unwrap_or(ListOrder::Name),
            paging: Paging::of(request),
        }
    }

    /// The address of the first page in an order.
    pub(super) fn address(&self, order: ListOrder) -> String {
        format!("/?sort={}&search={}&path={}", order.name(), in_query(&self.search), in_query(&self.path))
    }

    /// `described` has the repositories whose descriptions match, and whether all were searched.
    pub(super) fn read(
        &self,
        examiner: &Examiner,
        view: &View,
        fetcher: &Fetcher,
        (described, mut is_complete): (HashSet<RepositoryName>, bool),
        now_ms: u64,
    ) -> Result<RepositoryList, StorageError> {
        let search = self.search.as_str();
        let mut manifests = HashMap::new();
        if let Some(digest) = ShortDigest::parse_loosely(search) {
            let found;
            (found, is_complete) = view.manifests_beginning(&self.path, &digest)?;
            manifests.extend(found.into_iter().map(|(repository, manifest)| (repository.name().clone(), manifest)));
        }
        let mut terms = SearchTerms::of(search.split('@').next().unwrap_or_default());
        terms.keep_known_path(view)?;
        let can_be_name = !search.starts_with("sha256:") && !search.starts_with('@');
        let folders = RefCell::new(BTreeMap::new());
        let is_wanted = |name: &RepositoryName| {
            count_in_folder(&mut folders.borrow_mut(), name);
            if !is_in_path(name, &self.path) {
                return false;
            }
            if can_be_name && terms.is_repository(name.as_str()) {
                return true;
            }
            manifests.contains_key(name) || described.contains(name)
        };
        let (all, total) = self.sorted(view, now_ms, is_wanted)?;
        let page = self.paging.find(&all, |one| self.order.key(one));
        let mut found = page.rows(&all).to_vec();
        add_pulls(view, &mut found, now_ms)?;
        let mut folders = folders.into_inner();
        count_namesakes(&mut folders, view)?;

        let mut rows = Vec::new();
        for sized in found {
            let Some(repository) = sized.repository.parse().ok().and_then(|name| view.repository(name)) else {
                continue;
            };
            rows.push(RepositoryRow {
                sized,
                origin: RepositoryOrigin::of(fetcher, view.client(), &repository)?,
                release: RowRelease::of(examiner, &repository),
                manifest: manifests.get(repository.name()).copied(),
            });
        }
        Ok(RepositoryList { rows, page, total, folders, is_partial: !is_complete })
    }

    /// The first [`LISTED_MAX`] wanted repositories, and the number of all.
    fn sorted(
        &self,
        view: &View,
        now_ms: u64,
        is_wanted: impl Fn(&RepositoryName) -> bool,
    ) -> Result<(Vec<SizedRepository>, u64), StorageError> {
        let sort = match self.order {
            ListOrder::Name => Sort::Name,
            ListOrder::Pushed | ListOrder::Pulls => Sort::Pushed,
            ListOrder::Size => Sort::Size,
            ListOrder::Growth => Sort::Growth,
        };
        let sizes = |after: Option<&RepositoryName>, count| view.repository_sizes(after, count);
        let (mut found, total) = first_by(sizes, now_ms, None, LISTED_MAX, is_wanted, sort)?;
        // Pulls are not stored with the sizes, so they take a read for each repository.
        if self.order == ListOrder::Pulls {
            add_pulls(view, &mut found, now_ms)?;
        }
        found.sort_by_cached_key(|one| self.order.key(one));
        Ok((found, total))
    }
}

impl RowRelease {
    fn of(examiner: &Examiner, repository: &Repository) -> Self {
        // One damaged repository must not take the start page with it.
        Self::read(examiner, repository).unwrap_or_else(|error| {
            tracing::warn!(repository = repository.name().as_str(), %error, "cannot read the release of a repository");
            Self::Unreadable
        })
    }

    fn read(examiner: &Examiner, repository: &Repository) -> Result<Self, StorageError> {
        if !examiner.has_time() {
            return Ok(Self::Unread);
        }
        let Some((tag, record)) = examiner.release(repository)? else { return Ok(Self::NoTags) };
        let about = examiner.about(repository.name(), &record.digest);
        let image = examiner.inspect(repository, Some(&tag), record.digest, Wanted::Newest, &WantedRows::default())?;
        Ok(Self::Read { tag, about, image: Box::new(image) })
    }
}

/// Counts a repository for its first path segment.
fn count_in_folder(folders: &mut BTreeMap<String, u64>, repository: &RepositoryName) {
    let Some((first, _)) = repository.as_str().split_once('/') else { return };
    if let Some(count) = folders.get_mut(first) {
        *count += 1;
    } else if folders.len() < FOLDERS_MAX {
        folders.insert(first.to_owned(), 1);
    }
}

/// Counts the repositories that have the name of a folder, because they are in its path as well.
fn count_namesakes(folders: &mut BTreeMap<String, u64>, view: &View) -> Result<(), StorageError> {
    for (folder, count) in folders {
        if let Some(repository) = folder.parse().ok().and_then(|name| view.repository(name))
            && repository.exists()?
        {
            *count += 1;
        }
    }
    Ok(())
}
