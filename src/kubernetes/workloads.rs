//! One walk over all pods and workloads, from which retention, eviction and the reports take what they need.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};

use super::objects::{ImageList, REVISIONS, WITH_IMAGES, each_object, get, objects_in};
use super::running_images::MentionedImages;
use super::survey::Survey;
use super::{Age, Kubernetes};

/// How long a walk may take. It does not see what is created in the meantime, so this also limits how outdated it is.
const WALK_TIMEOUT: Duration = Duration::from_secs(10 * 60);

/// What a walk has found.
pub(crate) struct Workloads {
    /// It has seen everything that existed at this time.
    pub(crate) began: Instant,
    pub(crate) images: MentionedImages,
    pub(crate) forbidden: ForbiddenLists,
    survey: Survey,
}

/// The resources that this account may not list, such as `pods`. A refusal that may be temporary is an error instead.
#[derive(Clone, Default)]
pub(crate) struct ForbiddenLists(Vec<&'static str>);

impl ForbiddenLists {
    /// Whether this account may list everything.
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Checks that this account sees all pods and workloads. It may lack their earlier revisions.
    ///
    /// # Errors
    /// What to grant.
    pub(crate) fn check_workloads(&self) -> anyhow::Result<()> {
        let sees_workloads = self.0.iter().all(|resource| *resource == REVISIONS);
        ensure!(sees_workloads, "this account may not list {self}: grant it `list` on them in all namespaces");
        Ok(())
    }
}

impl fmt::Display for ForbiddenLists {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.0.join(", "))
    }
}

impl Workloads {
    /// The images with their users.
    pub(crate) fn survey(&self) -> anyhow::Result<&Survey> {
        self.forbidden.check_workloads()?;
        self.survey.check_size().map(|()| &self.survey)
    }
}

impl Kubernetes {
    /// The pods and workloads of all namespaces.
    ///
    /// # Errors
    /// The API server does not answer, fails or may be starting: then it is not known what runs.
    pub(crate) async fn workloads(&self, age: Age) -> anyhow::Result<Arc<Workloads>> {
        let walk = || {
            let walked = tokio::time::timeout(WALK_TIMEOUT, self.clone().walk());
            async {
                walked.await.with_context(|| format!("listing pods and workloads takes more than {WALK_TIMEOUT:?}"))?
            }
        };
        self.workloads.get(age, walk).await
    }

    /// [`Workloads::forbidden`], without reading all objects.
    pub(crate) async fn forbidden_lists(&self) -> anyhow::Result<ForbiddenLists> {
        let mut refused = Vec::new();
        for list in &WITH_IMAGES {
            let path = list.path();
            let page = get(&self.lists, &path, "limit=1").await;
            if self.was_refused(list, page.and_then(|page| objects_in(&page, &path).map(drop)))? {
                refused.push(list);
            }
        }
        self.forbidden(&refused).await
    }

    async fn walk(self) -> anyhow::Result<Workloads> {
        let mut survey = self.empty_survey().await.inspect_err(|_| self.list_answers.lock().interrupt())?;
        let mut images = MentionedImages::default();
        let mut refused = Vec::new();
        let began = Instant::now();
        for list in &WITH_IMAGES {
            let path = list.path();
            let listed = each_object(&self.lists, &path, |object| {
                survey.add(list.kind, object, list.place);
                images.add(object)
            });
            if self.was_refused(list, listed.await)? {
                refused.push(list);
            }
        }
        Ok(Workloads { began, images, forbidden: self.forbidden(&refused).await?, survey })
    }

    async fn forbidden(&self, refused: &[&ImageList]) -> anyhow::Result<ForbiddenLists> {
        self.check_refusals(refused).await?;
        Ok(ForbiddenLists(refused.iter().map(|list| list.resource).collect()))
    }
}
