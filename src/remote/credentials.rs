//! Reads the credentials for another registry.

use std::collections::HashMap;
use std::path::Path;

use anyhow::{Context as _, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;

/// Prefix of `credentials` that name an environment variable instead of a file.
const IN_ENVIRONMENT: &str = "env:";

/// The credentials for an image in docker's `config.json`, encoded for Basic authentication. The most specific entry
/// wins. `file` may also be `env:` and the name of an environment variable. Blocks.
pub(crate) fn credentials(file: &Path, image: &str) -> anyhow::Result<Option<String>> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct DockerConfig {
        #[serde(default)]
        auths: HashMap<String, Entry>,
        creds_store: Option<String>,
    }
    #[derive(Deserialize)]
    struct Entry {
        auth: Option<String>,
        username: Option<String>,
        password: Option<String>,
    }
    let named = || file.display().to_string();
    let text = match file.to_str().and_then(|file| file.strip_prefix(IN_ENVIRONMENT)) {
        Some(variable) => std::env::var(variable).map(String::into_bytes).with_context(named)?,
        None => std::fs::read(file).with_context(named)?,
    };
    // The error of serde may quote a password.
    let parsed = serde_json::from_slice(&text).map_err(|error| {
        anyhow::anyhow!("{}, line {}: expected the format that `docker login` writes", file.display(), error.line())
    });
    let DockerConfig { auths, creds_store } = parsed?;
    ensure!(creds_store.is_none(), "{}: credential helpers (credsStore) are not supported", file.display());
    let place = |key: &str| {
        let key = key.trim_start_matches("https://").trim_start_matches("http://").trim_end_matches('/');
        // What `docker login` writes for Docker Hub.
        if key == "index.docker.io/v1" { "docker.io".to_owned() } else { key.to_owned() }
    };
    // The API of Docker Hub has another host than its images.
    let images = [Some(image), image.strip_prefix("registry-1.").filter(|rest| rest.starts_with("docker.io"))];
    let is_part = |rest: &str| rest.starts_with('/') || rest.is_empty();
    let is_for = |place: &str| images.iter().flatten().any(|image| image.strip_prefix(place).is_some_and(is_part));
    let found = auths.into_iter().map(|(key, entry)| (place(&key), entry)).filter(|(place, _)| is_for(place));
    let found = found.max_by_key(|(place, _)| place.len()).map(|(_, entry)| entry);
    Ok(found.and_then(|entry| match entry {
        Entry { auth: Some(auth), .. } if !auth.is_empty() => Some(auth),
        Entry { username, password, .. } => Some(STANDARD.encode(format!("{}:{}", username?, password?))),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_specific_credentials_are_used() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let auths = r#"{"auths": {"https://index.docker.io/v1/": {"auth": "aHVi"}, "quay.io": {"auth": "cXVheQ=="},
            "quay.io/team": {"username": "a", "password": "b"}}}"#;
        std::fs::write(file.path(), auths).unwrap();
        let found = |image: &str| credentials(file.path(), image).unwrap();
        assert_eq!(found("docker.io/library/nginx").as_deref(), Some("aHVi"));
        assert_eq!(found("quay.io/other/app").as_deref(), Some("cXVheQ=="));
        assert_eq!(found("quay.io/team/app"), Some(STANDARD.encode("a:b")));
        assert_eq!(found("quay.io/teams/app").as_deref(), Some("cXVheQ=="));
        assert_eq!(found("registry-1.docker.io/library/nginx").as_deref(), Some("aHVi"));
        assert_eq!(found("ghcr.io/team/app"), None);
    }
}
