//! Every image that anything in the same Kubernetes cluster mentions, so that none of them is deleted.

use std::collections::HashSet;

use anyhow::ensure;
use serde_json::Value;

use super::Installation;
use super::objects::{WITH_IMAGES, each_object};

/// The most different images that are remembered.
const IMAGES_MAX: usize = 1_000_000;

impl Installation {
    /// The references of all images that pods and pod templates name, in all namespaces.
    ///
    /// # Errors
    /// The API server does not answer, or refuses: then it is not known what runs.
    pub(crate) async fn images(&self) -> anyhow::Result<HashSet<String>> {
        let mut images = HashSet::new();
        for (path, _, _) in WITH_IMAGES {
            each_object(&self.client, path, |object| {
                add_images(object, &mut images);
                ensure!(images.len() <= IMAGES_MAX, "more than {IMAGES_MAX} images are in use");
                Ok(())
            })
            .await?;
        }
        Ok(images)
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
