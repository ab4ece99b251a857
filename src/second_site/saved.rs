//! The roles of `follow` documents in a backup, so that a restored site knows whether it led last (docs/adr/0030).

use flotilla_raft::command::FollowAction;
use flotilla_raft::second_site::{FollowRecord, FollowRole, FollowScope, Lead, SavedRole};
use flotilla_raft::{DocumentKind, DocumentName, WholeState as _};
use flotilla_storage::StorageError;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::SecondSites;
use crate::documents::follow::scope;
use crate::http::error::{Code, HttpError};

/// The maximum number of Kubernetes clusters that a role lists.
pub(super) const CLUSTERS_MAX: usize = 1000;

/// The roles of all `follow` documents.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct SiteRoles {
    pub(crate) roles: Vec<SiteRole>,
}

/// The role of one `follow` document.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct SiteRole {
    /// The name of the document.
    pub(crate) name: String,
    pub(crate) repositories: Vec<String>,
    pub(crate) role: BackedUpRole,
    /// The latest lead that the site knew: `number`, `is_take_over`, `time_ms`, `site` and `by`.
    #[cfg_attr(test, schema(value_type = Object))]
    pub(crate) lead: Lead,
    /// The id of the other cluster.
    #[cfg_attr(test, schema(value_type = Option<String>))]
    #[serde(rename = "source")]
    pub(crate) primary: Option<Uuid>,
    /// The Kubernetes clusters that reported to it.
    pub(crate) clusters: Vec<String>,
}

/// What a site did with the repositories of a document.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "lowercase")]
pub(crate) enum BackedUpRole {
    Leading,
    Following,
    /// It took no pushes, and waited for a person or for the other site.
    Waiting,
}

impl SiteRole {
    /// The role of a record, for a backup; `None` if a new document would get the same role anyway.
    fn of(record: FollowRecord) -> Option<Self> {
        let role = match record.role {
            // The replica tells a restored site again.
            _ if record.is_from_notice() => return None,
            FollowRole::Leading => BackedUpRole::Leading,
            FollowRole::Following => BackedUpRole::Following,
            FollowRole::Stopped(_) | FollowRole::HandingOver | FollowRole::Superseded { .. } => BackedUpRole::Waiting,
            FollowRole::Joining(_) | FollowRole::Released => return None,
        };
        let mut lead = record.lead();
        // A record from release 0.14 has no lead for its take-over.
        if !record.knows_caches() && record.has_taken_over() {
            lead = Lead { is_take_over: true, time_ms: record.since_ms, ..lead };
        }
        let name = record.name.name().to_owned();
        Some(Self {
            name,
            repositories: record.scope.0,
            role,
            lead,
            primary: record.primary,
            clusters: record.standing.clusters,
        })
    }

    /// Checks a role from a backup, and converts it for the state machine. The error says which field is invalid.
    fn saved(self) -> Result<(DocumentName, SavedRole), String> {
        let name = DocumentName::new(DocumentKind::Follow, &self.name).map_err(|invalid| format!("name: {invalid}"))?;
        let scope: FollowScope = scope(&self.repositories).map_err(|reason| format!("repositories: {reason}"))?;
        if self.clusters.len() > CLUSTERS_MAX {
            return Err(format!("clusters: at most {CLUSTERS_MAX} are allowed"));
        }
        let role = match self.role {
            BackedUpRole::Leading => FollowRole::Leading,
            BackedUpRole::Following => FollowRole::Following,
            BackedUpRole::Waiting => {
                FollowRole::Stopped("this site neither led nor followed when its backup was made".to_owned())
            }
        };
        Ok((name, SavedRole { scope, role, lead: self.lead, primary: self.primary, clusters: self.clusters }))
    }
}

impl SecondSites {
    /// The roles of all `follow` documents, for a backup. Does blocking I/O.
    pub(crate) fn roles(&self) -> Result<SiteRoles, StorageError> {
        let records = self.consensus.registry().follows()?;
        Ok(SiteRoles { roles: records.into_iter().filter_map(SiteRole::of).collect() })
    }

    /// Takes the roles of a backup, unless this site knows of later ones.
    ///
    /// # Errors
    /// 400 if a role is invalid, 503 without a quorum.
    pub(crate) async fn restore_roles(&self, SiteRoles { roles }: SiteRoles) -> Result<(), HttpError> {
        let roles = roles.into_iter().map(SiteRole::saved).collect::<Result<Vec<_>, _>>();
        let roles = roles.map_err(|reason| HttpError::bad_request(Code::Unsupported, reason))?;
        self.consensus.read_barrier().await?;
        for (name, saved) in roles {
            let since = self.consensus.registry().follow(&name)?.map_or(0, |record| record.since);
            self.propose(self.command(&name, since, FollowAction::Restore(saved))).await?;
        }
        Ok(())
    }
}
