//! The names and IP addresses of machines. Machine 3 is `n3`, and has the address `10.0.3.N` after it has moved N times.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::sync::Arc;

use parking_lot::Mutex;

/// The name of a machine.
pub(crate) fn name_of(machine: usize) -> String {
    format!("n{machine}")
}

/// One of the addresses that the node on a machine can advertise. It begins with number 0.
pub(crate) fn address_of(machine: usize, number: i64) -> String {
    let suffix = if number == 0 { String::new() } else { format!("-{number}") };
    format!("{}{suffix}:7000", name_of(machine))
}

/// Where machines are, and where their names lead. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct Dns(Arc<Mutex<BTreeMap<usize, Moves>>>);

#[derive(Clone, Default)]
struct Moves {
    /// What the node on the machine advertises.
    address: String,
    count: u8,
    /// Until then, the name leads to an address that nobody has.
    stale_until_ms: u64,
}

impl Dns {
    /// Gives a machine another IP address.
    pub(crate) fn move_machine(&self, machine: usize, stale_until_ms: u64) {
        let mut machines = self.0.lock();
        let moves = machines.entry(machine).or_default();
        (moves.count, moves.stale_until_ms) = (moves.count.wrapping_add(1), stale_until_ms);
    }

    /// Makes an address lead to this machine, and to no other. Its former address leads nowhere.
    pub(crate) fn assign(&self, machine: usize, address: String) {
        let mut machines = self.0.lock();
        machines.values_mut().filter(|moves| moves.address == address).for_each(|moves| moves.address.clear());
        machines.entry(machine).or_default().address = address;
    }

    /// What the node on a machine advertises.
    pub(crate) fn address_of(&self, machine: usize) -> String {
        self.moves(machine).address
    }

    /// Exchanges the numbers of two machines. Their IP addresses contain these numbers, so both get new ones.
    pub(crate) fn swap(&self, one: usize, other: usize) {
        let first = self.moves(one);
        let second = self.moves(other);
        let count = first.count.max(second.count).wrapping_add(1);
        self.0.lock().extend([(one, Moves { count, ..second }), (other, Moves { count, ..first })]);
    }

    /// Makes all names lead to their machines.
    pub(crate) fn refresh(&self) {
        self.0.lock().values_mut().for_each(|moves| moves.stale_until_ms = 0);
    }

    /// When all names lead to their machines.
    pub(crate) fn stale_until_ms(&self) -> u64 {
        self.0.lock().values().map(|moves| moves.stale_until_ms).max().unwrap_or(0)
    }

    pub(crate) fn ip_of(&self, machine: usize) -> IpAddr {
        Ipv4Addr::new(10, 0, machine as u8, self.moves(machine).count).into()
    }

    /// The machine that a connection to `address` reaches.
    pub(crate) fn machine_at(&self, address: &str, now_ms: u64) -> Option<usize> {
        if let Ok(socket) = address.parse::<SocketAddrV4>() {
            let machine = socket.ip().octets()[2].into();
            return (self.ip_of(machine) == *socket.ip()).then_some(machine);
        }
        let machines = self.0.lock();
        let (machine, moves) = machines.iter().find(|(_, moves)| moves.address == address)?;
        (now_ms >= moves.stale_until_ms).then_some(*machine)
    }

    fn moves(&self, machine: usize) -> Moves {
        self.0.lock().get(&machine).cloned().unwrap_or_default()
    }
}
