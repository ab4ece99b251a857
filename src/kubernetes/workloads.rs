//! One walk over all pods and workloads, from which retention, eviction and the reports take what they need.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};

use super::objects::{WITH_IMAGES, each_object, get, refusal};
use super::running_images::MentionedImages;
use super::survey::Survey;
use super::{Age, Kubernetes};

/// How long a walk may take. It does not see what is created in the meantime, so this also limits how outdated it is.
const WALK_LIMIT: Duration = Duration::from_secs(10 * 60);

/// What a walk has found.
pub(crate) struct Workloads {
    /// It has seen everything that existed at this time.
    pub(crate) began: Instant,
    pub(crate) images: MentionedImages,
    /// The resources that this account may not list, such as `pods`.
    pub(crate) forbidden: Vec<&'static str>,
    survey: Survey,
}

impl Workloads {
    /// The images with their users.
    ///
    /// # Errors
    /// The survey is incomplete.
    pub(crate) fn survey(&self) -> anyhow::Result<&Survey> {
        if !self.forbidden.is_empty() {
            bail!("this node may not list {}", self.forbidden.join(", "));
        }
        self.survey.check_size().map(|()| &self.survey)
    }
}

impl Kubernetes {
    /// The pods and workloads of all namespaces.
    ///
    /// # Errors
    /// The API server does not answer, or fails: then it is not known what runs.
    pub(crate) async fn workloads(&self, age: Age) -> anyhow::Result<Arc<Workloads>> {
        let walk = || {
            let walked = tokio::time::timeout(WALK_LIMIT, self.clone().walk());
            async {
                walked.await.with_context(|| format!("listing pods and workloads takes more than {WALK_LIMIT:?}"))?
            }
        };
        self.workloads.get(age, walk).await
    }

    /// [`Workloads::forbidden`], without reading all objects.
    ///
    /// # Errors
    /// As [`Kubernetes::workloads`].
    pub(crate) async fn forbidden_lists(&self) -> anyhow::Result<Vec<&'static str>> {
        let mut resources = Vec::new();
        for (path, _, _) in WITH_IMAGES {
            resources.extend(forbidden(path, get(&self.lists, path, "limit=1").await.map(drop))?);
        }
        Ok(resources)
    }

    async fn walk(self) -> anyhow::Result<Workloads> {
        let (mut survey, mut images, mut refused) =
            (self.empty_survey().await?, MentionedImages::default(), Vec::new());
        let began = Instant::now();
        for (path, kind, place) in WITH_IMAGES {
            let listed = each_object(&self.lists, path, |object| {
                survey.add(kind, object, place);
                images.add(object)
            });
            refused.extend(forbidden(path, listed.await)?);
        }
        Ok(Workloads { began, images, forbidden: refused, survey })
    }
}

/// The resource at this path if listing it was forbidden. Passes on other errors.
fn forbidden(path: &'static str, listed: anyhow::Result<()>) -> anyhow::Result<Option<&'static str>> {
    match listed {
        Err(error) if refusal(&error).is_some_and(|refusal| refusal.code == 403) => Ok(path.rsplit('/').next()),
        listed => listed.map(|()| None),
    }
}
