//! Pulls manifests, blobs and images, and verifies their digests.

use bytes::Bytes;
use reqwest::Method;
use serde_json::Value;
use sha2::{Digest as _, Sha256};

use crate::client::Client;
use crate::image::{ANY_MANIFEST, finish, sha256};
use crate::push::Pushed;
use crate::reply::{Reply, RequestError};

impl Client {
    /// GET of a manifest, whatever the answer.
    pub async fn manifest(&self, repository: &str, reference: &str) -> Result<Reply, RequestError> {
        let path = format!("/v2/{repository}/manifests/{reference}");
        self.send(Method::GET, &path, &[("accept", ANY_MANIFEST)], Bytes::new()).await
    }

    /// Gets a manifest and compares its digest.
    pub async fn pull_manifest(&self, repository: &str, reference: &str, digest: &str) -> Result<Reply, RequestError> {
        let reply = self.manifest(repository, reference).await?.expect(&[200])?;
        let found = sha256(&reply.body);
        if found != digest {
            return Err(RequestError::Wrong(format!("{}: {found}, pushed {digest}", reply.request)));
        }
        Ok(reply)
    }

    /// Streams a blob and compares its digest; its size.
    pub async fn pull_blob(&self, repository: &str, digest: &str) -> Result<u64, RequestError> {
        let mut hasher = Sha256::new();
        let mut size_bytes = 0;
        let hash = |piece: &[u8]| {
            hasher.update(piece);
            size_bytes += piece.len() as u64;
        };
        let Reply { request, .. } = self.download(&format!("/v2/{repository}/blobs/{digest}"), hash).await?;
        let found = finish(hasher);
        if found != digest {
            return Err(RequestError::Wrong(format!("{request}: {size_bytes} bytes of {found}")));
        }
        Ok(size_bytes)
    }

    /// Finds an acknowledged push in the list of tags, and pulls it by its tag, by its digest, and every blob that it names.
    pub async fn verify(&self, pushed: &Pushed) -> Result<(), RequestError> {
        // A push by digest creates no tag.
        if pushed.tag != pushed.digest {
            self.find_tag(&pushed.repository, &pushed.tag).await?;
        }
        self.pull_manifest(&pushed.repository, &pushed.tag, &pushed.digest).await?;
        let manifest: Value = self.pull_manifest(&pushed.repository, &pushed.digest, &pushed.digest).await?.json();
        let layers = manifest["layers"].as_array().cloned().unwrap_or_default();
        for described in [manifest["config"].clone()].iter().chain(&layers) {
            let digest = described["digest"].as_str().unwrap_or_default();
            self.pull_blob(&pushed.repository, digest).await?;
        }
        Ok(())
    }

    /// Expects the tag in the list of tags, unless the answer says that it may be stale.
    async fn find_tag(&self, repository: &str, tag: &str) -> Result<(), RequestError> {
        let path = format!("/v2/{repository}/tags/list?n=1&last={}", just_before(tag));
        let reply = self.get(&path).await?.expect(&[200])?;
        let tags = reply.json()["tags"].as_array().cloned().unwrap_or_default();
        if tags.iter().any(|listed| listed == tag) || reply.header("warning").is_some() {
            return Ok(());
        }
        Err(RequestError::Wrong(format!("{} does not list {tag}: {}", reply.request, reply.text())))
    }
}

/// A text that sorts between this tag and all tags before it.
fn just_before(tag: &str) -> String {
    let (start, last) = tag.split_at(tag.len().saturating_sub(1));
    let before = last.bytes().map(|byte| char::from(byte.saturating_sub(1)));
    start.chars().chain(before).chain(['~']).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_after_the_text_before_a_tag_begins_with_the_tag() {
        for (former, tag) in [("t0", "t00"), ("t1", "t10"), ("t1099", "t11"), ("latess", "latest"), ("", "0")] {
            let between = just_before(tag);
            assert!(former < &*between && &*between < tag, "{between}");
        }
    }
}
