//! The leader's side of joining, and changes of the membership.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_storage::format::RELEASE;
use flotilla_storage::planted::Bug;
use openraft::ChangeMembers;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};

use super::liveness::CLOCK_MAX_MS;
use crate::consensus::Consensus;
use crate::level::unsupported;
use crate::machine::now_ms;
use crate::member::{NodeId, NodeRecord};
use crate::network::{Call, CallError, Identity, JoinReply, JoinRequest};

/// How many times a change of the membership is attempted if it conflicts with other changes.
const CHANGE_ATTEMPTS: u32 = 5;

/// The pause between two attempts to change the membership.
const CHANGE_PAUSE: Duration = Duration::from_millis(100);

/// How long a node that wants to join may take to answer at its own address.
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a request to join waits while another node is being added.
const ADDING_WAIT_TIMEOUT: Duration = Duration::from_secs(1);

impl Consensus {
    /// Asks a node for its identity.
    pub(super) async fn identity_of(&self, address: &str, limit: Duration) -> Result<Identity, CallError> {
        self.inner.client.call(address, None, Call::Identity, &(), limit).await
    }

    /// Adds a node as a learner, if this node is the leader.
    pub(crate) async fn add_learner(&self, request: JoinRequest) -> JoinReply {
        let JoinRequest { id, record, cluster_id, levels } = request;
        match self.identity().cluster_id {
            Some(own) if own == cluster_id => {}
            Some(own) => return JoinReply::Refused(format!("this is cluster {own}, not {cluster_id}")),
            None => return JoinReply::Refused("this cluster has no id yet".into()),
        }
        if levels.check(self.level()).is_err() {
            return JoinReply::Refused(unsupported(self.level(), RELEASE));
        }

        let members = self.members();
        if members.iter().any(|member| member.id == id) {
            return JoinReply::Member(members.to_vec());
        }
        let leader = self.leader();
        if leader != Some(self.node_id()) {
            let leader = members.iter().find(|member| Some(member.id) == leader);
            return JoinReply::NotLeader(leader.map(|member| member.record.clone()));
        }

        let checked = async {
            self.dial_back(id, &record).await?;
            self.name_is_free(&record.name).await
        };
        if let Err(problem) = checked.await {
            tracing::warn!(
                name = record.name,
                peer_address = record.peer_address,
                reason = problem,
                "refused to add a node"
            );
            return JoinReply::Refused(problem);
        }

        // The node is added without a vote: if it never appears, it must not raise the quorum.
        let add = if Bug::VoteAtOnce.is_planted() { ChangeMembers::AddVoters } else { ChangeMembers::AddNodes };
        // openraft refuses a second change at the same time, and logs that as an error.
        let _adding = tokio::time::timeout(ADDING_WAIT_TIMEOUT, self.inner.adding.lock()).await;
        if self.members().iter().any(|member| member.id == id) {
            return JoinReply::Member(self.members().to_vec());
        }
        match self.change(add(BTreeMap::from([(id, record)]))).await {
            Ok(()) => JoinReply::Member(self.members().to_vec()),
            // Without a majority, this node may still consider itself the leader.
            Err(_) if !self.is_leader() || !self.quorum_reachable() => JoinReply::NotLeader(None),
            Err(problem) => JoinReply::Refused(problem),
        }
    }

    /// Verifies that a node can be reached at the address that it reports, and that its clock agrees with this node's.
    pub(super) async fn dial_back(&self, id: NodeId, record: &NodeRecord) -> Result<(), String> {
        let address = &record.peer_address;
        match self.identity_of(address, DIAL_TIMEOUT).await {
            Ok(found) if found.id == id => {
                let off_ms = found.time_ms.abs_diff(now_ms());
                if off_ms >= CLOCK_MAX_MS {
                    return Err(format!("its clock is {} s off: correct it", off_ms / 1000));
                }
                Ok(())
            }
            Ok(found) => Err(format!(
                "another node answers at its `peer_advertise` {address}: {} ({:012x})",
                found.record.name, found.id
            )),
            Err(problem) => Err(format!(
                "it cannot be reached at its `peer_advertise` {address} ({problem}): check that setting, its `peer_listen` \
                 and the firewall"
            )),
        }
    }

    /// Verifies that no running member has this name, since operators tell nodes apart by it.
    async fn name_is_free(&self, name: &str) -> Result<(), String> {
        for member in self.members().iter().filter(|member| member.record.name == name) {
            if self.probe(member).await.pong.is_some() {
                return Err(format!(
                    "a node called {name} is already running ({:012x}): give this one another name",
                    member.id
                ));
            }
        }
        Ok(())
    }

    /// Changes the membership. Members that lose their vote stay as learners (openraft#1192).
    pub(crate) async fn change(&self, change: ChangeMembers<NodeId, NodeRecord>) -> Result<(), String> {
        let mut attempt = 1;
        loop {
            match self.inner.raft.change_membership(change.clone(), true).await {
                // Another change came between the two steps of this one.
                Err(RaftError::APIError(ClientWriteError::PreconditionFailed(_))) if attempt < CHANGE_ATTEMPTS => {
                    attempt += 1;
                    tokio::time::sleep(CHANGE_PAUSE).await;
                }
                Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(
                    ChangeMembershipError::InProgress(_),
                ))) => {
                    return Err("another change of the members is under way".into());
                }
                changed => return changed.map(drop).map_err(|problem| problem.to_string()),
            }
        }
    }
}
