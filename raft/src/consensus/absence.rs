//! Tells operators why a member does not answer.

use std::fmt;

use super::Consensus;
use crate::member::Member;
use crate::network::{CallError, ConnectionFailure, Identity};

/// Why a member does not take part.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Absence {
    /// What happens at the member's address, such as `connection refused`.
    pub reason: String,
    /// What the operator should do, as a sentence without its full stop.
    pub remedy: &'static str,
    /// Whether a node is known to run, at the member's address or elsewhere. If so, nothing suggests a lost disk.
    pub is_running: bool,
}

impl fmt::Display for Absence {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}. {}", self.reason, self.remedy)
    }
}

/// How the last ping to a member has failed.
#[derive(Clone)]
pub(super) enum FailedPing {
    Error(CallError),
    /// Another node, with this identity, has answered at the member's address.
    Stranger(Identity),
}

impl Consensus {
    /// Why a member does not answer; `None` if it does, or has not been asked yet.
    pub fn absence_of(&self, member: &Member) -> Option<Absence> {
        if self.reachable(member.id) {
            return None;
        }
        if let Some(address) = self.waits_at(member.id) {
            let remedy = "Its log says what it waits for. If half of the nodes or more have moved, run `flotilla cluster confirm-move`";
            return Some(Absence {
                reason: format!("it has moved to {address}, and is not accepted yet"),
                remedy,
                is_running: true,
            });
        }

        let own_cluster = self.identity().cluster_id;
        Some(match self.inner.liveness.failed_ping(member.id)? {
            FailedPing::Error(error) => Absence {
                reason: error.to_string(),
                remedy: error.remedy(),
                is_running: matches!(
                    error,
                    CallError::Refused { .. } | CallError::Unreachable(ConnectionFailure::OtherSecret)
                ),
            },
            FailedPing::Stranger(other) if other.cluster_id.is_some_and(|id| Some(id) != own_cluster) => Absence {
                is_running: true,
                reason: format!("{} of another cluster answers there", other.record.name),
                remedy: "Check `data_dir` and `peers` of that node",
            },
            FailedPing::Stranger(other) if other.record.name == member.record.name => Absence {
                is_running: true,
                reason: "a node with its name, but without its data, answers there".into(),
                remedy: "Check its `data_dir`, and that its disk is mounted",
            },
            FailedPing::Stranger(other) => Absence {
                is_running: true,
                reason: format!("{} answers there", other.record.name),
                remedy: "Start it with its own address in `peer_advertise`",
            },
        })
    }
}
