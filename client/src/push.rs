//! Pushes blobs, manifests and images.

use std::ops::Range;

use bytes::Bytes;
use reqwest::Method;

use crate::client::Client;
use crate::image::{Image, OCI_MANIFEST, Payload};
use crate::reply::{Reply, RequestError};

/// The header of a body that is only bytes.
pub const OCTETS: (&str, &str) = ("content-type", "application/octet-stream");

/// How a blob is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Way {
    /// One POST with `?digest=`.
    Post,
    /// POST, then PUT with the whole body, as containerd does.
    Put,
    /// POST, one PATCH with the whole body, PUT without one, as docker and podman do.
    Patch,
    /// POST, PATCHes of this many bytes with `Content-Range`, PUT without a body.
    Chunks(usize),
}

impl Way {
    /// One way after the other.
    pub fn number(number: usize) -> Self {
        [Self::Put, Self::Patch, Self::Post, Self::Chunks(10_000)][number % 4]
    }
}

/// The record of an acknowledged push.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pushed {
    /// In which repository.
    pub repository: String,
    /// Under which tag.
    pub tag: String,
    /// Which manifest.
    pub digest: String,
}

impl Client {
    /// Opens an upload; its path.
    pub async fn open_upload(&self, repository: &str) -> Result<String, RequestError> {
        let path = format!("/v2/{repository}/blobs/uploads/");
        self.post(&path).await?.expect(&[202])?.location()
    }

    /// Adds bytes to an upload, with the `Content-Range` if one is given.
    pub async fn patch(&self, location: &str, range: Option<&str>, bytes: Bytes) -> Result<Reply, RequestError> {
        let mut headers = vec![OCTETS];
        headers.extend(range.map(|range| ("content-range", range)));
        self.send(Method::PATCH, location, &headers, bytes).await
    }

    /// Closes an upload with the last (or all, or none) of its bytes.
    pub async fn close_upload(&self, location: &str, digest: &str, bytes: Bytes) -> Result<Reply, RequestError> {
        let path = with_query(location, &format!("digest={digest}"));
        self.send(Method::PUT, &path, &[OCTETS], bytes).await
    }

    /// Pushes a blob; the answer is the closing one, 201.
    pub async fn push_blob(&self, repository: &str, blob: &Bytes, way: Way) -> Result<Reply, RequestError> {
        self.upload(repository, blob, way).await
    }

    /// [`Client::push_blob`] for any kind of content.
    pub async fn upload(&self, repository: &str, blob: &impl Payload, way: Way) -> Result<Reply, RequestError> {
        let digest = format!("digest={}", blob.digest());
        let size = blob.size();
        let send = |method: Method, path: String, part: Range<u64>| async move {
            let length = (part.end - part.start).to_string();
            let is_chunk = method == Method::PATCH && way != Way::Patch;
            let range = is_chunk.then(|| format!("{}-{}", part.start, part.end - 1));
            let mut headers = vec![OCTETS, ("content-length", &length)];
            headers.extend(range.as_deref().map(|range| ("content-range", range)));
            self.send_with(method, &path, &headers, || blob.body(part.clone())).await
        };
        let (patches, rest) = match way {
            Way::Post => {
                let path = format!("/v2/{repository}/blobs/uploads/?{digest}");
                return send(Method::POST, path, 0..size).await?.expect(&[201]);
            }
            Way::Put => (Vec::new(), 0..size),
            Way::Patch => (vec![(0, size)], 0..0),
            Way::Chunks(chunk) => {
                ((0..size).step_by(chunk).map(|from| (from, size.min(from + chunk as u64))).collect(), 0..0)
            }
        };
        let mut location = self.open_upload(repository).await?;
        for (from, to) in patches {
            location = send(Method::PATCH, location, from..to).await?.expect(&[202])?.location()?;
        }
        send(Method::PUT, with_query(&location, &digest), rest).await?.expect(&[201])
    }

    /// Puts a manifest under a tag or digest.
    pub async fn put_manifest(
        &self,
        repository: &str,
        reference: &str,
        media_type: &str,
        manifest: Bytes,
    ) -> Result<Reply, RequestError> {
        let path = format!("/v2/{repository}/manifests/{reference}");
        self.send(Method::PUT, &path, &[("content-type", media_type)], manifest).await
    }

    /// Pushes every blob of the image, then its manifest under the tag.
    pub async fn push(&self, repository: &str, tag: &str, image: &Image, way: Way) -> Result<Pushed, RequestError> {
        self.push_if(repository, tag, image, way, None).await
    }

    /// [`Client::push`], only if the tag has this digest.
    pub async fn push_if(
        &self,
        repository: &str,
        tag: &str,
        image: &Image,
        way: Way,
        current: Option<&str>,
    ) -> Result<Pushed, RequestError> {
        for blob in &image.blobs {
            let pushed = self.push_blob(repository, blob, way).await;
            pushed.map_err(|problem| RequestError::BeforeTheName(Box::new(problem)))?;
        }
        let condition = current.map(|digest| format!("\"{digest}\""));
        let mut headers = vec![("content-type", OCI_MANIFEST)];
        headers.extend(condition.as_deref().map(|condition| ("if-match", condition)));
        let path = format!("/v2/{repository}/manifests/{tag}");
        let put = self.send(Method::PUT, &path, &headers, image.manifest.clone()).await?.expect(&[201])?;
        if put.header("docker-content-digest") != Some(&image.digest) {
            return Err(RequestError::Wrong(format!(
                "{} → Docker-Content-Digest {:?}, pushed {}",
                put.request,
                put.header("docker-content-digest"),
                image.digest
            )));
        }
        Ok(Pushed { repository: repository.to_owned(), tag: tag.to_owned(), digest: image.digest.clone() })
    }
}

/// The URL with one more parameter, after those that it has.
pub fn with_query(location: &str, parameter: &str) -> String {
    let separator = if location.contains('?') { '&' } else { '?' };
    format!("{location}{separator}{parameter}")
}

#[cfg(test)]
mod tests {
    use super::*;

    use crate::reply::path_of;

    #[test]
    fn locations_become_paths() {
        assert_eq!(path_of("http://127.0.0.1:5000/v2/r?x=1"), "/v2/r?x=1");
        assert_eq!(path_of("/v2/r"), "/v2/r");
        assert_eq!(with_query("/v2/r?x=1", "digest=d"), "/v2/r?x=1&digest=d");
        assert_eq!(with_query("/v2/r", "digest=d"), "/v2/r?digest=d");
    }
}
