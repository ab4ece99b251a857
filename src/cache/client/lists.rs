//! The lists of another registry: repositories, tags and referrers (distribution specification, «Content Discovery»).
//!
//! An error means that the rest of a list is unknown, never that there is nothing more.

use bytes::Bytes;
use flotilla_storage::Digest;
use reqwest::header::{HeaderMap, LINK};
use reqwest::{Method, Response};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::response::read;
use super::sending::RemoteRequest;
use super::{Fault, RemoteClient, RemoteError, RemoteRepository};
use crate::documents::upstreams::Upstream;
use crate::registry::image::Companion;
use crate::registry::oci::extract::{Reference, encoded};
use crate::values::lenient;

/// The most that ECR, GitLab and distribution put on a page.
const FULL_PAGE: &str = "?n=1000";

/// The most pages of a list, and the size of the largest one in bytes.
const PAGES_MAX: usize = 10_000;
const PAGE_BYTES: usize = 16 << 20;

/// How many bytes of pages a list may have for each item that it may have, besides one page.
const ITEM_BYTES: usize = 256;

/// A list, as far as it has been read. After an error, the same call continues with the page that failed.
pub(crate) struct Paged<T> {
    pub(crate) items: Vec<T>,
    items_max: usize,
    pages: usize,
    bytes: usize,
    /// The query of the next page, and the scope with which the last one was read.
    next: Option<(String, String)>,
}

/// A manifest that refers to another one.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct RemoteReferrer {
    pub(crate) digest: Digest,
    pub(crate) media_type: Option<String>,
}

impl<T: DeserializeOwned> Paged<T> {
    /// A list that counts as endless after this many items.
    pub(crate) fn up_to(items_max: usize) -> Self {
        Self { items: Vec::new(), items_max, pages: 0, bytes: 0, next: None }
    }

    /// Reads pages until the last one, or until `is_enough`. `query` is that of the first page.
    async fn read(
        &mut self,
        client: &RemoteClient,
        mut request: RemoteRequest<'_>,
        path: &str,
        query: &str,
        is_enough: impl Fn(&[T]) -> bool,
    ) -> Result<(), RemoteError> {
        let upstream = request.upstream;
        let mut query = query.to_owned();
        let invalid =
            |reason: &str| RemoteError::invalid(format!("the list {path} of {} {reason}", upstream.registry()));
        loop {
            if let Some((next, scope)) = &self.next {
                query.clone_from(next);
                request.scope.clone_from(scope);
            }
            let page = client.send(&request, &format!("{path}{query}")).await?;
            let next = following(&page);
            self.add(&read(page, upstream, PAGE_BYTES).await?).map_err(invalid)?;
            let Some(next) = next.map_err(invalid)? else { return Ok(()) };
            if is_enough(&self.items) {
                return Ok(());
            }
            if next == query || self.pages >= PAGES_MAX {
                return Err(invalid("does not end"));
            }
            self.next = Some((next, request.scope.clone()));
        }
    }

    fn add(&mut self, page: &[u8]) -> Result<(), &'static str> {
        if !page.trim_ascii_start().starts_with(b"{") {
            return Err("is a web page or another document");
        }
        self.pages += 1;
        self.bytes += page.len();

        let page = lenient::json(page);
        let names = ["repositories", "tags", "manifests"];
        let fields = page.as_object().ok_or("is damaged")?;
        let items = fields.iter().find(|(name, _)| names.iter().any(|known| name.eq_ignore_ascii_case(known)));
        // Go writes an empty list as null, or leaves it out.
        let is_empty = fields.is_empty() || page.get("name").or(page.get("schemaVersion")).is_some();
        let items = match items.map(|(_, items)| items) {
            Some(Value::Array(items)) => items.as_slice(),
            Some(Value::Null) => &[],
            None if is_empty => &[],
            _ => return Err("is damaged"),
        };
        let item = |item: &Value| match item {
            Value::Number(tag) => T::deserialize(Value::String(tag.to_string())),
            item => T::deserialize(item),
        };
        let items: Result<Vec<T>, _> = items.iter().filter(|item| !item.is_null() && *item != "").map(item).collect();
        self.items.extend(items.map_err(|_| "is damaged")?);
        if self.items.len() > self.items_max || self.bytes > PAGE_BYTES + self.items_max * ITEM_BYTES {
            self.items.truncate(self.items_max);
            return Err("is too long");
        }
        Ok(())
    }
}

impl RemoteClient {
    /// Lists at least the repositories below a folder, which is empty or ends with a slash.
    pub(crate) async fn repositories(
        &self,
        upstream: &Upstream,
        folder: &str,
        list: &mut Paged<String>,
    ) -> Result<(), RemoteError> {
        let request = |scope: &str| RemoteRequest {
            upstream,
            method: Method::GET,
            headers: HeaderMap::new(),
            image: "_catalog".to_owned(),
            scope: scope.to_owned(),
        };
        // GHCR lists the repositories of all its users, so begin at the folder. ECR refuses that.
        let at_folder = format!("{FULL_PAGE}&last={}", encoded(folder));
        let ways = [
            (!folder.is_empty()).then_some(("registry:catalog:*", at_folder.as_str())),
            Some(("registry:catalog:*", FULL_PAGE)),
            // Quay sends an empty list instead of asking for a login, and refuses that scope.
            upstream.credentials.is_some().then_some(("", FULL_PAGE)),
        ];
        let mut listed = Ok(());
        for (scope, query) in ways.into_iter().flatten() {
            if scope.is_empty() {
                self.send(&request(scope), "").await?;
            }
            listed = list.read(self, request(scope), "_catalog", query, |names| is_past(names, folder)).await;
            if !list.items.is_empty() || listed.as_ref().is_err_and(|error| error.fault() != Fault::Item) {
                break;
            }
            list.next = None;
        }
        listed
    }
}

impl RemoteRepository<'_> {
    /// Lists the tags. With `only_stored`, another Flotilla leaves out those that it would have to fetch.
    pub(crate) async fn tags(&self, only_stored: bool, list: &mut Paged<String>) -> Result<(), RemoteError> {
        let query = format!("{FULL_PAGE}{}", if only_stored { "&stored=true" } else { "" });
        let request = RemoteRequest { headers: HeaderMap::new(), ..self.request(Method::GET) };
        list.read(&self.client, request, &format!("{}/tags/list", self.path()), &query, |_| false).await
    }

    /// Lists what refers to a manifest, such as signatures. `known` has the indexes that need not be read again.
    pub(crate) async fn referrers(
        &self,
        subject: &Digest,
        known: impl Fn(&Digest) -> Option<Bytes>,
        list: &mut Paged<RemoteReferrer>,
    ) -> Result<(), RemoteError> {
        let path = format!("{}/referrers/{subject}", self.path());
        match list.read(&self.client, self.request(Method::GET), &path, "", |_| false).await {
            // Registries without this endpoint answer with anything from 400 to 406, or with a web page.
            Err(error) if list.pages == 0 && error.fault() == Fault::Item => {}
            listed => return listed,
        }
        let Some(tag) = Companion::Referrers.tag(subject).map(Reference::Tag) else { return Ok(()) };
        let found = match self.resolve(&tag).await {
            Err(error) if error.is_missing() => return Ok(()),
            // GitLab takes the tag for the digest.
            Ok(found) if found.digest == *subject => return Ok(()),
            found => found?,
        };
        let index = match found.body.or_else(|| known(&found.digest)) {
            Some(index) => index,
            None => self.manifest(&tag).await?.body,
        };
        list.add(&index).map_err(|reason| RemoteError::invalid(format!("the list under the tag {tag} {reason}")))
    }
}

/// Whether no repository below a folder can follow. Registries sort by bytes, by segments, or not at all.
fn is_past(names: &[String], folder: &str) -> bool {
    let is_after =
        |name: &String| !name.starts_with(folder) && name.as_str() > folder && name.split('/').gt(folder.split('/'));
    names.last().is_some_and(is_after)
        && (names.is_sorted() || names.is_sorted_by(|one, next| one.split('/').le(next.split('/'))))
}

/// The query of the next page, from the `Link` header. Behind a proxy, the path in that header may be wrong.
fn following(page: &Response) -> Result<Option<String>, &'static str> {
    let links = page.headers().get_all(LINK).iter().filter_map(|links| links.to_str().ok());
    let mut links = links.flat_map(|links| links.split('<')).filter_map(|link| link.split_once('>'));
    let Some((next, _)) = links.find(|(_, parameters)| parameters.contains("next")) else { return Ok(None) };
    let (_, query) = next.split_once('?').ok_or("continues at an invalid link")?;
    Ok(Some(format!("?{query}")))
}

#[cfg(test)]
mod tests {
    use flotilla_storage::Algorithm;

    use super::*;

    #[test]
    fn a_list_continues_whatever_path_a_proxy_put_into_the_link() {
        let next = |link: Option<&str>| {
            let mut page = http::Response::builder();
            page = link.into_iter().fold(page, |page, link| page.header(LINK, link));
            following(&page.body("").unwrap().into())
        };
        assert_eq!(next(None), Ok(None));
        assert_eq!(next(Some("<https://r/style.css?v=1>; rel=preload")), Ok(None));
        for link in [
            "</v2/a/tags/list?last=b&n=2>; rel=\"next\"",
            "<https://r/api>; rel=help, <https://r/docker/v2/page/a/tags/list?last=b&n=2>; rel=next",
        ] {
            assert_eq!(next(Some(link)), Ok(Some("?last=b&n=2".into())), "{link}");
        }
        assert!(next(Some("</v2/a/tags/list>; rel=next")).unwrap_err().contains("invalid link"));
    }

    #[test]
    fn a_signature_without_annotations_is_listed() {
        let digest = Digest::of(Algorithm::Sha256, b"");
        let list = format!(
            r#"{{"schemaVersion": 2, "manifests": [{{"mediaType": "a/b", "digest": "{digest}", "size": 1, "annotations": null}}]}}"#
        );
        let mut listed = Paged::<RemoteReferrer>::up_to(1);
        listed.add(list.as_bytes()).unwrap();
        assert_eq!(listed.items[0].digest, digest);
        assert_eq!(listed.add(list.as_bytes()), Err("is too long"));
    }

    #[test]
    fn an_error_with_status_200_is_not_an_empty_list() {
        let add = |page: &str| Paged::<String>::up_to(1).add(page.as_bytes());
        assert!(add(r#"{"tags": null}"#).is_ok() && add(r#"{"name": "a"}"#).is_ok());
        assert!(add(r#"{"errors": []}"#).is_err() && add(r#"{"tags": ["a""#).is_err() && add("<html>").is_err());
    }

    #[test]
    fn odd_entries_do_not_hide_the_others() {
        let mut tags = Paged::<String>::up_to(2);
        assert_eq!([tags.add(br#"{"Tags": ["a", null, "", 7]}"#), tags.add(b"{}")], [Ok(()), Ok(())]);
        assert_eq!(tags.items, ["a", "7"]);
    }

    #[test]
    fn only_a_sorted_catalog_is_left_early() {
        let past = |names: &str, folder| is_past(&names.split(' ').map(str::to_owned).collect::<Vec<_>>(), folder);
        assert!(past("org/a other/a", "org/"));
        assert!(!past("org/a org/b", "org/") && !past("zoo/a other/a", "org/") && !past("a b", ""));
        assert!(!past("org/a", "org-x/") && !past("org-x/a", "org/"));
    }
}
