//! The manifests that refer to another one (distribution specification, «Listing Referrers»).

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use actix_web::http::header::{CONTENT_TYPE, HeaderName, HeaderValue, LINK};
use actix_web::{HttpRequest, HttpResponse};
use flotilla_raft::{Referrer, RepositoryName};
use flotilla_storage::{Digest, StorageError};
use serde::Serialize;

use super::Oci;
use super::extract::encoded;
use super::manifest_document::OCI_INDEX;
use crate::access::fairness;
use crate::http::FLOTILLA_REVISION;
use crate::http::error::{HttpError, blocking_in_turn};
use crate::http::request::{query, query_all};
use crate::http::{checked, decimal};
use crate::registry::view::Repository;

const OCI_FILTERS_APPLIED: HeaderName = HeaderName::from_static("oci-filters-applied");

/// The most descriptors on one page, so that its cost does not grow with the list.
const PAGE_MAX: usize = 100;

/// A page is full at this many bytes of descriptors, because clients refuse an index of 4 MiB.
const PAGE_BYTES: usize = 2 << 20;

/// The memory for reading a page, in bytes: enough for a few copies of a manifest full of annotations.
const PAGE_MEMORY: usize = 16 << 20;

/// The most rows that one request examines to find those that match its filter.
const SCAN_MAX: usize = 10_000;

/// `GET` and `HEAD /v2/<name>/referrers/<digest>`
pub(crate) async fn list(
    oci: &Oci,
    request: &HttpRequest,
    repository: &Repository,
    subject: &str,
) -> Result<HttpResponse, HttpError> {
    let subject: Digest = subject.parse()?;
    let types: Vec<String> = query_all(request, "artifactType").into_iter().map(String::from).collect();
    let after = query(request, "last").map(|last| last.parse::<Digest>()).transpose()?;

    let freshness = oci.catch_up().await?;
    let revision = oci.consensus.applied_index();
    let reader = repository.clone();
    let wanted = types.clone();
    // The turn is taken before the memory. Otherwise, the waiting requests of one client would hold all the memory.
    let turn = fairness::turn().await?;
    let memory = oci.documents.wait(PAGE_MEMORY).await?;
    let page = blocking_in_turn(turn, move || {
        // The lookup continues if the client disconnects, and holds its memory until it ends.
        let _memory = memory;
        Page::read(&reader, &subject, after, &wanted)
    });
    let mut page = page.await?;

    let mut response = HttpResponse::Ok();
    response.insert_header((CONTENT_TYPE, OCI_INDEX)).insert_header((FLOTILLA_REVISION, decimal(revision)));
    if !types.is_empty() {
        response.insert_header((OCI_FILTERS_APPLIED, "artifactType"));
    }
    if let Some(warning) = freshness.warning() {
        response.insert_header(warning);
    }
    if let Some(next) = page.next.take() {
        response.insert_header((LINK, link(repository.name(), &subject, &types, &next)));
    }
    Ok(response.body(oci.lists.share().hold(page.index())?))
}

/// One page of an index as text, and the digest after which the next page begins.
#[derive(Default)]
struct Page {
    descriptors: String,
    count: usize,
    next: Option<Digest>,
}

impl Page {
    /// Reads the referrers of `subject` that come after `after` and have one of `types`, or any type if that is empty.
    ///
    /// An index under the referrers tag («Enabling the Referrers API») need not be read. A manifest in such an index is
    /// found by its own `subject`, or does not refer to this subject.
    fn read(
        repository: &Repository,
        subject: &Digest,
        after: Option<Digest>,
        types: &[String],
    ) -> Result<Self, StorageError> {
        let mut page = Self::default();
        let mut last = after;
        let mut scanned = 0;
        repository.referrers(subject, after.as_ref(), |digest, referrer| {
            let is_wanted = is_wanted(types, referrer.artifact_type.as_deref());
            let flow = if scanned == SCAN_MAX {
                ControlFlow::Break(())
            } else if is_wanted {
                page.add(&descriptor(&digest, referrer))
            } else {
                ControlFlow::Continue(())
            };
            if flow.is_break() {
                page.next = last;
                return flow;
            }
            scanned += 1;
            last = Some(digest);
            ControlFlow::Continue(())
        })?;
        Ok(page)
    }

    /// Adds a descriptor, or breaks if the page is full. The first descriptor is always added, whatever its size.
    fn add(&mut self, descriptor: &str) -> ControlFlow<()> {
        let is_full = self.count == PAGE_MAX || self.descriptors.len() + descriptor.len() > PAGE_BYTES;
        if is_full && self.count > 0 {
            return ControlFlow::Break(());
        }
        if self.count > 0 {
            self.descriptors.push(',');
        }
        self.descriptors.push_str(descriptor);
        self.count += 1;
        ControlFlow::Continue(())
    }

    fn index(self) -> Vec<u8> {
        let Self { descriptors, .. } = self;
        format!(r#"{{"schemaVersion":2,"mediaType":"{OCI_INDEX}","manifests":[{descriptors}]}}"#).into()
    }
}

fn is_wanted(types: &[String], artifact_type: Option<&str>) -> bool {
    types.is_empty() || artifact_type.is_some_and(|actual| types.iter().any(|wanted| wanted == actual))
}

fn descriptor(digest: &Digest, referrer: Referrer) -> String {
    #[derive(Serialize)]
    #[serde(rename_all = "camelCase")]
    struct Descriptor<'a> {
        media_type: String,
        digest: &'a Digest,
        size: u64,
        #[serde(skip_serializing_if = "Option::is_none")]
        artifact_type: Option<String>,
        #[serde(skip_serializing_if = "BTreeMap::is_empty")]
        annotations: BTreeMap<String, String>,
    }
    let Referrer { media_type, size, artifact_type, annotations } = referrer;
    let annotations = annotations.into_iter().collect();
    let descriptor = Descriptor { media_type, digest, size, artifact_type, annotations };
    serde_json::to_string(&descriptor).expect("texts and numbers become JSON")
}

/// The `Link` header for the page after `last`, with the same filters.
fn link(repository: &RepositoryName, subject: &Digest, types: &[String], last: &Digest) -> HeaderValue {
    let filters: String = types.iter().map(|kind| format!("artifactType={}&", encoded(kind))).collect();
    let last = last.to_string();
    let path = format_args!("/v2/{repository}/referrers/{subject}?{filters}last={}", encoded(&last));
    checked(format_args!("<{path}>; rel=\"next\""))
}

#[cfg(test)]
mod tests {
    use flotilla_storage::Algorithm;

    use super::*;

    fn referrer(annotation: usize) -> Referrer {
        Referrer {
            media_type: "application/vnd.oci.image.manifest.v1+json".into(),
            size: 3,
            artifact_type: Some("application/sbom".into()),
            annotations: vec![("k".into(), "v".repeat(annotation))],
        }
    }

    #[test]
    fn a_page_is_bounded_in_number_and_bytes_and_never_empty() {
        let digest = Digest::of(Algorithm::Sha256, b"a");
        let mut few = Page::default();
        assert!(few.add(&descriptor(&digest, referrer(3 << 20))).is_continue());
        assert!(few.add(&descriptor(&digest, referrer(1))).is_break());
        let mut many = Page::default();
        assert_eq!(
            (0..200).take_while(|_| many.add(&descriptor(&digest, referrer(1))).is_continue()).count(),
            PAGE_MAX
        );
    }

    #[test]
    fn the_next_page_keeps_the_filters() {
        let digest = Digest::of(Algorithm::Sha256, b"a");
        let name = "a/b".parse().unwrap();
        let link = link(&name, &digest, &["a/b+c".into()], &digest);
        let hex = digest.hex();
        assert_eq!(
            link,
            format!("</v2/a/b/referrers/sha256:{hex}?artifactType=a%2Fb%2Bc&last=sha256%3A{hex}>; rel=\"next\"")
        );
    }
}
