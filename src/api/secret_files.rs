//! The names of the files that documents refer to, so that two sites can be compared.

use std::path::Path;

use actix_web::{get, web};
use serde::{Deserialize, Serialize};

use crate::http::error::{HttpError, blocking_http};
use crate::node::Node;

/// The directories of `secrets_dir`.
const FOLDERS: [&str; 3] = ["follow", "hooks", "issuers"];

/// The most names of one directory.
const NAMES_MAX: usize = 5000;

/// The files in `secrets_dir` on one node.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct SecretFiles {
    /// As `DIRECTORY/NAME`, sorted.
    pub(crate) files: Vec<String>,
}

/// Lists the names of the secret files on this node, without their contents.
#[cfg_attr(test, utoipa::path(responses((status = 200, body = SecretFiles), (status = 409, description = "A directory cannot be read"))))]
#[get("/api/v1/secret-files")]
pub(super) async fn list_secret_files(node: web::Data<Node>) -> Result<web::Json<SecretFiles>, HttpError> {
    let secrets_dir = node.config.secrets_dir.clone();
    blocking_http(move || {
        let mut files = Vec::new();
        for folder in FOLDERS {
            let names = names_in(&secrets_dir.join(folder))
                .map_err(|error| HttpError::conflict(format!("cannot list `secrets_dir`/{folder}: {error}")))?;
            files.extend(names.iter().map(|name| format!("{folder}/{name}")));
        }
        files.sort();
        Ok::<_, HttpError>(web::Json(SecretFiles { files }))
    })
    .await
}

fn names_in(folder: &Path) -> std::io::Result<Vec<String>> {
    let entries = match std::fs::read_dir(folder) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let mut names = Vec::new();
    for entry in entries.take(NAMES_MAX) {
        let name = entry?.file_name().to_string_lossy().into_owned();
        // Kubernetes keeps the versions of a Secret in hidden entries.
        if !name.starts_with('.') {
            names.push(name);
        }
    }
    Ok(names)
}
