//! The platforms of an index.

use flotilla_storage::Digest;
use serde_json::Value;

/// An operating system and an architecture, such as `linux/arm64`.
pub(crate) type Platform = String;

/// The images of an index for these platforms, in all variants. A manifest that is no index has none.
pub(crate) fn images_for(index: &Value, platforms: &[Platform]) -> Vec<Digest> {
    let is_wanted =
        |entry: &&Value| match (entry["platform"]["os"].as_str(), entry["platform"]["architecture"].as_str()) {
            (Some(os), Some(architecture)) => platforms.contains(&format!("{os}/{architecture}")),
            // containerd takes such an entry on any machine.
            _ => true,
        };
    let entries = index["manifests"].as_array().into_iter().flatten().filter(is_wanted);
    entries.filter_map(|entry| entry["digest"].as_str()?.parse().ok()).collect()
}
