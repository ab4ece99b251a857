//! Finds a machine or a zone that holds a majority of the nodes, and pods that the scheduler cannot place.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flotilla_raft::Member;
use parking_lot::Mutex;

use crate::kubernetes::{Installation, Scheduling};
use crate::process::problems::{Problem, ProblemKind};

/// How often the pods are read.
pub(crate) const READ_EVERY: Duration = Duration::from_secs(20);

/// Fewer nodes survive no loss, wherever they run.
const NODES_MIN: usize = 3;

const MOVE_A_POD: &str = "Move a node to another worker node or zone, as docs/install/operate.md shows. It takes three of them to \
                          survive the loss of any one. The chart's value `strictSpreading` keeps the nodes apart";
const MOVE_A_NODE: &str = "Add a node in another zone, and decommission one in this zone. It takes three zones to survive \
                           the loss of any one";
const MAKE_ROOM: &str = "Add a worker node with room where the registry has the fewest nodes. If the pod's volume ties it \
                         to a place that `strictSpreading` forbids, turn that off until you have moved the node";

/// What a node knows about the places of all nodes.
#[derive(Default)]
pub(crate) struct Spreading {
    /// The last answer of the API server; `None` outside of Kubernetes.
    scheduling: Mutex<Option<Scheduling>>,
}

/// A member, with its machine or its zone if that is known.
struct PlacedNode<'a> {
    name: &'a str,
    is_voter: bool,
    place: Option<&'a str>,
}

impl Spreading {
    /// Asks the API server. After a failure, its last answer still counts.
    pub(crate) async fn read(&self, installation: &Installation, members: &[Member]) -> anyhow::Result<()> {
        let zones = BTreeSet::from_iter(members.iter().map(zone_of));
        let shared_zone = if zones.len() == 1 { members.first().and_then(zone_of) } else { None };
        let scheduling = installation.scheduling(members.len(), shared_zone).await?;
        *self.scheduling.lock() = Some(scheduling);
        Ok(())
    }

    /// What is wrong with the places of these members.
    pub(crate) fn problems(&self, members: &[Member]) -> Vec<Problem> {
        let scheduling = self.scheduling.lock().clone();
        let remedy = if scheduling.is_some() { MOVE_A_POD } else { MOVE_A_NODE };
        let Scheduling { machines, pending, has_unused_machine, has_unused_zone } = scheduling.unwrap_or_default();
        let mut problems = Vec::new();
        for (pod, reason) in pending {
            let message = format!("the pod {pod} cannot be scheduled: {reason}");
            problems.push(Problem::new(ProblemKind::PodPending, pod, message, MAKE_ROOM));
        }

        let on_machines = placed(members, |member| machines.get(&member.record.name).map(String::as_str));
        let crowds = [
            ("worker node", crowded_place(&on_machines, has_unused_machine)),
            ("zone", crowded_place(&placed(members, zone_of), has_unused_zone)),
        ];
        for (kind, crowd) in crowds {
            let Some((place, names)) = crowd else { continue };
            let message = format!("the {kind} {place} holds a majority of the nodes or of their votes: {names}");
            problems.push(Problem::new(ProblemKind::NodesNotSpread, format!("{kind} {place}"), message, remedy));
        }
        problems
    }
}

fn zone_of(member: &Member) -> Option<&str> {
    if member.seat.zone.is_empty() { None } else { Some(&member.seat.zone) }
}

fn placed<'a>(members: &'a [Member], place_of: impl Fn(&'a Member) -> Option<&'a str>) -> Vec<PlacedNode<'a>> {
    let staying = members.iter().filter(|member| member.is_relied_on());
    staying
        .map(|member| PlacedNode { name: &member.record.name, is_voter: member.voter, place: place_of(member) })
        .collect()
}

/// The place with a majority although there is another place, and the names of its nodes.
fn crowded_place<'a>(nodes: &[PlacedNode<'a>], has_unused_place: bool) -> Option<(&'a str, String)> {
    let mut places: BTreeMap<&str, Vec<&PlacedNode>> = BTreeMap::new();
    for node in nodes {
        if let Some(place) = node.place {
            places.entry(place).or_default().push(node);
        }
    }
    let voters = nodes.iter().filter(|node| node.is_voter).count();
    if voters < NODES_MIN || (places.len() < 2 && !has_unused_place) {
        return None;
    }
    let (place, here) = places.into_iter().find(|(_, here)| {
        let votes = here.iter().filter(|node| node.is_voter).count();
        votes > voters / 2 || here.len() > nodes.len() / 2
    })?;
    let mut names = Vec::from_iter(here.iter().map(|node| node.name));
    names.sort_unstable();
    Some((place, names.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first five nodes vote, and `?` is an unknown place.
    fn crowded(places: &str, has_unused_place: bool) -> Option<&str> {
        let nodes = places.split(' ').enumerate().map(|(number, place)| PlacedNode {
            name: "n",
            is_voter: number < 5,
            place: if place == "?" { None } else { Some(place) },
        });
        crowded_place(&Vec::from_iter(nodes), has_unused_place).map(|(place, _)| place)
    }

    #[test]
    fn a_majority_in_one_place_counts_if_there_is_another_place() {
        for places in ["a a b", "a b c a b a a a c", "a a a b c b b c c"] {
            assert_eq!(crowded(places, false), Some("a"), "{places}");
        }
        for places in ["a a a", "a a ?"] {
            assert_eq!([crowded(places, false), crowded(places, true)], [None, Some("a")], "{places}");
        }
        for places in ["a", "a b c", "a ? ?", "a a b b c"] {
            assert_eq!(crowded(places, true), None, "{places}");
        }
    }
}
