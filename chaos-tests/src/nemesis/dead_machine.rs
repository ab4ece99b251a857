//! A machine that loses power. Unlike a process that is killed, it closes no connection and refuses none: its packets
//! vanish. Needs nodes with groups of their own, in a network namespace.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use crate::cluster::Node;

/// A node that is silent until this is dropped. By then its process has been killed.
#[derive(Debug)]
pub struct DeadMachine<'a> {
    node: &'a Node,
    rules: Vec<String>,
}

impl<'a> DeadMachine<'a> {
    /// Drops all packets from and to the node.
    pub fn of(node: &'a Node) -> Result<Self> {
        let group = node.group.context("a node without a group")?;
        let mut rules = vec![format!("OUTPUT -m owner --gid-owner {group} -j DROP")];
        for address in [&node.url, &node.peer_address] {
            let port = address.rsplit(':').next().context("a port")?;
            rules.push(format!("INPUT -p tcp -m multiport --ports {port} -j DROP"));
        }
        // Killing it now would close its connections to the other nodes, and tell them.
        node.pause()?;
        let mut dead = Self { node, rules: Vec::new() };
        for rule in rules {
            iptables("-A", &rule)?;
            dead.rules.push(rule);
        }
        Ok(dead)
    }
}

impl Drop for DeadMachine<'_> {
    fn drop(&mut self) {
        self.node.kill();
        for rule in &self.rules {
            if let Err(error) = iptables("-D", rule) {
                eprintln!("a rule stays: {error:#}");
            }
        }
    }
}

fn iptables(action: &str, rule: &str) -> Result<()> {
    let output = Command::new("iptables").args(["-w", action]).args(rule.split(' ')).output().context("iptables")?;
    ensure!(output.status.success(), "iptables {action} {rule}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}
