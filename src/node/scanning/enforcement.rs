//! Finds out whether anything enforces the policies.

use flotilla_raft::WholeState as _;
use flotilla_storage::StorageError;

use super::notes::NodeNotes;
use crate::documents::policy::{Mode, Policy};
use crate::kubernetes::survey::WebhookReach;
use crate::node::Node;
use crate::process::problems::{Problem, ProblemKind};
use crate::values::text::first_of;

/// How many policies a problem names.
const NAMED_MAX: usize = 10;

/// What to do about a policy without a webhook.
pub(crate) const INSTALL_WEBHOOKS: &str =
    "Set the chart's value admission.enabled, or see `flotilla policy webhooks --help`";

/// Why no webhook enforces policies.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum NoWebhook {
    NoPort,
    NotInstalled,
    /// Their configuration cannot be seen from here, so they may also just be idle.
    NeverCalled,
}

impl NoWebhook {
    /// `None` if there is a webhook.
    pub(crate) async fn find(node: &Node) -> Option<Self> {
        if has_no_port(node) {
            return Some(Self::NoPort);
        }
        let has_other_clusters = node.maintenance.reporters().all().await.is_ok_and(|all| !all.is_empty());
        match node.workloads.webhook_reach().await {
            WebhookReach::All { .. } => None,
            WebhookReach::None if !has_other_clusters && !node.config.kubernetes.role_optional => {
                Some(Self::NotInstalled)
            }
            _ => NodeNotes::gather(node).await.values().all(|notes| !notes.was_called).then_some(Self::NeverCalled),
        }
    }

    pub(crate) fn reason(self) -> &'static str {
        match self {
            Self::NoPort => "no node serves the webhooks, because none has `admission.listen`",
            Self::NotInstalled => "the webhooks are not installed",
            Self::NeverCalled => {
                "no API server has called the webhooks since the nodes started, so they may not be installed"
            }
        }
    }

    /// The problem that names the policies that should be enforced; `None` if there are none.
    pub(super) fn problem(self, policies: &[Policy]) -> Option<Problem> {
        let enforced = policies.iter().filter(|policy| policy.mode == Mode::Enforce);
        let names = Vec::from_iter(enforced.map(|policy| format!("policy/{}", policy.name)));
        let verb = match names.len() {
            0 => return None,
            1 => "has",
            _ => "have",
        };
        let message = format!("{} {verb} `mode: enforce`, but {}", first_of(&names, NAMED_MAX), self.reason());
        Some(Problem::new(ProblemKind::PolicyUnenforced, "", message, INSTALL_WEBHOOKS))
    }
}

fn has_no_port(node: &Node) -> bool {
    node.config.admission.listen.is_none() && node.settings.lack_webhooks()
}

/// The problem if a policy is enforced, but no node serves the webhooks. Does blocking I/O.
pub(crate) fn without_port(node: &Node) -> Result<Option<Problem>, StorageError> {
    if !has_no_port(node) {
        return Ok(None);
    }
    let policies = node.documents.policies_at(node.consensus.registry(), node.consensus.applied_index())?;
    Ok(NoWebhook::NoPort.problem(&policies))
}
