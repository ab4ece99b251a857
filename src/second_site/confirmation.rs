//! Ends the pause of retention for a team whose rules were copied from another site (docs/adr/0045).

use flotilla_raft::command::FollowAction;
use flotilla_raft::{DocumentCondition, DocumentName, WholeState as _};

use super::SecondSites;
use super::error::FollowError;
use crate::documents::parse_stored;
use crate::documents::proposal::Proposal;
use crate::documents::retention_copy::CopyReach;
use crate::http::error::{Code, HttpError};
use crate::process::blocking::blocking;

impl SecondSites {
    /// Lets a copied retention document delete in all paths of its team, after the usual notice. Returns the revision.
    ///
    /// # Errors
    /// 404 if retention is not paused for the team, 412 if the document has changed meanwhile, 503 without a quorum.
    pub(crate) async fn confirm_retention(&self, name: &DocumentName) -> Result<u64, HttpError> {
        self.consensus.read_barrier().await?;
        match self.store_confirmation(name).await? {
            Some(revision) => Ok(revision),
            None => Err(HttpError::not_found(Code::Unsupported, format!("{name} is not waiting for a confirmation"))),
        }
    }

    async fn store_confirmation(&self, name: &DocumentName) -> Result<Option<u64>, FollowError> {
        let site = self.clone();
        let name = name.clone();
        let prepare = move || {
            let registry = site.consensus.registry();
            let in_force = site.maintenance.documents();
            let stored = registry.document_at(&name, u64::MAX)?;
            if !in_force.paused_retention(registry)?.iter().any(|team| team == name.name()) {
                return anyhow::Ok(None);
            }
            let Some((revision, version)) = stored else { return Ok(None) };
            let put = parse_stored(&CopyReach::Confirmed.added_to(&version.text.unwrap_or_default()))?;
            let proposal = Proposal { put, condition: Some(DocumentCondition::At(revision)), ..Proposal::default() };
            let record = site.copies()?.get(&name).map(|follow| registry.follow(follow)).transpose()?;
            Ok(Some((proposal, record.flatten())))
        };
        let Some((proposal, record)) = blocking(prepare).await?? else { return Ok(None) };
        let in_force = self.maintenance.documents();
        let command = match record {
            // Apply only lets the record of a copy change it.
            Some(record) => {
                let change = Box::new(proposal.change(&self.consensus, in_force).await?);
                self.command(
                    &record.name,
                    record.since,
                    FollowAction::Documents { change, origins: Vec::new(), known: None },
                )
            }
            None => proposal.command(&self.consensus, in_force).await?,
        };
        self.propose(command).await.map(Some)
    }
}
