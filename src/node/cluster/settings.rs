//! Compares the settings that all nodes should share. Each node keeps its promises by its own, so the weakest one counts.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::ValueEnum;
use flotilla_raft::{Consensus, Member, NodeId};
use futures::future::join_all;
use parking_lot::Mutex;
use uuid::Uuid;

use crate::peers::client::PeerClient;
use crate::process::config::Config;
use crate::process::problems::{Problem, ProblemKind};
use crate::values::timestamp::duration;

/// How long a member may take to report its settings. It is asked again a second later.
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);

/// The values of one node, by the key of each setting. Other releases may compare other settings.
pub(crate) type SharedSettings = BTreeMap<String, String>;

/// The settings of this node on which a promise of the cluster depends.
pub(crate) fn shared(config: &Config) -> SharedSettings {
    let Config { admission, raft, .. } = config;
    let all = [
        ("auth", name_of(&config.auth)),
        ("replicas", config.replicas.to_string()),
        ("min_copies", config.min_copies.to_string()),
        ("max_blob_size", config.max_blob_size.to_string()),
        ("max_manifest_size", config.max_manifest_size.to_string()),
        ("upgrade", name_of(&config.upgrade)),
        ("raft.max_voters", raft.max_voters.to_string()),
        ("raft.heartbeat", humantime::format_duration(raft.heartbeat).to_string()),
        ("raft.election_min", humantime::format_duration(raft.election_min).to_string()),
        ("raft.election_max", humantime::format_duration(raft.election_max).to_string()),
    ];
    let of_webhooks = admission.listen.map(|_| {
        [
            ("admission.without_quorum", name_of(&admission.without_quorum)),
            ("admission.max_staleness", admission.max_staleness.map_or("no limit".into(), duration)),
        ]
    });
    all.into_iter().chain(of_webhooks.into_iter().flatten()).map(|(key, value)| (key.to_owned(), value)).collect()
}

fn name_of(value: &impl ValueEnum) -> String {
    value.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}

/// The settings of the members, each with the process that has reported them.
#[derive(Default)]
pub(crate) struct MemberSettings(Mutex<BTreeMap<NodeId, (Uuid, SharedSettings)>>);

impl MemberSettings {
    /// Asks the members that have started since they were last asked.
    pub(crate) async fn refresh(&self, consensus: &Consensus, peers: &PeerClient, config: &Config) {
        let members = consensus.members();
        self.0.lock().retain(|id, _| members.iter().any(|member| member.id == *id));
        join_all(members.iter().map(|member| self.ask(consensus, peers, config, member))).await;
    }

    async fn ask(&self, consensus: &Consensus, peers: &PeerClient, config: &Config, member: &Member) {
        let Some(pong) = consensus.pong_of(member.id) else { return };
        if self.0.lock().get(&member.id).is_some_and(|(process, _)| *process == pong.process) {
            return;
        }
        let reported = if member.id == consensus.node_id() {
            Ok(shared(config))
        } else {
            peers.read(member, "/settings", REPORT_TIMEOUT).await
        };
        let Ok(settings) = reported else { return };
        self.0.lock().insert(member.id, (pong.process, settings));
    }

    /// Whether the members that have reported their settings all lack `admission.listen`.
    pub(crate) fn lack_webhooks(&self) -> bool {
        let known = self.0.lock();
        known.values().all(|(_, settings)| !settings.is_empty() && !settings.contains_key("admission.without_quorum"))
    }

    /// The lowest `replicas` of any member that has reported it.
    pub(crate) fn fewest_replicas(&self) -> Option<usize> {
        self.0.lock().values().filter_map(|(_, settings)| settings.get("replicas")?.parse().ok()).min()
    }

    /// One problem for each setting that differs, and for each URL that several members advertise.
    pub(crate) fn problems(&self, members: &[Member]) -> Vec<Problem> {
        let known = self.0.lock();
        let reported = members.iter().filter_map(|member| Some((&*member.record.name, &known.get(&member.id)?.1)));
        differences(reported).chain(shared_urls(members)).collect()
    }
}

/// They are warnings, because a rolling change of a setting passes through them.
fn differences<'a>(nodes: impl Iterator<Item = (&'a str, &'a SharedSettings)>) -> impl Iterator<Item = Problem> {
    let mut names = BTreeMap::<&str, BTreeMap<&str, Vec<&str>>>::new();
    for (name, settings) in nodes {
        for (key, value) in settings {
            names.entry(key).or_default().entry(value).or_default().push(name);
        }
    }
    names.into_iter().filter(|(_, values)| values.len() > 1).map(|(key, values)| {
        let values: Vec<_> = values.into_iter().map(|(value, names)| format!("{value} on {}", listed(names))).collect();
        let consequence = match key {
            "auth" => ". Clients can choose the least strict node",
            "replicas" | "min_copies" => ". A push only gets the copies that its node asks for",
            _ => "",
        };
        let message = format!("`{key}` is {}{consequence}", values.join(", but "));
        Problem::new(
            ProblemKind::SettingsDiffer,
            key,
            message,
            "Give all nodes the same value, and restart them one by one",
        )
    })
}

fn shared_urls(members: &[Member]) -> impl Iterator<Item = Problem> {
    let mut names = BTreeMap::<&str, Vec<&str>>::new();
    for Member { record, .. } in members {
        names.entry(&record.url).or_default().push(&record.name);
    }
    // A node that has lost its disk is a member twice, until it is replaced.
    names.into_iter().filter(|(_, names)| names.iter().any(|name| *name != names[0])).map(|(url, names)| {
        let message = format!("{} have the same `advertise_url`, {url}", listed(names));
        let remedy =
            "Give each node the URL that leads to itself, and restart it. Drills and `cluster recover` use these URLs";
        Problem::new(ProblemKind::SettingIneffective, url, message, remedy)
    })
}

fn listed(mut names: Vec<&str>) -> String {
    names.sort_unstable();
    names.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_values_that_nodes_have_reported_are_compared() {
        let of =
            |pairs: &[(&str, &str)]| pairs.iter().map(|(key, value)| (key.to_string(), value.to_string())).collect();
        let usual: SharedSettings = of(&[("upgrade", "auto"), ("auth", "off")]);
        let odd = of(&[("upgrade", "manual")]);
        let older = of(&[]);
        let nodes = [("n3", &usual), ("n2", &odd), ("n1", &usual), ("n4", &older)];
        let messages: Vec<_> = differences(nodes.into_iter()).map(|problem| problem.message).collect();
        assert_eq!(messages, ["`upgrade` is auto on n1, n3, but manual on n2"]);
    }
}
