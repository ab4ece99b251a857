//! Changes a block without losing what others add to it at the same time.

use anyhow::{Context as _, anyhow};
use reqwest::header::{ETAG, HeaderValue, IF_MATCH, IF_NONE_MATCH};
use reqwest::{Method, RequestBuilder, Response, StatusCode};

use super::api::{self, Failure, Node};
use crate::documents::block::Block;

/// How often a block is read and written if others change it in between.
const ATTEMPTS: usize = 10;

/// Writes the text that `change` makes of the current block with this name, if it returns one. Starts again if somebody else
/// writes the block in between, whose digests would otherwise be lost. `query` is empty or begins with `?`.
pub(crate) async fn update(
    node: &Node,
    name: &str,
    query: &str,
    change: &impl Fn(Option<Block>) -> Option<String>,
) -> Result<Option<Response>, Failure> {
    for _ in 0..ATTEMPTS {
        let (current, (condition, version)) = match read(node, name).await? {
            Some((block, version)) => (Some(block), (IF_MATCH, version)),
            None => (None, (IF_NONE_MATCH, HeaderValue::from_static("*"))),
        };
        let Some(text) = change(current) else { return Ok(None) };
        let fill = |request: RequestBuilder| request.timeout(api::RETRY_TIMEOUT).header(condition, version).body(text);
        let answer = node.open(Method::PUT, &format!("/api/v1/documents{query}"), fill).await;
        let answer = answer.map_err(Failure::Temporary)?;
        if answer.status() != StatusCode::PRECONDITION_FAILED {
            return api::succeeded(answer).await.map(Some);
        }
    }
    Err(Failure::Final(anyhow!("block/{name} was not written, because others keep changing it: run this again")))
}

/// A block and its `ETag`; `None` if it does not exist.
async fn read(node: &Node, name: &str) -> Result<Option<(Block, HeaderValue)>, Failure> {
    let path = format!("/api/v1/documents/block/{name}");
    let answer = node.open(Method::GET, &path, |request| request.timeout(api::RETRY_TIMEOUT)).await;
    let answer = answer.map_err(Failure::Temporary)?;
    if answer.status() == StatusCode::NOT_FOUND {
        return Ok(None);
    }
    let answer = api::succeeded(answer).await?;
    let version = answer.headers().get(ETAG).cloned();
    let version = version.with_context(|| format!("block/{name} came without an ETag")).map_err(Failure::Final)?;
    let text = answer.text().await.map_err(|error| Failure::Temporary(error.without_url().into()))?;
    let block = Block::parse(&text).with_context(|| format!("cannot read block/{name}")).map_err(Failure::Final)?;
    Ok(Some((block, version)))
}
