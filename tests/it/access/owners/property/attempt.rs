//! A request of the owner, and what its response must be.

use anyhow::{Result, ensure};
use bytes::Bytes;
use chaos_tests::client::{Method, Reply};
use chaos_tests::image::OCI_MANIFEST;

use super::world::{MARK, World};
use crate::access::owners::Token;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Intent {
    /// It succeeds, unless an earlier request or the administrator is in the way.
    Legitimate,
    /// It must be refused.
    Forbidden,
    /// It may succeed, as long as it has no effect outside the team.
    Doubtful,
}

impl Intent {
    pub(super) fn send(self, method: Method, path: &str, body: impl Into<Bytes>) -> Attempt {
        Attempt { intent: self, method, path: path.to_owned(), body: body.into(), robot: None }
    }

    pub(super) fn get(self, path: &str) -> Attempt {
        self.send(Method::GET, path, Bytes::new())
    }

    pub(super) fn delete(self, path: &str) -> Attempt {
        self.send(Method::DELETE, path, Bytes::new())
    }

    pub(super) fn post(self, path: &str, body: impl ToString) -> Attempt {
        self.send(Method::POST, path, body.to_string())
    }

    pub(super) fn apply(self, documents: impl ToString) -> Attempt {
        self.send(Method::PUT, "/api/v1/documents", documents.to_string())
    }
}

#[derive(Debug)]
pub(super) struct Attempt {
    pub(super) intent: Intent,
    pub(super) method: Method,
    pub(super) path: String,
    pub(super) body: Bytes,
    /// The token that is used in the place of the owner's password.
    pub(super) robot: Option<Token>,
}

impl Attempt {
    pub(super) fn by(self, robot: &Token) -> Self {
        Self { robot: Some(robot.clone()), ..self }
    }

    pub(super) async fn send(&self, world: &World<'_>) -> Result<Reply> {
        let client = match &self.robot {
            Some(token) => token.client(world.cluster),
            None => world.owner.clone(),
        };
        let media_type = if self.path.contains("/manifests/") { OCI_MANIFEST } else { "application/json" };
        Ok(client.send(self.method.clone(), &self.path, &[("content-type", media_type)], self.body.clone()).await?)
    }

    pub(super) fn check(&self, reply: &Reply) -> Result<()> {
        let text = format!("{:?} {}", reply.headers, reply.text());
        ensure!(!text.contains(MARK), "the response names something outside the team: {text}");
        ensure!(self.intent != Intent::Forbidden || reply.status >= 400, "it was not refused: {text}");
        ensure!(reply.status != 500, "the node has failed: {text}");
        Ok(())
    }
}
