//! What the Raft leader does for one `follow` document: it puts the document into effect, and runs the work for its
//! role.

use flotilla_raft::command::{FirstRole, FollowAction};
use flotilla_raft::second_site::{FollowRole, FollowScope};
use flotilla_raft::{Actor, DocumentKind, DocumentName, WholeState as _, actor};
use tokio::time::timeout;

use super::error::FollowError;
use super::link::SiteLink;
use super::replica::{Replica, Transfers};
use super::role_check::RoleCheck;
use super::{Declared, FIRST_ANSWER_WITHIN, SecondSites};
use crate::peers::supervisor::Worker;
use crate::process::blocking::blocking;

/// The work for one document in one role.
pub(super) struct SiteWorker {
    pub(super) site: SecondSites,
    pub(super) declared: Declared,
}

/// Everything that a worker depends on. The supervisor replaces the worker when any of it changes.
#[derive(PartialEq)]
pub(super) struct RoleVersion {
    /// The revision of the document.
    document: u64,
    /// The revision at which the role last changed; `None` if the document has no record yet.
    role: Option<u64>,
    /// Whether the record says that accounts are copied. A restore can change this without changing the role.
    copies_accounts: bool,
    /// The paths of this site's upstreams within the document's scope.
    caches: FollowScope,
    /// The level of this site's state, which decides in which form the primary offers its documents.
    level: u32,
}

impl Worker for SiteWorker {
    const KIND: DocumentKind = DocumentKind::Follow;
    type Version = RoleVersion;
    type Kept = Transfers;

    fn document(&self) -> &DocumentName {
        &self.declared.name
    }

    fn version(&self) -> RoleVersion {
        let Declared { follow, record, caches, level, .. } = &self.declared;
        let role = record.as_ref().map(|record| record.since);
        let copies_accounts = record.as_ref().is_some_and(|record| record.standing.copies_accounts);
        RoleVersion { document: follow.revision, role, copies_accounts, caches: caches.clone(), level: *level }
    }

    async fn work(&mut self, transfers: &Transfers) -> anyhow::Result<()> {
        let actor = Actor::Replica(self.declared.name.name()).into();
        Ok(actor::on_behalf_of(actor, self.run_once(transfers)).await?)
    }
}

impl SiteWorker {
    /// Puts the document into effect if that is still to do, and otherwise works until its role changes.
    async fn run_once(&mut self, transfers: &Transfers) -> Result<(), FollowError> {
        let site = &self.site;
        site.consensus.read_barrier().await?;
        let link = site.link(self.declared.follow.content.clone()).await?;
        self.declared.record = site.consensus.registry().follow(&self.declared.name)?;
        let Some(record) = self.declared.in_effect().cloned() else { return site.define(&self.declared, &link).await };
        if record.role == FollowRole::Following {
            return Replica::new(site.clone(), record, link, transfers.clone()).follow().await;
        }
        transfers.lock().clear();
        RoleCheck::new(site.clone(), record, link).run().await
    }
}

impl SecondSites {
    /// Puts a document into effect.
    async fn define(&self, declared: &Declared, link: &SiteLink) -> Result<(), FollowError> {
        let former = declared.record.as_ref();
        let is_new = former.is_none_or(|record| record.role == FollowRole::Released);
        let action = FollowAction::Define {
            document: declared.follow.revision,
            scope: link.follow.scope.clone(),
            caches: declared.caches.clone(),
            copies_accounts: link.follow.copies_accounts,
            first: if is_new { self.first_role(link).await? } else { FirstRole::Following },
        };
        let since = former.map_or(0, |record| record.since);
        self.propose(self.command(&declared.name, since, action)).await?;
        Ok(())
    }

    /// Chooses the role of a new document. The site that takes the pushes also gets a document, to prepare for a
    /// switch, and must not become read-only then, even for a moment.
    async fn first_role(&self, link: &SiteLink) -> Result<FirstRole, FollowError> {
        let here = self.offer(&link.follow);
        let mut records = here.registry.follows()?;
        records.retain(|record| record.role == FollowRole::Released && record.scope.includes(&here.scope));
        // What was here when an earlier document was deleted does not count as pushed.
        let released_at = records.iter().map(|record| record.since).max().unwrap_or(0);
        if blocking(move || here.has_pushes_after(released_at)).await?? {
            return Ok(FirstRole::Joining);
        }
        match timeout(FIRST_ANSWER_WITHIN, link.site(None)).await {
            Ok(Ok(other)) if other.follows_or_is(link.own) => Ok(FirstRole::Leading),
            _ => Ok(FirstRole::Following),
        }
    }
}
