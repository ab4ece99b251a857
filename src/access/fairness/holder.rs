//! The clients that pools tell apart, and how much each of them has.

use std::collections::HashMap;
use std::fmt::{self, Display};
use std::net::IpAddr;
use std::sync::Arc;

/// The client that something counts towards.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Holder {
    /// It has logged in, at any number of addresses.
    Account(Arc<str>),
    /// It has not, so only its address tells it from others.
    Address(IpAddr),
}

impl Holder {
    /// The client with this account, whose name is empty if it did not log in.
    pub(crate) fn of(account: &Arc<str>, address: IpAddr) -> Self {
        if account.is_empty() { Self::Address(address) } else { Self::Account(account.clone()) }
    }
}

impl Display for Holder {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Account(name) => out.write_str(name),
            Self::Address(address) => address.fmt(out),
        }
    }
}

/// How much each holder has of a pool, in the unit of that pool.
#[derive(Debug, Default)]
pub(crate) struct PoolUsage {
    held: HashMap<Holder, usize>,
    total: usize,
}

impl PoolUsage {
    /// Counts more for a holder.
    pub(crate) fn add(&mut self, holder: &Holder, amount: usize) {
        self.total += amount;
        match self.held.get_mut(holder) {
            Some(held) => *held += amount,
            None => drop(self.held.insert(holder.clone(), amount)),
        }
    }

    /// Counts less for a holder, and forgets it when nothing is left.
    pub(crate) fn remove(&mut self, holder: &Holder, amount: usize) {
        let Some(held) = self.held.get_mut(holder) else { return };
        let amount = amount.min(*held);
        *held -= amount;
        self.total -= amount;
        if *held == 0 {
            self.held.remove(holder);
        }
    }

    /// What one holder has.
    pub(crate) fn of(&self, holder: &Holder) -> usize {
        self.held.get(holder).copied().unwrap_or(0)
    }

    /// What all have together.
    pub(crate) fn total(&self) -> usize {
        self.total
    }

    /// Whether a holder has at least an equal share of what all have.
    pub(crate) fn is_large(&self, holder: &Holder) -> bool {
        let held = self.of(holder);
        held > 0 && held.saturating_mul(self.held.len()) >= self.total
    }

    /// The holder that has the most.
    pub(crate) fn largest(&self) -> Option<&Holder> {
        self.held.iter().max_by_key(|(_, held)| **held).map(|(holder, _)| holder)
    }
}
