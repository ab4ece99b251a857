//! What happens in the cluster, as Events of its StatefulSet.

use std::time::{Duration, Instant};

/// How long a majority must be unreachable before this is reported.
const QUORUM_LOST_FOR: Duration = Duration::from_secs(10);

/// How long a drain may move no blobs before it counts as stuck.
const DRAIN_STUCK_AFTER: Duration = Duration::from_secs(10 * 60);

/// Something that an operator should know.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Notice {
    /// One word in camel case, as `kubectl get events` shows it.
    pub(crate) reason: &'static str,
    pub(crate) message: String,
    /// Whether someone should act.
    pub(crate) is_warning: bool,
}

impl Notice {
    pub(crate) fn normal(reason: &'static str, message: String) -> Self {
        Self { reason, message, is_warning: false }
    }

    pub(crate) fn warning(reason: &'static str, message: String) -> Self {
        Self { reason, message, is_warning: true }
    }
}

/// What a node sees of the cluster at one moment.
#[derive(Debug, Clone, Default)]
pub(super) struct ClusterView {
    /// Its own name.
    pub(super) name: String,
    pub(super) leads: bool,
    pub(super) quorum_lost_for: Duration,
    /// The number of damaged files that it has found since its start.
    pub(super) damaged: u64,
    /// The node that is being drained, and how many blobs are left on it.
    pub(super) draining: Option<(String, u64)>,
    /// Members whose pods the StatefulSet no longer has.
    pub(super) without_pod: Vec<String>,
    /// The number of pods that the StatefulSet should have.
    pub(super) replicas: usize,
}

/// Notices what changes.
#[derive(Debug, Default)]
pub(super) struct Watch {
    last: ClusterView,
    has_quorum: Option<bool>,
    /// The members without pods that were reported.
    without_pod: Vec<String>,
    /// Since when a drain has moved nothing, and whether this was reported.
    idle: Option<(Instant, bool)>,
}

impl Watch {
    /// Compares with the moment before.
    pub(super) fn notice(&mut self, seen: ClusterView, now: Instant) -> Vec<Notice> {
        let mut notices = Vec::new();
        let name = &seen.name;
        if seen.leads && !self.last.leads {
            notices.push(Notice::normal("LeaderElected", format!("{name} is the leader")));
        }
        let has_quorum = seen.quorum_lost_for < QUORUM_LOST_FOR;
        match self.has_quorum.replace(has_quorum) {
            Some(true) if !has_quorum => notices.push(Notice::warning(
                "QuorumLost",
                format!(
                    "{name} cannot reach a majority of the voters: images can be pulled, but nothing can be written"
                ),
            )),
            Some(false) if has_quorum => {
                notices
                    .push(Notice::normal("QuorumRegained", format!("{name} reaches a majority of the voters again")));
            }
            _ => {}
        }
        if let found @ 1.. = seen.damaged.saturating_sub(self.last.damaged) {
            let blobs = if found == 1 { "blob" } else { "blobs" };
            let message =
                format!("{name} found {found} damaged {blobs} and is replacing them from other nodes: check its disk");
            notices.push(Notice::warning("BlobDamaged", message));
        }
        notices.extend(self.stuck_drain(&seen, now));
        if seen.without_pod.is_empty() {
            self.without_pod.clear();
        }
        // `flotilla cluster resize` removes a member soon after its pod.
        let stay = !seen.without_pod.is_empty() && seen.without_pod == self.last.without_pod;
        if stay && self.without_pod != seen.without_pod {
            self.without_pod.clone_from(&seen.without_pod);
            let (names, size) = (seen.without_pod.join(", "), seen.replicas);
            let message = format!(
                "these members have no pods: {names}. To remove them, run `flotilla cluster resize {size}` in the pod of another \
                 node. To keep them, scale the StatefulSet up again"
            );
            notices.push(Notice::warning("MembersWithoutPods", message));
        }
        self.last = seen;
        notices
    }

    fn stuck_drain(&mut self, seen: &ClusterView, now: Instant) -> Option<Notice> {
        let (node, left) = seen.draining.as_ref().filter(|(_, left)| *left > 0)?;
        match &mut self.idle {
            Some((since, was_reported)) if self.last.draining == seen.draining => {
                if *was_reported || now - *since < DRAIN_STUCK_AFTER {
                    return None;
                }
                *was_reported = true;
                let left = match *left {
                    u64::MAX => ", because the node is unreachable".to_owned(),
                    left => format!(" ({left} are left)"),
                };
                let message = format!(
                    "the drain of {node} has moved no blobs for ten minutes{left}: see `flotilla cluster status`"
                );
                Some(Notice::warning("DrainStuck", message))
            }
            idle => {
                *idle = Some((now, false));
                None
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Change = (fn(&mut ClusterView), &'static str);

    fn reasons(watch: &mut Watch, seen: &ClusterView, now: Instant) -> Vec<&'static str> {
        watch.notice(seen.clone(), now).into_iter().map(|notice| notice.reason).collect()
    }

    #[test]
    fn each_change_is_noticed_once() {
        let (mut watch, now) = (Watch::default(), Instant::now());
        let mut seen = ClusterView { name: "n-0".into(), replicas: 3, ..ClusterView::default() };
        assert_eq!(reasons(&mut watch, &seen, now), [""; 0]);
        let changes: [Change; 4] = [
            (|seen| seen.leads = true, "LeaderElected"),
            (|seen| seen.quorum_lost_for = QUORUM_LOST_FOR, "QuorumLost"),
            (|seen| seen.quorum_lost_for = Duration::ZERO, "QuorumRegained"),
            (|seen| seen.damaged += 2, "BlobDamaged"),
        ];
        for (change, reason) in changes {
            change(&mut seen);
            assert_eq!(reasons(&mut watch, &seen, now), [reason]);
            assert_eq!(reasons(&mut watch, &seen, now), [""; 0], "{reason} again");
        }
        seen.without_pod = vec!["n-3".into()];
        assert_eq!(reasons(&mut watch, &seen, now), [""; 0], "it may be removed soon");
        assert_eq!(reasons(&mut watch, &seen, now), ["MembersWithoutPods"]);
        assert_eq!(reasons(&mut watch, &seen, now), [""; 0]);
        let without_pod = std::mem::take(&mut seen.without_pod);
        assert_eq!(reasons(&mut watch, &seen, now), [""; 0]);
        seen.without_pod = without_pod;
        assert_eq!(reasons(&mut watch, &seen, now), [""; 0]);
        assert_eq!(reasons(&mut watch, &seen, now), ["MembersWithoutPods"], "again");
    }

    #[test]
    fn a_drain_is_stuck_when_it_moves_nothing() {
        let (mut watch, start) = (Watch::default(), Instant::now());
        let at = |left| ClusterView { draining: Some(("n-4".into(), left)), ..ClusterView::default() };
        assert_eq!(reasons(&mut watch, &at(9), start), [""; 0]);
        assert_eq!(reasons(&mut watch, &at(8), start + DRAIN_STUCK_AFTER), [""; 0]);
        assert_eq!(reasons(&mut watch, &at(8), start + DRAIN_STUCK_AFTER * 2), ["DrainStuck"]);
        assert_eq!(reasons(&mut watch, &at(8), start + DRAIN_STUCK_AFTER * 3), [""; 0]);
        assert_eq!(reasons(&mut watch, &at(0), start + DRAIN_STUCK_AFTER * 4), [""; 0]);
    }
}
