//! The repositories in a path, for the lists that can be narrowed to one.

use flotilla_raft::{RepositoryName, RepositorySize, paging};
use flotilla_storage::{Digest, StorageError};

use crate::registry::image::ShortDigest;
use crate::registry::view::{Repository, View};

/// How many repositories are read at a time.
const PAGE: usize = 1000;

/// Whether a repository has the name of a path or is below it, as for the paths of a team. The empty path has all of them.
pub(super) fn is_in_path(repository: &RepositoryName, path: &str) -> bool {
    let rest = repository.as_str().strip_prefix(path);
    path.is_empty() || rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// The manifests of a repository whose digests begin like this; `None` if they cannot be read, because one damaged repository
/// must not end a search in all of them. Does blocking I/O.
pub(super) fn manifests_beginning(repository: &Repository, digest: &ShortDigest) -> Option<Vec<Digest>> {
    match repository.manifests_beginning(digest) {
        Ok(manifests) => Some(manifests),
        Err(error) => {
            tracing::warn!(%repository, %error, "cannot search the manifests of a repository");
            None
        }
    }
}

/// The repositories that the client sees in a path, each with its size in bytes. Does blocking I/O.
pub(super) fn repositories_in(view: &View, path: &str) -> Result<Vec<(Repository, u64)>, StorageError> {
    let read =
        |last: Option<&(RepositoryName, RepositorySize)>| view.repository_sizes(last.map(|(name, _)| name), PAGE);
    let mut found = Vec::new();
    for row in paging::rows(read) {
        let (name, size) = row?;
        if is_in_path(&name, path)
            && let Some(repository) = view.repository(name)
        {
            found.push((repository, size.bytes));
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_has_the_repository_with_its_name_and_those_below_it() {
        let repository = "shop/cart".parse().unwrap();
        for path in ["", "shop", "shop/cart"] {
            assert!(is_in_path(&repository, path), "{path}");
        }
        for path in ["sho", "cart", "shop/car", "shop/cart/cache"] {
            assert!(!is_in_path(&repository, path), "{path}");
        }
    }
}
