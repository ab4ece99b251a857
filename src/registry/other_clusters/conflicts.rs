//! Notices clusters that report under the wrong name. Nothing protects the images of the cluster that was meant.

use flotilla_raft::DocumentName;
use flotilla_storage::StorageError;

use super::{MISSED_MAX, Reporter, Reporters};
use crate::process::problems::{Problem, ProblemKind};

/// The last report under a name that this node has refused, because the name belongs to another cluster.
pub(super) struct RefusedReport {
    /// The identity of the cluster that has sent it.
    identity: String,
    /// The revision at which the name was declared.
    declared: u64,
    time_ms: u64,
}

impl Reporters {
    /// Remembers that the cluster with this identity has tried to report under the name of `owner`.
    pub(super) fn note_refusal(&self, owner: &Reporter, identity: String) {
        let report = RefusedReport { identity, declared: owner.head.declared, time_ms: self.consensus.now_ms() };
        self.refused.lock().insert(owner.name.clone(), report);
    }

    /// A problem for each name under which this node has lately refused a second cluster. Does blocking I/O.
    pub(crate) fn refusal_problems(&self) -> Result<Vec<Problem>, StorageError> {
        if self.refused.lock().is_empty() {
            return Ok(Vec::new());
        }
        let all = self.known()?;
        let now_ms = self.consensus.now_ms();
        let mut refused = self.refused.lock();
        refused.retain(|name, report| report.is_open(name, &all, now_ms));
        let problem = |name: &DocumentName| {
            let message = format!(
                "a second Kubernetes cluster tries to report as {}. Its reports are refused, so retention and eviction may \
                 delete images that run there",
                name.name()
            );
            Problem::new(ProblemKind::RunningImagesUnprotected, name, message, second_cluster_remedy(name))
        };
        Ok(refused.keys().map(problem).collect())
    }
}

impl RefusedReport {
    /// Whether its cluster still seems to try, and has not reported under a name of its own since.
    fn is_open(&self, name: &DocumentName, all: &[Reporter], now_ms: u64) -> bool {
        let Some(owner) = all.iter().find(|reporter| reporter.name == *name) else { return false };
        let is_recent = now_ms.abs_diff(self.time_ms) <= MISSED_MAX * owner.every_ms;
        let has_own_name = all.iter().any(|reporter| identity_of(reporter) == Some(self.identity.as_str()));
        owner.head.declared == self.declared && is_recent && !has_own_name
    }
}

/// What to do about a second cluster that reports under a name.
pub(super) fn second_cluster_remedy(name: &DocumentName) -> String {
    format!(
        "Give the second cluster a name of its own: in a new `cluster` document, in `clusters` of its access rule, and in its \
         reporter's --cluster. Only run `flotilla delete {name}` if the first cluster is gone for good, because its images \
         then lose their protection"
    )
}

/// A problem for each name whose reports come from the same cluster as those of an earlier name.
pub(super) fn doubled_names(all: &[Reporter]) -> Vec<Problem> {
    let mut found = Vec::new();
    for (index, second) in all.iter().enumerate() {
        let Some(identity) = identity_of(second) else { continue };
        let Some(first) = all[..index].iter().find(|first| identity_of(first) == Some(identity)) else { continue };
        let message = format!(
            "{} and {} have their reports from the same Kubernetes cluster. If one of them is meant for another cluster, \
             retention and eviction may delete images that run there",
            first.name, second.name
        );
        let remedy = "Check where each reporter runs, and the current context of its kubeconfig. Then delete the document of \
                      the wrong name, and apply it again at once if it is meant for another cluster";
        found.push(Problem::new(ProblemKind::RunningImagesUnprotected, &second.name, message, remedy));
    }
    found
}

/// The identity of the cluster that a name belongs to; `None` until its first report.
fn identity_of(reporter: &Reporter) -> Option<&str> {
    reporter.head.facts.as_ref().map(|facts| facts.identity.as_str())
}

#[cfg(test)]
mod tests {
    use flotilla_raft::{ClusterFacts, ReportHead};

    use super::*;

    fn reporter(name: &str, identity: Option<&str>) -> Reporter {
        let facts = identity.map(|identity| ClusterFacts {
            identity: identity.to_owned(),
            platforms: Vec::new(),
            unchecked_namespaces: Vec::new(),
        });
        let head = ReportHead { declared: 5, facts, ..ReportHead::default() };
        Reporter {
            name: format!("cluster/{name}").parse().unwrap(),
            head,
            last: None,
            is_silent: false,
            is_outdated: false,
            every_ms: 100,
        }
    }

    #[test]
    fn a_refusal_ends_when_its_cluster_gives_up_or_has_a_name() {
        let name: DocumentName = "cluster/eu".parse().unwrap();
        let report = RefusedReport { identity: "second".to_owned(), declared: 5, time_ms: 0 };
        let waiting = [reporter("eu", Some("first")), reporter("us", None)];
        assert!(report.is_open(&name, &waiting, 300));
        assert!(!report.is_open(&name, &waiting, 301));
        assert!(!report.is_open(&name, &[reporter("eu", Some("first")), reporter("us", Some("second"))], 0));
        assert!(!report.is_open(&name, &[], 0));
    }

    #[test]
    fn two_names_for_one_cluster_are_one_problem() {
        let all = [
            reporter("a", None),
            reporter("b", None),
            reporter("eu", Some("first")),
            reporter("test", Some("second")),
            reporter("us", Some("first")),
        ];
        let problems = doubled_names(&all);
        assert_eq!(problems.len(), 1);
        assert!(problems[0].message.starts_with("cluster/eu and cluster/us"), "{}", problems[0].message);
    }
}
