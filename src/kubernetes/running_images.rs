//! Every image that anything in the same Kubernetes cluster mentions, so that none of them is deleted.

use std::collections::HashSet;

use anyhow::ensure;
use serde_json::Value;

use super::Kubernetes;
use super::objects::{WITH_IMAGES, each_object, page};

/// The most different images that are remembered.
const IMAGES_MAX: usize = 1_000_000;

/// The images that a cluster mentions, as far as this account may see.
#[derive(Default)]
pub(crate) struct MentionedImages {
    /// The references, as pods and pod templates write them.
    pub(crate) references: HashSet<String>,
    /// The resources that it may not list, such as `pods`.
    pub(crate) forbidden: Vec<&'static str>,
}

impl Kubernetes {
    /// The images that pods and pod templates name, in all namespaces.
    ///
    /// # Errors
    /// The API server does not answer, or fails: then it is not known what runs.
    pub(crate) async fn images(&self) -> anyhow::Result<MentionedImages> {
        let mut images = MentionedImages::default();
        for (path, _, _) in WITH_IMAGES {
            let listed = each_object(&self.client, path, |object| {
                add_images(object, &mut images.references);
                ensure!(images.references.len() <= IMAGES_MAX, "more than {IMAGES_MAX} images are in use");
                Ok(())
            });
            let listed = listed.await;
            images.forbidden.extend(forbidden(path, listed)?);
        }
        Ok(images)
    }

    /// [`MentionedImages::forbidden`], without reading all objects.
    ///
    /// # Errors
    /// As [`Kubernetes::images`].
    pub(crate) async fn forbidden_lists(&self) -> anyhow::Result<Vec<&'static str>> {
        let mut resources = Vec::new();
        for (path, _, _) in WITH_IMAGES {
            resources.extend(forbidden(path, page(&self.client, path, 1, "").await.map(drop))?);
        }
        Ok(resources)
    }
}

/// The resource at this path if listing it was forbidden. Passes on other errors.
fn forbidden(path: &'static str, listed: anyhow::Result<()>) -> anyhow::Result<Option<&'static str>> {
    match listed {
        Err(error) if matches!(error.downcast_ref(), Some(kube::Error::Api(refused)) if refused.code == 403) => {
            Ok(path.rsplit('/').next())
        }
        listed => listed.map(|()| None),
    }
}

/// Adds the images of containers (`image`), of their status (`imageID`) and of volumes (`reference`).
fn add_images(value: &Value, images: &mut HashSet<String>) {
    match value {
        Value::Array(items) => items.iter().for_each(|item| add_images(item, images)),
        Value::Object(fields) => {
            for (name, value) in fields {
                match value {
                    Value::String(text) if matches!(name.as_str(), "image" | "imageID" | "reference") => {
                        images.insert(text.clone());
                    }
                    _ => add_images(value, images),
                }
            }
        }
        _ => {}
    }
}
