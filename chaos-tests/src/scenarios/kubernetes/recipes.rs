//! The objects that the manual shows for Flux and Argo CD.

use std::fs;

use anyhow::Context as _;
use serde_json::Value;

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/gitops.md");

/// The object of this kind and name on the page, with the image that the machines have.
pub(super) fn recipe(kind: &str, name: &str) -> anyhow::Result<Value> {
    let page = fs::read_to_string(PAGE)?.replace("other.example.com/flotilla", "localhost/flotilla");
    for block in page.split("```yaml\n").skip(1).filter_map(|rest| rest.split("```").next()) {
        let mut objects = objects_in(block)?.into_iter();
        if let Some(found) = objects.find(|object| object["kind"] == kind && object["metadata"]["name"] == name) {
            return Ok(found);
        }
    }
    None.with_context(|| format!("{PAGE} has no {kind} {name}"))
}

/// The objects in a text with several YAML documents.
pub(super) fn objects_in(text: &str) -> anyhow::Result<Vec<Value>> {
    let mut objects: Vec<Value> = serde_saphyr::from_multiple(text)?;
    objects.retain(Value::is_object);
    Ok(objects)
}
