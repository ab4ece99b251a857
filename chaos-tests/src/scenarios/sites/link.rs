//! A network namespace for each site, and a slow, lossy link between the two. Clients reach each site over a link of
//! their own, which has no faults and is not counted.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};
use serde_json::{Value, json};

use super::position::{FOLLOWED, TIMEOUT};
use crate::cluster::{Cluster, Node, Options};
use crate::namespaces::run;
use crate::script;

/// The speed of the link and the share of packets that it loses, in each direction.
const RATE: &str = "24mbit";
const LOSS: f64 = 0.01;

/// The link. It ends with the namespaces of this process.
pub(super) struct SlowLink;

impl SlowLink {
    pub(super) fn lay() -> Result<Self> {
        // `ip netns` keeps its names there, and no other process must see them.
        execute("mount -t tmpfs tmpfs /run")?;
        for end in [LinkEnd::A, LinkEnd::B] {
            end.create()?;
        }
        execute("ip link add wan netns site-a type veth peer name wan netns site-b")?;
        for end in [LinkEnd::A, LinkEnd::B] {
            end.execute(&format!("ip address add {}/24 dev wan", end.link_address()))?;
            // Otherwise the firewall sees dozens of packets as one.
            end.execute("ip link set wan gso_max_segs 1 up")?;
            end.execute(&format!("tc qdisc add dev wan root tbf rate {RATE} burst 32kb latency 50ms"))?;
            let some = format!("-m statistic --mode random --probability {LOSS}");
            end.execute(&format!("iptables -w -A INPUT -i wan {some} -j DROP"))?;
        }
        println!("the link carries {RATE}/s, and loses {}% of its packets", LOSS * 100.0);
        Ok(Self)
    }

    /// All that A has sent to B, with the headers of packets and those that were lost.
    pub(super) fn sent_bytes(&self) -> Result<u64> {
        let queues: Value = serde_json::from_str(&LinkEnd::A.execute("tc -s -j qdisc show dev wan")?)?;
        queues[0]["bytes"].as_u64().with_context(|| format!("no counter in {queues}"))
    }

    /// Answers each packet from B with a reset, as a firewall does that has forgotten its connections.
    pub(super) async fn reset_for(&self, outage: Duration) -> Result<()> {
        cut(&[LinkEnd::A], "-p tcp -j REJECT --reject-with tcp-reset", outage).await
    }

    /// Drops all packets.
    pub(super) async fn silence_for(&self, outage: Duration) -> Result<()> {
        cut(&[LinkEnd::A, LinkEnd::B], "-j DROP", outage).await
    }
}

/// The namespace of one site.
#[derive(Clone, Copy)]
pub(super) enum LinkEnd {
    A = 1,
    B = 2,
}

impl LinkEnd {
    /// Starts three nodes in it.
    pub(super) async fn start_cluster(self) -> Result<Cluster> {
        // A cluster begins on the loopback of this process, so its nodes start again with empty disks.
        let mut cluster = Cluster::launch(&Options::with_args(["--tls-enabled=false"]))?;
        cluster.nodes().iter().for_each(Node::kill);
        let script = cluster.folder().join("enter");
        script::write_wrapper(&script, &self.entrance())?;
        for index in 0..cluster.nodes().len() {
            let node = cluster.node_mut(index);
            if node.data_dir.exists() {
                node.wipe()?;
            }
            node.set_argument("--listen", &node.url.replace("http://127.0.0.1", "0.0.0.0"));
            node.url = node.url.replace("127.0.0.1", &self.client_address());
            node.set_program(&script);
            node.restart()?;
        }
        cluster.judged(cluster.wait_ready(TIMEOUT).await)?;
        Ok(cluster)
    }

    /// The document with which the other site follows the cluster at this end.
    pub(super) async fn follow_document(self, cluster: &Cluster) -> Result<String> {
        // The leader comes first, so that its death interrupts a transfer.
        let leader = cluster.leader().await?;
        let mut urls = cluster.urls();
        urls.sort_by_key(|url| *url != leader.url);
        let urls: Vec<_> = urls.iter().map(|url| url.replace(&self.client_address(), &self.link_address())).collect();
        Ok(json!({"kind": "follow", "name": self.name(), "urls": urls, "repositories": [FOLLOWED]}).to_string())
    }

    fn create(self) -> Result<()> {
        let name = self.name();
        execute(&format!("ip netns add {name}"))?;
        execute(&format!("ip link add {name} up type veth peer name clients netns {name}"))?;
        execute(&format!("ip address add 10.71.{}.1/24 dev {name}", self as u8))?;
        self.execute(&format!("ip address add {}/24 dev clients", self.client_address()))?;
        self.execute("ip link set clients up")?;
        self.execute("ip link set lo up").map(drop)
    }

    fn name(self) -> &'static str {
        match self {
            Self::A => "site-a",
            Self::B => "site-b",
        }
    }

    fn client_address(self) -> String {
        format!("10.71.{}.2", self as u8)
    }

    fn link_address(self) -> String {
        format!("10.71.0.{}", self as u8)
    }

    fn entrance(self) -> String {
        format!("nsenter --net=/run/netns/{}", self.name())
    }

    fn execute(self, line: &str) -> Result<String> {
        execute(&format!("{} {line}", self.entrance()))
    }
}

async fn cut(ends: &[LinkEnd], rule: &str, outage: Duration) -> Result<()> {
    let change = |action: &str| {
        ends.iter().try_for_each(|end| end.execute(&format!("iptables -w {action} INPUT -i wan {rule}")).map(drop))
    };
    change("-I")?;
    tokio::time::sleep(outage).await;
    change("-D")
}

fn execute(line: &str) -> Result<String> {
    let (program, arguments) = line.split_once(' ').context("a command with arguments")?;
    run(Command::new(program).args(arguments.split(' ')))
}
