//! Joins the index of images with what runs.

use flotilla_storage::Digest;

use super::Node;
use crate::admission::workloads::Patience;
use crate::http::error::HttpError;
use crate::http::freshness::Freshness;
use crate::registry::image::{ImageName, Pointer};
use crate::registry::view::{Repository, View};
use crate::trust::inspection::index::{AnswerPage, Lineage, Question, SearchScope, Searcher};

/// How many of the images that are built on a base are listed with it.
const DERIVED_MAX: usize = 10;

impl Node {
    /// Runs `work` with the images in a path that have a tag or run, as far as the client may see them.
    pub(crate) async fn search<T: Send + 'static>(
        &self,
        view: &View,
        freshness: Freshness,
        path: &str,
        patience: Patience,
        work: impl FnOnce(&Searcher<'_>) -> Result<T, HttpError> + Send + 'static,
    ) -> Result<T, HttpError> {
        let in_use = self.workloads.images_in_use(view, patience).await;
        let scope = SearchScope { freshness, path: path.to_owned(), in_use, is_only_running: false };
        self.index.search(view, scope, patience.for_index(), work).await
    }

    /// Runs `work` with all images that run, or `only` those in one cluster.
    ///
    /// # Errors
    /// 403 without the permission `audit`, 404 if no cluster is known, 503 if one cannot be asked.
    pub(crate) async fn search_running<T: Send + 'static>(
        &self,
        view: &View,
        freshness: Freshness,
        only: Option<&str>,
        patience: Patience,
        work: impl FnOnce(&Searcher<'_>) -> Result<T, HttpError> + Send + 'static,
    ) -> Result<T, HttpError> {
        view.everything()?;
        let in_use = Some(self.workloads.all_images_in_use(only).await?);
        let scope = SearchScope { freshness, path: String::new(), in_use, is_only_running: true };
        self.index.search(view, scope, patience.for_index(), work).await
    }

    /// The base of an image, and the first images that are built on it; `None` if it is something else, such as a chart.
    pub(crate) async fn lineage(
        &self,
        view: &View,
        freshness: Freshness,
        repository: &Repository,
        digest: Digest,
    ) -> Result<Option<Lineage>, HttpError> {
        let Some((mut lineage, may_be_base)) = self.index.lineage(view, repository, digest).await? else {
            return Ok(None);
        };
        if may_be_base {
            let name = ImageName { path: repository.to_string(), tag: None, digest: Some(Pointer::Digest(digest)) };
            let page = AnswerPage::Affected { skipped: 0, limit: DERIVED_MAX };
            let found = self.search(view, freshness, "", Patience::Page, move |searcher| {
                Ok(searcher.ask(&Question::Base(name), page)?)
            });
            lineage.derived = Some(found.await?).filter(|found| found.affected_count() > 0);
        }
        Ok(Some(lineage))
    }
}
