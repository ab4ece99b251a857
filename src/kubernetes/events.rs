//! What happens in the cluster, as Events of its StatefulSet.

use std::time::{Duration, Instant};

use crate::process::problems::{Problem, ProblemKind};
use crate::values::escape;

/// How long a drain may move no blobs before it counts as stuck.
const DRAIN_STUCK_AFTER: Duration = Duration::from_secs(10 * 60);

/// Something that an operator should know.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Notice {
    /// One word in camel case, as `kubectl get events` shows it.
    pub(crate) reason: String,
    pub(crate) message: String,
    /// Whether someone should act.
    pub(crate) is_warning: bool,
}

impl Notice {
    pub(crate) fn normal(reason: &str, message: String) -> Self {
        Self { reason: reason.to_owned(), message: escape::line(&message).into_owned(), is_warning: false }
    }

    pub(crate) fn warning(reason: &str, message: String) -> Self {
        Self { is_warning: true, ..Self::normal(reason, message) }
    }
}

/// What a node sees of the cluster at one moment.
#[derive(Debug, Clone, Default)]
pub(super) struct ClusterView {
    /// Its own name.
    pub(super) name: String,
    pub(super) leads: bool,
    pub(super) problems: Vec<Problem>,
    /// The node that is being drained, and how many blobs are left on it.
    pub(super) draining: Option<(String, u64)>,
    /// Members whose pods the StatefulSet no longer has, but that are not removed, because fewer than three would remain.
    pub(super) without_pod: Vec<String>,
    /// The number of pods that the StatefulSet should have.
    pub(super) replicas: usize,
}

/// Notices what changes.
#[derive(Debug, Default)]
pub(super) struct Watch {
    last: ClusterView,
    /// The problems that this node has reported.
    reported: Vec<Problem>,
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
        notices.extend(self.changed_problems(&seen));
        notices.extend(self.stuck_drain(&seen, now));
        if seen.without_pod.is_empty() {
            self.without_pod.clear();
        }
        // `flotilla cluster resize` removes a member soon after its pod.
        let stay = !seen.without_pod.is_empty() && seen.without_pod == self.last.without_pod;
        if stay && self.without_pod != seen.without_pod {
            self.without_pod.clone_from(&seen.without_pod);
            let names = seen.without_pod.join(", ");
            let size = seen.replicas;
            let message = format!(
                "these members have no pods: {names}. They are not removed, because `replicas` is below 3. Raise it again, or \
                 run `flotilla cluster resize {size}` in the pod of another node"
            );
            notices.push(Notice::warning("MembersWithoutPods", message));
        }
        self.last = seen;
        notices
    }

    /// The problems that have begun or ended. What all nodes see is left to the leader, if there is one.
    fn changed_problems(&mut self, seen: &ClusterView) -> Vec<Notice> {
        let has = |list: &[Problem], problem: &Problem| list.iter().any(|other| other.key() == problem.key());
        let ended = self.reported.extract_if(.., |problem| !has(&seen.problems, problem)).map(|problem| {
            let reason = if problem.is(ProblemKind::NoQuorum) { "QuorumRegained" } else { "ProblemResolved" };
            Notice::normal(reason, format!("resolved: {problem}"))
        });
        let mut notices: Vec<_> = ended.collect();
        for problem in &seen.problems {
            let is_own = seen.leads || !problem.nodes.is_empty() || problem.is(ProblemKind::NoQuorum);
            if is_own && !has(&self.reported, problem) {
                notices.push(Notice::warning(&reason(problem), format!("{problem}. {}", problem.remedy)));
                self.reported.push(problem.clone());
            }
        }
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

/// The name of a problem in camel case. Two Events are older than the names, and keep their reasons.
fn reason(problem: &Problem) -> String {
    match &problem.name {
        _ if problem.is(ProblemKind::NoQuorum) => "QuorumLost".to_owned(),
        _ if problem.is(ProblemKind::DamageFound) => "BlobDamaged".to_owned(),
        name => name.split('_').map(|word| word[..1].to_uppercase() + &word[1..]).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Change = (fn(&mut ClusterView), &'static str);

    fn reasons(watch: &mut Watch, seen: &ClusterView, now: Instant) -> Vec<String> {
        watch.notice(seen.clone(), now).into_iter().map(|notice| notice.reason).collect()
    }

    #[test]
    fn each_change_is_noticed_once() {
        let mut watch = Watch::default();
        let now = Instant::now();
        let mut seen = ClusterView { name: "n-0".into(), replicas: 3, ..ClusterView::default() };
        assert_eq!(reasons(&mut watch, &seen, now), [""; 0]);
        let changes: [Change; 6] = [
            (|seen| seen.leads = true, "LeaderElected"),
            (|seen| seen.problems.push(Problem::new(ProblemKind::NoQuorum, "", "", "")), "QuorumLost"),
            (|seen| seen.problems.clear(), "QuorumRegained"),
            (|seen| seen.problems.push(Problem::new(ProblemKind::DamageFound, "", "", "")), "BlobDamaged"),
            (|seen| seen.problems.clear(), "ProblemResolved"),
            (|seen| seen.problems.push(Problem::new(ProblemKind::DiskNearlyFull, "", "", "")), "DiskNearlyFull"),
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
    fn the_words_of_an_upstream_are_escaped() {
        let problems = vec![Problem::new(ProblemKind::UpstreamFailing, "", "a\n\u{202e}b", "Wait")];
        let notices =
            Watch::default().notice(ClusterView { leads: true, problems, ..ClusterView::default() }, Instant::now());
        assert_eq!(notices[1].message, r"a\n\u202eb. Wait");
    }

    #[test]
    fn a_drain_is_stuck_when_it_moves_nothing() {
        let mut watch = Watch::default();
        let start = Instant::now();
        let at = |left| ClusterView { draining: Some(("n-4".into(), left)), ..ClusterView::default() };
        assert_eq!(reasons(&mut watch, &at(9), start), [""; 0]);
        assert_eq!(reasons(&mut watch, &at(8), start + DRAIN_STUCK_AFTER), [""; 0]);
        assert_eq!(reasons(&mut watch, &at(8), start + DRAIN_STUCK_AFTER * 2), ["DrainStuck"]);
        assert_eq!(reasons(&mut watch, &at(8), start + DRAIN_STUCK_AFTER * 3), [""; 0]);
        assert_eq!(reasons(&mut watch, &at(0), start + DRAIN_STUCK_AFTER * 4), [""; 0]);
    }
}
