//! Tells an image that a container runtime can start from a signature, a scan or another attachment. Neither the layers
//! nor the configuration say that alone: ORAS gives files the media type of a layer, and cosign and BuildKit write a
//! `rootfs`.

use std::collections::BTreeMap;

use serde::de::IgnoredAny;

use super::manifest::Manifest;

/// How the media types of layers with a file system begin.
const FILE_SYSTEMS: [&str; 2] = ["application/vnd.oci.image.layer.", "application/vnd.docker.image.rootfs."];

impl Manifest {
    /// Whether any layer of the manifest has the media type of a file system.
    pub(crate) fn has_file_system_layer(&self) -> bool {
        self.layers.iter().any(|layer| FILE_SYSTEMS.iter().any(|prefix| layer.media_type.starts_with(prefix)))
    }
}

/// Whether a runtime may take `config` for the configuration of an image. Go's parser ignores the case of keys, and
/// accepts some JSON that our parser does not.
pub(crate) fn may_configure_container(config: &[u8]) -> bool {
    match serde_json::from_slice::<BTreeMap<String, IgnoredAny>>(config) {
        Ok(fields) => fields.keys().any(|key| key.to_uppercase() == "ROOTFS"),
        Err(_) => config.trim_ascii_start().starts_with(b"{"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_configuration_counts_as_that_of_a_container_unless_it_clearly_is_none() {
        for config in [&br#"{"rootfs": {}}"#[..], br#"{"RootFS": {}}"#, b" {\"\xff\": 1, \"rootfs\": {}}"] {
            assert!(may_configure_container(config), "{}", config.escape_ascii());
        }
        for config in ["{}", "", "name: chart", r#"{"inner": {"rootfs": {}}}"#] {
            assert!(!may_configure_container(config.as_bytes()), "{config}");
        }
    }
}
