//! The manifests that refer to another one (distribution specification, «Listing Referrers»).

use std::ops::ControlFlow;
use std::sync::Arc;

use actix_web::http::header::{CONTENT_TYPE, HeaderName, HeaderValue, LINK};
use actix_web::{HttpRequest, HttpResponse};
use flotilla_raft::{Annotations, Referrer, RepositoryName};
use flotilla_storage::{Digest, StorageError};
use serde::{Serialize, Serializer};

use super::Oci;
use super::extract::encoded;
use super::manifest_document::OCI_INDEX;
use crate::access::fairness;
use crate::http::FLOTILLA_REVISION;
use crate::http::error::{HttpError, blocking_in_turn};
use crate::http::request::{query, query_all};
use crate::http::{checked, decimal};
use crate::registry::view::Repository;
use crate::values::json::RawJson;

const OCI_FILTERS_APPLIED: HeaderName = HeaderName::from_static("oci-filters-applied");

/// The most descriptors on one page, so that its cost does not grow with the list.
const PAGE_MAX: usize = 100;

/// A page is full at this many bytes of descriptors, because clients refuse an index of 4 MiB.
const PAGE_BYTES: usize = 2 << 20;

/// The memory for reading a page, in bytes: enough for a few copies of a manifest full of annotations.
const PAGE_MEMORY: usize = 16 << 20;

/// A page is full once the large manifests that are read for it have this many bytes.
const MANIFESTS_BYTES: u64 = 32 << 20;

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
    // Blocking work continues if the client disconnects, and holds both until it ends.
    let reserved = Arc::new((turn, memory));
    let held = reserved.clone();
    let candidates = blocking_in_turn(None, move || {
        let _held = held;
        Candidates::read(&reader, &subject, after, &wanted)
    });
    let Candidates { referrers, next, .. } = candidates.await?;

    let mut page = Page { next, ..Page::default() };
    for (digest, candidate) in referrers {
        let described = match candidate {
            Candidate::Described(described) => described,
            Candidate::Large(referrer) => {
                let manifest = oci.read_file(&digest, referrer.size).await;
                let held = reserved.clone();
                let described = blocking_in_turn(None, move || {
                    let _held = held;
                    // One manifest that is out of reach must not hide the other referrers.
                    let Ok(manifest) = manifest else { return Ok(descriptor(&digest, referrer)) };
                    let [annotations] = RawJson::parse(&manifest).fields(["annotations"]);
                    Ok::<_, HttpError>(descriptor(
                        &digest,
                        Referrer { annotations: annotations.annotations(), ..referrer },
                    ))
                });
                described.await?
            }
        };
        if page.add(digest, &described).is_break() {
            break;
        }
    }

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

/// The referrers that may fit into a page, as far as the state tells.
#[derive(Default)]
struct Candidates {
    referrers: Vec<(Digest, Candidate)>,
    described_bytes: usize,
    manifests_bytes: u64,
    /// The digest after which further referrers may follow.
    next: Option<Digest>,
}

enum Candidate {
    /// The descriptor as text.
    Described(String),
    /// Its annotations are abridged. The manifest has all of them.
    Large(Referrer),
}

impl Candidates {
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
        let mut found = Self::default();
        let mut last = after;
        let mut scanned = 0;
        repository.referrers(subject, after.as_ref(), |digest, referrer| {
            let is_wanted = is_wanted(types, referrer.artifact_type.as_deref());
            if scanned == SCAN_MAX || (is_wanted && found.is_full()) {
                found.next = last;
                return ControlFlow::Break(());
            }
            if is_wanted {
                found.add(digest, referrer);
            }
            scanned += 1;
            last = Some(digest);
            ControlFlow::Continue(())
        })?;
        Ok(found)
    }

    fn is_full(&self) -> bool {
        self.referrers.len() == PAGE_MAX
            || self.described_bytes >= PAGE_BYTES
            || self.manifests_bytes >= MANIFESTS_BYTES
    }

    fn add(&mut self, digest: Digest, referrer: Referrer) {
        let candidate = if Referrer::is_large(referrer.size) {
            self.manifests_bytes += referrer.size;
            Candidate::Large(Referrer { annotations: referrer.annotations.abridged(), ..referrer })
        } else {
            let described = descriptor(&digest, referrer);
            self.described_bytes += described.len();
            Candidate::Described(described)
        };
        self.referrers.push((digest, candidate));
    }
}

/// One page of an index as text.
#[derive(Default)]
struct Page {
    descriptors: String,
    last: Option<Digest>,
    /// The digest after which the next page begins.
    next: Option<Digest>,
}

impl Page {
    /// Adds a descriptor, or breaks if the page is full. The first descriptor is always added, whatever its size.
    fn add(&mut self, digest: Digest, descriptor: &str) -> ControlFlow<()> {
        if self.last.is_some() {
            if self.descriptors.len() + descriptor.len() > PAGE_BYTES {
                self.next = self.last;
                return ControlFlow::Break(());
            }
            self.descriptors.push(',');
        }
        self.descriptors.push_str(descriptor);
        self.last = Some(digest);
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
        #[serde(skip_serializing_if = "Annotations::is_empty", serialize_with = "as_object")]
        annotations: Annotations,
    }
    let Referrer { media_type, size, artifact_type, annotations } = referrer;
    let descriptor = Descriptor { media_type, digest, size, artifact_type, annotations };
    serde_json::to_string(&descriptor).expect("texts and numbers become JSON")
}

fn as_object<S: Serializer>(annotations: &Annotations, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_map(annotations.iter())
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
            annotations: Annotations::from_iter([("k", "v".repeat(annotation).as_str())]),
        }
    }

    #[test]
    fn a_page_is_bounded_in_number_and_bytes_and_never_empty() {
        let digest = Digest::of(Algorithm::Sha256, b"a");
        let mut few = Page::default();
        assert!(few.add(digest, &descriptor(&digest, referrer(3 << 20))).is_continue());
        assert!(few.add(digest, &descriptor(&digest, referrer(1))).is_break());
        for (size, expected) in [(3, PAGE_MAX), (4 << 20, 8)] {
            let mut many = Candidates::default();
            while !many.is_full() {
                many.add(digest, Referrer { size, ..referrer(1) });
            }
            assert_eq!(many.referrers.len(), expected);
        }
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
