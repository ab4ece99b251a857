//! Faults of the network between nodes. Needs nodes with groups of their own, in a network namespace.

use std::process::Command;

use anyhow::Context;

use crate::cluster::Node;
use crate::namespaces::run;

/// A slow network between nodes, in which packets queue until this is dropped.
#[derive(Debug)]
pub struct Slow;

impl Slow {
    /// All connections between these nodes share this many bits per second.
    pub fn network(nodes: &[&Node], bits_per_second: u32) -> anyhow::Result<Self> {
        let rate = format!("{bits_per_second}bit");
        let slow = Self;
        tc("qdisc add dev lo root handle 1: htb")?;
        tc(&format!("class add dev lo parent 1: classid 1:1 htb rate {rate}"))?;
        for node in nodes {
            let port = port(node)?;
            for end in ["sport", "dport"] {
                tc(&format!("filter add dev lo parent 1: protocol ip u32 match ip {end} {port} 0xffff flowid 1:1"))?;
            }
        }
        Ok(slow)
    }

    /// The connections to one node's peer port share this many bits per second. Small packets do not queue behind large
    /// ones, as with fq_codel.
    pub fn link(node: &Node, bits_per_second: u32) -> anyhow::Result<Self> {
        let slow = Self;
        tc("qdisc add dev lo root handle 1: htb")?;
        tc(&format!("class add dev lo parent 1: classid 1:1 htb rate {bits_per_second}bit quantum 65536"))?;
        // Packets of class 1:0 are not queued. The largest ones have 0 as their length.
        for length in [32, 64, 128, 256, 512, 1024] {
            let mask = 0x10000 - length;
            tc(&format!(
                "filter add dev lo parent 1: protocol ip prio 1 u32 match u16 {length} {mask:#x} at 2 flowid 1:0"
            ))?;
        }
        let port = port(node)?;
        for end in ["sport", "dport"] {
            tc(&format!("filter add dev lo parent 1: protocol ip prio 2 u32 match ip {end} {port} 0xffff flowid 1:1"))?;
        }
        Ok(slow)
    }
}

impl Drop for Slow {
    fn drop(&mut self) {
        if let Err(error) = tc("qdisc del dev lo root") {
            eprintln!("the network stays slow: {error:#}");
        }
    }
}

fn tc(arguments: &str) -> anyhow::Result<()> {
    run(Command::new("tc").args(arguments.split(' '))).map(drop)
}

fn port(node: &Node) -> anyhow::Result<&str> {
    node.peer_address.rsplit(':').next().context("a port")
}

/// Packets between nodes that are lost until this is dropped.
#[derive(Debug, Default)]
pub struct Cut {
    rules: Vec<Vec<String>>,
}

impl Cut {
    /// Connections that these nodes open to the others.
    pub fn calls(from: &[&Node], to: &[&Node]) -> anyhow::Result<Self> {
        let mut cut = Self::default();
        for from in from {
            let group = from.group.context("a node without a group")?.to_string();
            for to in to.iter().filter(|to| to.name != from.name) {
                cut.drop_packets(to, &["-m", "owner", "--gid-owner", &group])?;
            }
        }
        Ok(cut)
    }

    /// Some of the packets to these nodes.
    pub fn lossy(nodes: &[&Node], share: f64) -> anyhow::Result<Self> {
        let mut cut = Self::default();
        let share = share.to_string();
        for node in nodes {
            cut.drop_packets(node, &["-m", "statistic", "--mode", "random", "--probability", &share])?;
        }
        Ok(cut)
    }

    fn drop_packets(&mut self, to: &Node, condition: &[&str]) -> anyhow::Result<()> {
        let rule = [&["OUTPUT", "-p", "tcp", "--dport", port(to)?], condition, &["-j", "DROP"]].concat();
        run(Command::new("iptables").args(["-w", "-A"]).args(&rule))?;
        self.rules.push(rule.into_iter().map(str::to_owned).collect());
        Ok(())
    }
}

impl Drop for Cut {
    fn drop(&mut self) {
        for rule in &self.rules {
            if let Err(error) = run(Command::new("iptables").args(["-w", "-D"]).args(rule)) {
                eprintln!("a rule stays: {error:#}");
            }
        }
    }
}
