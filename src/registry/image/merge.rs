//! Joins two lists of signatures, or two indexes of referrers.

use std::collections::HashSet;

use flotilla_storage::{Algorithm, Digest};
use serde_json::{Value, json};

use crate::values::json::tree;

const CONFIG: &str = "application/vnd.oci.image.config.v1+json";

/// The manifest that has the entries of both merged manifests.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Merged {
    /// The first manifest already has all entries.
    First,
    /// The second manifest already has all entries.
    Second,
    /// The first manifest, with the missing entries appended. A manifest with layers also gets a new configuration.
    New { manifest: Vec<u8>, config: Option<Vec<u8>> },
}

/// Merges two manifests; `None` unless both have layers, or both are indexes. Call this on a blocking thread.
pub(crate) fn merged(first: &[u8], second: &[u8]) -> Option<Merged> {
    let mut first = tree(first)?;
    let second = tree(second)?;
    let list = ["layers", "manifests"].into_iter().find(|list| first[list].is_array() && second[list].is_array())?;
    // All signatures of an image have the same content. The signature itself is an annotation.
    let identity = |entry: &Value| {
        let mut annotations = Vec::from_iter(entry["annotations"].as_object().into_iter().flatten());
        annotations.sort_by_key(|(name, _)| *name);
        format!("{} {annotations:?}", entry["digest"])
    };
    let own = first[list].as_array_mut()?;
    let theirs = second[list].as_array()?;
    let mut known: HashSet<_> = own.iter().map(identity).collect();
    let all_theirs: HashSet<_> = theirs.iter().map(identity).collect();
    if known.is_superset(&all_theirs) {
        return Some(Merged::First);
    }
    if known.is_subset(&all_theirs) {
        return Some(Merged::Second);
    }
    own.extend(theirs.iter().filter(|entry| known.insert(identity(entry))).cloned());
    // cosign only adds a signature if the configuration lists all layers.
    let layers = json!({"type": "layers", "diff_ids": Vec::from_iter(own.iter().map(|layer| &layer["digest"]))});
    let config = json!({"architecture": "", "os": "", "rootfs": layers, "config": {}}).to_string().into_bytes();
    let config = (list == "layers").then_some(config);
    if let Some(config) = &config {
        first["config"] =
            json!({"mediaType": CONFIG, "size": config.len(), "digest": Digest::of(Algorithm::Sha256, config)});
    }
    Some(Merged::New { manifest: first.to_string().into_bytes(), config })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signatures_with_the_same_content_are_told_apart_by_their_annotations() {
        let signed = |names: &[&str]| {
            let layers =
                Vec::from_iter(names.iter().map(|name| json!({"digest": "d", "annotations": {"signature": name}})));
            json!({"layers": layers}).to_string().into_bytes()
        };
        assert_eq!(merged(&signed(&["a", "b"]), &signed(&["b"])), Some(Merged::First));
        assert_eq!(merged(&signed(&["a"]), &signed(&["b", "a"])), Some(Merged::Second));
        let Some(Merged::New { manifest, .. }) = merged(&signed(&["a", "c"]), &signed(&["b", "a"])) else {
            unreachable!()
        };
        assert!(manifest.starts_with(signed(&["a", "c", "b"]).strip_suffix(b"}").unwrap()));
        assert_eq!(merged(&signed(&["a"]), br#"{"manifests": []}"#), None);
        assert_eq!(merged(b"[]", b"7"), None);
    }
}
