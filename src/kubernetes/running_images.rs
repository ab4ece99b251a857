//! Every image that anything in the same Kubernetes cluster mentions, so that none of them is deleted.

use std::collections::HashSet;

use anyhow::ensure;
use serde_json::Value;

/// The most different images that are remembered.
const IMAGES_MAX: usize = 1_000_000;

/// The images that a cluster mentions, as far as this account may see.
#[derive(Default)]
pub(crate) struct MentionedImages {
    /// The references, as pods and pod templates write them.
    pub(crate) references: HashSet<String>,
}

impl MentionedImages {
    /// Adds those of a pod or workload.
    ///
    /// # Errors
    /// There are too many.
    pub(super) fn add(&mut self, object: &Value) -> anyhow::Result<()> {
        add_images(object, &mut self.references);
        ensure!(self.references.len() <= IMAGES_MAX, "more than {IMAGES_MAX} images are in use");
        Ok(())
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
