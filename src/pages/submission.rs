//! Tells whether a form has already made its change, whichever node it was sent to.

use std::collections::{BTreeMap, HashMap};

use actix_web::HttpRequest;
use flotilla_raft::marks::with_mark;
use sha2::{Digest as _, Sha256};

use crate::http::error::{HttpError, blocking_http};
use crate::node::Node;
use crate::registry::view::View;

/// A form that somebody has sent. It is the same each time that they send it.
#[derive(Clone, Copy)]
pub(super) struct Submission {
    mark: u64,
    /// The revision at which the form was shown.
    seen: u64,
}

/// What other requests with the same form have done.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum EarlierChange {
    None,
    /// They have made changes at these revisions, and perhaps between them.
    Made {
        first: u64,
        last: u64,
    },
    /// The form is older than the requests that the cluster remembers.
    Unknown,
}

impl Submission {
    /// The form that an account has sent to a path. Its fields must include the revision `seen`.
    pub(super) fn new(account: &str, path: &str, fields: &HashMap<String, String>, seen: u64) -> Self {
        let hash = Sha256::digest(format!("{:?}", (account, path, BTreeMap::from_iter(fields))));
        Self { mark: u64::from_be_bytes(std::array::from_fn(|at| hash[at])), seen }
    }

    /// Carries the form out. Also returns the revisions at which that has changed something.
    pub(super) async fn run<T>(self, change: impl Future<Output = T>) -> (T, Vec<u64>) {
        with_mark(self.mark, change).await
    }

    /// Looks for changes that the form has made, other than those at the revisions `own`.
    ///
    /// # Errors
    /// 503 without a quorum.
    pub(super) async fn earlier_change(
        self,
        node: &Node,
        request: &HttpRequest,
        own: &[u64],
    ) -> Result<EarlierChange, HttpError> {
        node.consensus.read_barrier().await?;
        let view = View::of(request)?;
        let Some(mut revisions) = blocking_http(move || view.marked_revisions(self.mark, self.seen)).await? else {
            return Ok(EarlierChange::Unknown);
        };
        revisions.retain(|revision| !own.contains(revision));
        Ok(match (revisions.first(), revisions.last()) {
            (Some(&first), Some(&last)) => EarlierChange::Made { first, last },
            _ => EarlierChange::None,
        })
    }
}
