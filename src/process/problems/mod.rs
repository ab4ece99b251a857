//! Whatever keeps a cluster from doing what its operator expects is a [`Problem`].
//!
//! `node::health` looks for them and hands them to [`Problems`]. `flotilla status`, the pages, the API, the log, the
//! metric and Kubernetes Events are views of that list.

pub(crate) mod disk_errors;
mod kinds;

use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use serde::{Deserialize, Serialize};

use crate::values::timestamp::{now, rfc3339};
pub(crate) use kinds::ProblemKind;

/// Every election, restart and push causes problems of members for a moment. They are only announced after this time.
const GRACE: Duration = Duration::from_secs(5);

/// Clients decide when logins are refused, so the log mentions that at most this often.
const LOGINS_LOGGED_EVERY: Duration = Duration::from_secs(60);

/// The most problems of one kind in the list. Further ones appear when these are fixed.
const OF_ONE_KIND_MAX: usize = 50;

/// Something that keeps the cluster from doing what its operator expects.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Problem {
    /// Its permanent name, such as `disk_full`. Later releases may add names.
    pub(crate) name: String,
    /// What it concerns: a node, an upstream, a document, a quota. Empty for the whole cluster.
    pub(crate) subject: String,
    /// The nodes on which it occurs; missing if it is not a matter of single nodes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) nodes: Vec<String>,
    /// When it was first seen, in RFC 3339 format.
    pub(crate) since: String,
    /// Whether writes are refused, redundancy is lost, or two sites do not work together. Only such problems change the verdict.
    pub(crate) degrades: bool,
    /// What is wrong.
    pub(crate) message: String,
    /// What to do. Commands are in backticks.
    pub(crate) remedy: String,
}

impl Problem {
    /// A problem that does not change the verdict. The texts have no full stop.
    pub(crate) fn new(kind: ProblemKind, subject: impl Display, message: impl Display, remedy: impl Display) -> Self {
        let subject = subject.to_string();
        let message = message.to_string();
        let remedy = remedy.to_string();
        let since = rfc3339(now().as_millis() as u64);
        Self { name: kind.name().to_owned(), subject, nodes: Vec::new(), since, degrades: false, message, remedy }
    }

    /// Makes it change the verdict.
    pub(crate) fn degrading(self) -> Self {
        Self { degrades: true, ..self }
    }

    pub(crate) fn is(&self, kind: ProblemKind) -> bool {
        self.name == kind.name()
    }

    /// What stays the same while it lasts.
    pub(crate) fn key(&self) -> (String, String) {
        (self.name.clone(), self.subject.clone())
    }
}

impl Display for Problem {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.nodes.is_empty() {
            write!(out, "{}: ", self.nodes.join(", "))?;
        }
        out.write_str(&self.message)
    }
}

/// The problems that one node sees. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct Problems(Arc<Mutex<ProblemList>>);

#[derive(Default)]
struct ProblemList {
    open: BTreeMap<(String, String), OpenProblem>,
    logins_logged: Option<Instant>,
}

struct OpenProblem {
    problem: Problem,
    /// When it has lasted long enough to be announced.
    due: Instant,
    is_logged: bool,
}

impl Problems {
    /// Replaces the list with what was found, and logs what has begun or ended.
    pub(crate) fn update(&self, found: Vec<Problem>, now: Instant) {
        use ProblemKind::{ClockDiffers, FailoverSlow, PodCutOff, PodsUnchecked, SecretsDiffer, UpgradeWaiting};
        use ProblemKind::{CopiesMissing, CopiesUnchecked, LoginsRefused, NoQuorum, NodeAway, NodeBehind};
        use ProblemKind::{DiskSlow, LinkSlow, MoveWaiting, PushesInOneZone, SettingsDiffer, TooFewNodes};
        let passing = [
            NoQuorum,
            NodeAway,
            NodeBehind,
            CopiesMissing,
            CopiesUnchecked,
            PodsUnchecked,
            FailoverSlow,
            PodCutOff,
            ClockDiffers,
            SecretsDiffer,
            SettingsDiffer,
            MoveWaiting,
            TooFewNodes,
            PushesInOneZone,
            DiskSlow,
            LinkSlow,
            UpgradeWaiting,
            ProblemKind::NodesNotSpread,
        ];
        let found = self.dated(found);
        let ProblemList { open, logins_logged } = &mut *self.0.lock();
        let mut before = std::mem::take(open);
        for problem in found {
            let due = if passing.iter().any(|kind| problem.is(*kind)) { now + GRACE } else { now };
            let (due, mut is_logged) =
                before.remove(&problem.key()).map_or((due, false), |was| (was.due, was.is_logged));
            let must_wait = problem.is(LoginsRefused) && logins_logged.is_some_and(|at| now < at + LOGINS_LOGGED_EVERY);
            if !is_logged && due <= now && !must_wait {
                let Problem { name, subject, message, remedy, .. } = &problem;
                tracing::warn!(problem = name, subject, "{message}. {remedy}");
                is_logged = true;
                *logins_logged = problem.is(LoginsRefused).then_some(now).or(*logins_logged);
            }
            open.insert(problem.key(), OpenProblem { problem, due, is_logged });
        }
        for OpenProblem { problem, .. } in before.into_values().filter(|ended| ended.is_logged) {
            tracing::info!(resolved = problem.name, subject = problem.subject, "a problem has ended");
        }
    }

    /// Gives problems the time at which they were first seen, and limits their number.
    pub(crate) fn dated(&self, found: Vec<Problem>) -> Vec<Problem> {
        let list = self.0.lock();
        let mut dated = Vec::<Problem>::new();
        for mut problem in found {
            let mut alike = dated.iter().filter(|other| other.name == problem.name);
            if alike.clone().count() < OF_ONE_KIND_MAX && alike.all(|other| other.subject != problem.subject) {
                if let Some(known) = list.open.get(&problem.key()) {
                    problem.since.clone_from(&known.problem.since);
                }
                dated.push(problem);
            }
        }
        dated
    }

    /// The problems that have lasted long enough to be announced.
    pub(crate) fn lasting(&self) -> Vec<Problem> {
        let list = self.0.lock();
        let now = Instant::now();
        list.open.values().filter(|open| open.due <= now).map(|open| open.problem.clone()).collect()
    }

    /// Adds the metric. Everyone may read it, so it has the names of problems and nothing else.
    pub(crate) fn register(&self, registry: &mut Registry) {
        let family = Family::<[(&str, &str); 1], Gauge>::default();
        let lasting = self.lasting();
        for kind in ProblemKind::ALL {
            let count = lasting.iter().filter(|problem| problem.is(kind)).count();
            family.get_or_create(&[("name", kind.name())]).set(count as i64);
        }
        registry.register("problems", "Problems that this node sees; `flotilla status` explains them", family);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether a problem with this subject is in the log once it was found after so many seconds.
    fn is_logged(problems: &Problems, start: Instant, kind: ProblemKind, subject: &str, seconds: u64) -> bool {
        problems.update(vec![Problem::new(kind, subject, seconds, "")], start + Duration::from_secs(seconds));
        problems.0.lock().open.values().all(|open| open.is_logged)
    }

    #[test]
    fn an_election_is_not_announced_but_a_lost_quorum_is() {
        let problems = Problems::default();
        let start = Instant::now();
        let logged = [0, 4, 5].map(|seconds| is_logged(&problems, start, ProblemKind::NoQuorum, "", seconds));
        assert_eq!(logged, [false, false, true]);
    }

    #[test]
    fn refused_logins_are_logged_once_a_minute() {
        let problems = Problems::default();
        let start = Instant::now();
        let logged = [("a", 0), ("b", 1), ("a", 59), ("a", 60)];
        let logged = logged.map(|(who, seconds)| is_logged(&problems, start, ProblemKind::LoginsRefused, who, seconds));
        assert_eq!(logged, [true, false, false, true]);
    }

    #[test]
    fn a_problem_keeps_its_beginning_and_one_kind_does_not_fill_the_list() {
        let problems = Problems::default();
        let of = |number: usize| Problem::new(ProblemKind::RobotExpiring, number, "", "");
        problems.update(vec![Problem { since: "earlier".into(), ..of(0) }], Instant::now());
        let dated = problems.dated((0..1000).map(of).collect());
        assert_eq!((dated.len(), dated[0].since.as_str()), (OF_ONE_KIND_MAX, "earlier"));
    }
}
