//! Every image that anything in the same Kubernetes cluster mentions, so that none of them is deleted.

use std::collections::HashSet;

use anyhow::ensure;
use flotilla_storage::Digest;
use serde_json::Value;

use super::objects::items;
use super::survey::digest_of;
use crate::documents::image_reference::ImageReference;

/// The most different images that are remembered.
const IMAGES_MAX: usize = 1_000_000;

/// The images that a cluster mentions, as far as this account may see.
#[derive(Default)]
pub(crate) struct MentionedImages {
    /// The references, as pods and pod templates write them.
    pub(crate) references: HashSet<String>,
}

impl MentionedImages {
    /// Adds the images of a pod or workload.
    pub(super) fn add(&mut self, object: &Value) -> anyhow::Result<()> {
        add_images(object, &mut self.references);
        for list in ["containers", "initContainers", "ephemeralContainers"] {
            for container in items(&object["spec"][list]) {
                if let Some(image) = container["image"].as_str() {
                    self.add_container(image, digest_of(object, &container["name"]));
                }
            }
        }
        ensure!(self.references.len() <= IMAGES_MAX, "more than {IMAGES_MAX} images are in use");
        Ok(())
    }

    /// Adds the image of a container, and the manifest that it runs.
    ///
    /// The manifest counts in the repository of that image. The status of a pod may name another one, because containerd reports
    /// the first name under which the machine got the content, and a promoted image has several.
    pub(crate) fn add_container(&mut self, image: &str, running: Option<Digest>) {
        self.references.insert(image.to_owned());
        if let Some(digest) = running
            && let Ok(image) = ImageReference::parse(image)
        {
            self.references.insert(format!("{}@{digest}", image.name()));
        }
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_running_manifest_counts_in_the_repository_of_its_container_whatever_the_status_calls_it() {
        let digest = format!("sha256:{}", "a".repeat(64));
        let lists = [
            ("containers", "containerStatuses"),
            ("initContainers", "initContainerStatuses"),
            ("ephemeralContainers", "ephemeralContainerStatuses"),
        ];
        for (containers, statuses) in lists {
            let pod = json!({
                "spec": {containers: [{"name": "c", "image": "reg.example/prod/app:live"}]},
                "status": {statuses: [{"name": "c", "imageID": format!("reg.example/staging/app@{digest}")}]},
            });
            let mut mentioned = MentionedImages::default();
            mentioned.add(&pod).unwrap();
            assert!(mentioned.references.contains(&format!("reg.example/prod/app@{digest}")), "{containers}");
        }
    }
}
