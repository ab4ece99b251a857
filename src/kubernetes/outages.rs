//! Decides which pods to take out of the Services. Does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use super::pods::{PodReadiness, PodState};

/// How long a node must have been unreachable, in addition to the pings that it missed until then.
const MARKED_AFTER: Duration = Duration::from_millis(500);

/// How often the pod of an unreachable node is read: at first, and once it has been away for a while.
const READ_EVERY: Duration = Duration::from_millis(500);
const LATER_READ_EVERY: Duration = Duration::from_secs(2);
const LATER: Duration = Duration::from_secs(60);

/// Pods by their names. `None` if one does not exist.
pub(super) type Pods = BTreeMap<String, Option<PodState>>;

/// The pods whose nodes do not answer. Every node keeps track, so that a new leader does not mark a pod again.
#[derive(Debug, Default)]
pub(super) struct Outages(BTreeMap<String, Outage>);

#[derive(Debug)]
struct Outage {
    since: Instant,
    read: Option<Instant>,
    /// The uid of the pod, once it has been marked.
    marked: Option<String>,
    is_ready: bool,
}

impl Outages {
    /// Begins and ends outages. Returns the pods to read now.
    pub(super) fn update(&mut self, silent: &BTreeSet<String>, now: Instant) -> Vec<String> {
        self.0.retain(|name, _| silent.contains(name));
        let mut due = Vec::new();
        for name in silent {
            let new = Outage { since: now, read: None, marked: None, is_ready: false };
            let outage = self.0.entry(name.clone()).or_insert(new);
            let pause = if now - outage.since < LATER { READ_EVERY } else { LATER_READ_EVERY };
            if outage.read.is_none_or(|read| now - read >= pause) {
                outage.read = Some(now);
                due.push(name.clone());
            }
        }
        due
    }

    /// Notes what the API server says about a pod.
    pub(super) fn observe(&mut self, name: &str, pod: Option<&PodState>) {
        let Some(outage) = self.0.get_mut(name) else { return };
        outage.is_ready = pod.is_some_and(|pod| pod.readiness == PodReadiness::Ready);
        outage.marked = pod
            .filter(|pod| pod.readiness == PodReadiness::Marked || outage.marked.as_ref() == Some(&pod.uid))
            .map(|pod| pod.uid.clone());
    }

    /// The pods that get requests although their nodes have been unreachable for long enough, and that were not marked yet.
    pub(super) fn unmarked(&self, now: Instant) -> Vec<String> {
        self.ready(|outage| outage.marked.is_none() && now - outage.since >= MARKED_AFTER)
    }

    /// The pods whose kubelets have undone the mark.
    pub(super) fn undone(&self) -> Vec<String> {
        self.ready(|outage| outage.marked.is_some())
    }

    /// Whether the Services can do without the unreachable ones among the pods of all members. Together with those that
    /// are still marked from an earlier outage they must be a minority, and another pod must be ready.
    pub(super) fn are_dispensable(&self, members: &Pods) -> bool {
        let reachable = members.iter().filter(|(name, _)| !self.0.contains_key(*name));
        let readiness = reachable.map(|(_, pod)| pod.as_ref().map_or(PodReadiness::NotReady, |pod| pod.readiness));
        let remaining: Vec<_> = readiness.filter(|readiness| *readiness != PodReadiness::Marked).collect();
        remaining.len() > members.len() / 2 && remaining.contains(&PodReadiness::Ready)
    }

    fn ready(&self, is_wanted: impl Fn(&Outage) -> bool) -> Vec<String> {
        self.0.iter().filter(|(_, outage)| outage.is_ready && is_wanted(outage)).map(|(name, _)| name.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::PodReadiness::{Marked, NotReady, Ready};
    use super::*;

    fn pod(uid: &str, readiness: PodReadiness) -> PodState {
        PodState { uid: uid.into(), version: String::new(), ip: None, readiness }
    }

    fn silent(names: &[&str], now: Instant) -> Outages {
        let mut outages = Outages::default();
        outages.update(&names.iter().map(ToString::to_string).collect(), now);
        outages
    }

    #[test]
    fn a_pod_is_marked_once_for_each_outage() {
        let now = Instant::now();
        let none = Vec::<String>::new();
        let mut outages = silent(&["a"], now);
        let later = now + MARKED_AFTER;
        outages.observe("a", Some(&pod("1", Ready)));
        assert_eq!((outages.unmarked(now), outages.unmarked(later)), (none.clone(), vec!["a".into()]));
        for readiness in [Marked, NotReady, Ready] {
            outages.observe("a", Some(&pod("1", readiness)));
            assert_eq!(outages.unmarked(later), none);
        }
        assert_eq!(outages.undone(), ["a"]);

        outages.observe("a", Some(&pod("2", Ready)));
        assert_eq!(outages.unmarked(later), ["a"], "another pod of the same name");
        outages.observe("a", Some(&pod("2", Marked)));
        outages.update(&BTreeSet::new(), now);
        outages.update(&BTreeSet::from(["a".into()]), now);
        outages.observe("a", Some(&pod("2", Ready)));
        assert_eq!((outages.unmarked(later), outages.undone()), (vec!["a".into()], none), "another outage");
    }

    #[test]
    fn only_a_minority_is_marked_and_never_the_last_ready_pod() {
        let may_mark = |away: &[&str], readiness: &[PodReadiness]| {
            let pods =
                readiness.iter().zip("abcde".chars()).map(|(one, name)| (name.to_string(), Some(pod("1", *one))));
            silent(away, Instant::now()).are_dispensable(&pods.collect())
        };
        assert!(may_mark(&["a"], &[Ready, Ready, NotReady]));
        assert!(may_mark(&["a", "b"], &[Ready; 5]));
        assert!(!may_mark(&["a", "b"], &[Ready; 4]));
        assert!(!may_mark(&["a"], &[Ready, Marked, Ready]), "b answers again, but its kubelet has not put it back yet");
        assert!(!may_mark(&["a"], &[Ready, NotReady, NotReady]));
    }

    #[test]
    fn the_pod_of_a_long_outage_is_read_less_often() {
        let now = Instant::now();
        let away = BTreeSet::from(["a".to_owned()]);
        let mut outages = Outages::default();
        let reads = [0, 400, 500, 60_000, 61_000, 62_000]
            .map(|ms| outages.update(&away, now + Duration::from_millis(ms)).len());
        assert_eq!(reads, [1, 0, 1, 1, 0, 1]);
    }
}
