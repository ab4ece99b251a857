//! Which repositories here hold the images of another registry.

use flotilla_raft::RepositoryName;
use serde::Deserialize;

#[cfg(test)]
use super::stand_ins;
use crate::values::name::check_no_scheme;
use crate::values::registry_host;

/// Maps images of another registry to repositories of this one.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct Alias {
    /// The images of the other registry: `REGISTRY/PATH/**`, with their full name, such as `docker.io/library/**`.
    #[cfg_attr(test, schema(value_type = stand_ins::Prefix))]
    pub(crate) images: String,
    /// The repositories in this registry: `PATH/**`.
    #[cfg_attr(test, schema(value_type = stand_ins::Prefix))]
    pub(crate) repositories: String,
}

/// Checks that an alias can match an image and a repository.
pub(super) fn check_alias(alias: &Alias) -> Result<(), String> {
    for (field, text) in [("images", &alias.images), ("repositories", &alias.repositories)] {
        check_no_scheme(text).map_err(|reason| format!("{field}: {reason}"))?;
        let path = text.strip_suffix("/**").filter(|path| !path.contains(['*', '?', '[', '{']));
        path.ok_or_else(|| format!("{field}: {text:?} must be a plain path followed by /**"))?;
    }
    let images = alias.images.trim_end_matches("/**");
    let (host, path) = images.split_once('/').map_or((images, None), |(host, path)| (host, Some(path)));
    let canonical = registry_host::registry_of(host).map_err(|invalid| format!("images: {invalid}"))?;
    if canonical != host {
        return Err(format!("images: write {host} as {canonical}"));
    }
    let repository = alias.repositories.trim_end_matches("/**");
    for (field, name) in [("images", path), ("repositories", Some(repository))] {
        if let Some(invalid) = name.and_then(|name| name.parse::<RepositoryName>().err()) {
            return Err(format!("{field}: {invalid}"));
        }
    }
    Ok(())
}
