//! The clusters that a question is about: the one around this registry, and those that report.

use std::time::Duration;

use flotilla_raft::{ReportedImage, WholeState as _};
use flotilla_storage::StorageError;

use super::RunningWorkloads;
use crate::documents::teams::Paths;
use crate::http::error::{Code, HttpError, blocking_http};
use crate::kubernetes::survey::Survey;
use crate::registry::image::Platform;
use crate::registry::other_clusters::Reporter;

/// A Kubernetes cluster. All reports together may be large, so they are read one at a time.
pub(crate) enum Surveyed {
    Own,
    Reporting(Reporter),
}

impl Surveyed {
    /// Why what is known about it may be out of date.
    pub(crate) fn doubt(&self) -> Option<String> {
        if let Self::Reporting(reporter) = self { reporter.doubt() } else { None }
    }

    /// As [`Surveyed::doubt`], without the name of the cluster if the client is only the owner of some paths.
    pub(super) fn doubt_within(&self, paths: Option<&Paths>) -> Option<String> {
        let doubt = self.doubt()?;
        Some(if paths.is_some() { "the report of a cluster is missing or old".to_owned() } else { doubt })
    }
}

impl RunningWorkloads {
    /// All clusters, or `only` the reporting one with this name.
    ///
    /// # Errors
    /// 404 if there is none.
    pub(super) async fn clusters(&self, only: Option<&str>) -> Result<Vec<Surveyed>, HttpError> {
        let mut reporters = self.reporters.all().await?;
        reporters.retain(|reporter| only.is_none_or(|name| reporter.name.name() == name));
        // A cluster whose `kubeconfig` is unusable counts, too. Otherwise, an answer without it would look complete.
        let has_own = only.is_none() && (self.is_connected() || self.config.kubeconfig.is_some());
        if reporters.is_empty() && !has_own {
            if only.is_some() {
                return Err(HttpError::not_found(
                    Code::Unsupported,
                    "there is no such cluster: `flotilla reporter list` prints them",
                ));
            }
            self.kubernetes()?;
        }
        let own = has_own.then_some(Surveyed::Own);
        Ok(own.into_iter().chain(reporters.into_iter().map(Surveyed::Reporting)).collect())
    }

    /// What runs in a cluster. `limit` is for the API server.
    pub(super) async fn survey_of(&self, cluster: &Surveyed, limit: Duration) -> Result<Survey, HttpError> {
        match cluster {
            Surveyed::Own => self.survey_within(limit).await,
            Surveyed::Reporting(reporter) => self.report_of(reporter, |_| true).await,
        }
    }

    /// The wanted entries in the last report of a cluster.
    pub(crate) async fn report_of(
        &self,
        reporter: &Reporter,
        is_wanted: impl Fn(&ReportedImage) -> bool + Send + 'static,
    ) -> Result<Survey, HttpError> {
        let registry = self.consensus.registry().clone();
        let name = reporter.name.clone();
        let facts = reporter.head.facts.clone().unwrap_or_default();
        blocking_http(move || {
            let mut entries = registry.reported_images(&name)?;
            entries.retain(is_wanted);
            Ok::<_, StorageError>(Survey::reported(name.name(), &facts, entries))
        })
        .await
    }

    /// The platforms of a cluster's machines. One that has none at the moment most likely gets those of this node.
    pub(super) async fn platforms_of(&self, cluster: &Surveyed) -> Result<Vec<Platform>, HttpError> {
        let found = match cluster {
            Surveyed::Own => super::within(super::REPORT_WITHIN, self.kubernetes()?.platforms()).await?,
            Surveyed::Reporting(reporter) => {
                reporter.head.facts.iter().flat_map(|facts| facts.platforms.clone()).collect()
            }
        };
        let own = if cfg!(target_arch = "aarch64") { "linux/arm64" } else { "linux/amd64" };
        let names = if found.is_empty() { vec![own.to_owned()] } else { found };
        Ok(names.iter().filter_map(|name| name.parse().ok()).collect())
    }
}
