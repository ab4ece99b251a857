//! Ports of loopback for the processes of tests. One that was given out is given to nobody else as long as this process
//! lives, not even by the tests of another checkout: a node that was killed wants its own again.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;
use std::ops::Range;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::{Mutex, PoisonError};

use anyhow::Context as _;
use tokio::net::TcpSocket;

/// Below those that the system gives to outgoing connections, which could hold one while its node is down.
const PORTS: Range<u16> = 12_000..31_000;

/// A process reserves this many ports at a time.
const BLOCK_SIZE: u16 = 100;

/// How far above its first port a cluster of `flotilla dev` has those of its peers.
const PEERS_ABOVE: u16 = 1_000;

static POOL: Mutex<PortPool> = Mutex::new(PortPool::new());

/// So many ports on which nobody listens.
pub fn free(count: usize) -> anyhow::Result<Vec<u16>> {
    (0..count).map(|_| first_of(&[0])).collect()
}

/// The first of so many free ports in a row, where those that `flotilla dev` gives to the peers are free as well.
pub(crate) fn free_base(nodes: u16) -> anyhow::Result<u16> {
    let offsets: Vec<u16> = (0..nodes).flat_map(|offset| [offset, PEERS_ABOVE + offset]).collect();
    first_of(&offsets)
}

/// A port that is free, as are all at these distances above it.
fn first_of(offsets: &[u16]) -> anyhow::Result<u16> {
    POOL.lock().unwrap_or_else(PoisonError::into_inner).take(offsets).context("no free ports on 127.0.0.1")
}

/// The ports of one process.
struct PortPool {
    /// Ports below this one have been tried.
    next: u16,
    given: BTreeSet<u16>,
    /// The reserved blocks by their numbers. Only one process can have the abstract socket of a block, until it ends.
    blocks: BTreeMap<u16, UnixDatagram>,
}

impl PortPool {
    const fn new() -> Self {
        Self { next: PORTS.start, given: BTreeSet::new(), blocks: BTreeMap::new() }
    }

    fn take(&mut self, offsets: &[u16]) -> Option<u16> {
        let first = (self.next..PORTS.end).find(|first| offsets.iter().all(|offset| self.is_free(first + offset)))?;
        self.next = first + 1;
        self.given.extend(offsets.iter().map(|offset| first + offset));
        Some(first)
    }

    fn is_free(&mut self, port: u16) -> bool {
        !self.given.contains(&port) && self.reserve(port / BLOCK_SIZE).is_ok() && try_to_bind(port).is_ok()
    }

    fn reserve(&mut self, block: u16) -> io::Result<()> {
        if let Entry::Vacant(entry) = self.blocks.entry(block) {
            let name = SocketAddr::from_abstract_name(format!("flotilla-test-ports-{block}"))?;
            entry.insert(UnixDatagram::bind_addr(&name)?);
        }
        Ok(())
    }
}

/// The socket does not listen: a child that another test forks at that moment would keep the port from its node.
fn try_to_bind(port: u16) -> io::Result<()> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind((Ipv4Addr::UNSPECIFIED, port).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_of_other_tests_and_of_other_programs_are_left_out() {
        let mut pool = PortPool::new();
        let first = pool.take(&[0]).expect("a port");
        assert_ne!(PortPool::new().take(&[0]).expect("a port") / BLOCK_SIZE, first / BLOCK_SIZE);
        let _other_program = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, first + 1));
        assert!(pool.take(&[0]).expect("a port") > first + 1);
    }

    #[test]
    fn no_port_is_given_out_twice() {
        let mut ports = free(20).expect("a machine with 20 free ports");
        let base = free_base(3).expect("a machine with six free ports");
        ports.extend([base, base + 1, base + 2, base + 1_000, base + 1_001, base + 1_002]);
        let different: BTreeSet<u16> = ports.iter().copied().collect();
        assert_eq!(different.len(), 26);
    }
}
