//! What a primary without a `follow` document does when a replica says that it has taken over (docs/adr/0045).
//!
//! The replica's token can only read, and may be stolen. So each account can only stop pushes once: its record stays when an
//! administrator overrules it.

use flotilla_raft::command::FollowAction;
use flotilla_raft::second_site::Lead;
use flotilla_raft::{DocumentKind, DocumentName};
use flotilla_storage::{Algorithm, Digest};

use super::SecondSites;
use super::offer::Offer;
use crate::http::error::{HttpError, blocking_http};

impl SecondSites {
    /// Stops pushes to the repositories that a replica may follow. `lead` names the replica's account.
    ///
    /// # Errors
    /// 409 if a `follow` document decides that, or if the account has done this before; 503 without a quorum.
    pub(crate) async fn give_way(&self, followed: Offer, lead: Lead) -> Result<(), HttpError> {
        let account = lead.by.clone();
        let hash = Digest::of(Algorithm::Sha256, account.as_bytes());
        let name = DocumentName::new(DocumentKind::Follow, &format!("replica-{:.8}", hash.hex()))?;
        let scope = followed.scope.clone();
        let caches = blocking_http(move || followed.caches()).await?;
        let revision = self.propose(self.command(&name, 0, FollowAction::GiveWay { scope, caches, to: lead })).await?;
        tracing::error!(account, "a replica has taken over: pushes stop");
        self.consensus.wait_applied_everywhere(revision).await;
        Ok(())
    }
}
