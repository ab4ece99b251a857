//! Chooses what to end when a pool of things that clients keep is full: uploads, connections or watchers.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::time::Duration;

use super::holder::Holder;
use super::shortage::Shortage;

/// A client that continues its work does so within this time.
pub(crate) const PAUSE_MAX: Duration = Duration::from_secs(3);

/// What matters about one thing in a pool.
pub(crate) struct Holding<'a> {
    pub(crate) holder: &'a Holder,
    /// How long ago it was last used; `None` while a request is using it.
    pub(crate) idle: Option<Duration>,
    /// Whether nothing has been put into it yet.
    pub(crate) is_empty: bool,
}

impl<'a> Holding<'a> {
    pub(super) fn new(holder: &'a Holder, idle: Option<Duration>) -> Self {
        Self { holder, idle, is_empty: false }
    }
}

/// The position of the thing that makes room for a new one: the longest idle one of the client that has the most. `None`
/// if the newcomer should wait, because that would only break work that is under way and has an equal claim. Reports the
/// client that has the most.
///
/// Many machines may share an account or an address. `is_other_work` says whether the thing at a position belongs to
/// something else than the newcomer is doing.
pub(crate) fn displaced(
    open: &[Holding<'_>],
    newcomer: &Holder,
    is_other_work: impl Fn(usize) -> bool,
    shortage: &Shortage,
) -> Option<usize> {
    let shares = shares(open);
    most(&shares).iter().for_each(|holder| shortage.note(holder));
    let own = shares.get(newcomer).map_or(0, |share| share.count);
    let ranked = open.iter().enumerate().filter_map(|(position, thing)| {
        let share = *shares.get(thing.holder)?;
        let may_end = match thing.idle {
            // Otherwise, a client could keep the whole pool with requests that hardly move.
            None => share.count > 2 * (own + 1),
            Some(idle) => {
                let is_unused = thing.is_empty || idle >= PAUSE_MAX;
                let is_own_other = thing.holder == newcomer && is_other_work(position);
                share.count > own + 1 || (share.count >= own && (is_unused || is_own_other))
            }
        };
        may_end.then_some((share.count, share.rank(thing), position))
    });
    ranked.max().map(|(.., position)| position)
}

/// The positions of up to `count` things to end. Each is the longest idle one of the client that then has the most.
/// `may_end` also learns whether the holder has at least an equal share.
pub(crate) fn surplus(open: &[Holding<'_>], count: usize, may_end: impl Fn(&Holding<'_>, bool) -> bool) -> Vec<usize> {
    if count == 0 {
        return Vec::new();
    }
    let mut shares = shares(open);
    let candidates = open.iter().enumerate().filter_map(|(position, thing)| {
        let share = *shares.get(thing.holder)?;
        may_end(thing, share.count * shares.len() >= open.len()).then_some((share.rank(thing), position))
    });
    let mut candidates: Vec<_> = candidates.collect();
    candidates.sort_unstable_by_key(|candidate| Reverse(*candidate));
    let with_share = candidates.into_iter().filter_map(|(_, position)| {
        let share = shares.get_mut(open[position].holder)?;
        share.count -= 1;
        Some((share.count, position))
    });
    let mut ranked: Vec<_> = with_share.collect();
    ranked.sort_by_key(|(left, _)| Reverse(*left));
    ranked.into_iter().take(count).map(|(_, position)| position).collect()
}

/// The client that has the most.
pub(super) fn largest<'a>(open: &[Holding<'a>]) -> Option<&'a Holder> {
    most(&shares(open))
}

/// What one client has.
#[derive(Clone, Copy, Default)]
struct Holdings {
    count: usize,
    empty: usize,
}

impl Holdings {
    /// The higher, the sooner a thing of this client is ended.
    fn rank(self, thing: &Holding<'_>) -> (bool, Option<Duration>) {
        // Empty things lose nothing. But if there are only a few, they have just been opened and are about to be used.
        (thing.idle.is_some() && thing.is_empty && 2 * self.empty >= self.count, thing.idle)
    }
}

fn shares<'a>(open: &[Holding<'a>]) -> HashMap<&'a Holder, Holdings> {
    let mut shares = HashMap::<_, Holdings>::new();
    for thing in open {
        let share = shares.entry(thing.holder).or_default();
        share.count += 1;
        share.empty += usize::from(thing.is_empty);
    }
    shares
}

fn most<'a>(shares: &HashMap<&'a Holder, Holdings>) -> Option<&'a Holder> {
    shares.iter().max_by_key(|(_, share)| share.count).map(|(holder, _)| *holder)
}

#[cfg(test)]
mod tests {
    use super::super::shortage::Pool;
    use super::*;

    /// Each upload is its account, its bytes, and for how many seconds it has been idle.
    fn with<T>(uploads: &[(&str, u64, Option<u64>)], choose: impl FnOnce(&[Holding<'_>]) -> T) -> T {
        let holders: Vec<_> = uploads.iter().map(|(name, ..)| Holder::Account((*name).into())).collect();
        let open = uploads.iter().zip(&holders).map(|((_, bytes, idle_s), holder)| Holding {
            holder,
            idle: idle_s.map(Duration::from_secs),
            is_empty: *bytes == 0,
        });
        choose(&open.collect::<Vec<_>>())
    }

    fn ended(uploads: &[(&str, u64, Option<u64>)], newcomer: &str) -> Option<usize> {
        with(uploads, |open| {
            displaced(open, &Holder::Account(newcomer.into()), |_| false, &Shortage::of(Pool::Uploads))
        })
    }

    #[test]
    fn the_client_with_the_most_uploads_loses_its_oldest_idle_one() {
        let open = [("alice", 0, Some(900)), ("ci", 1, None), ("ci", 1, Some(1)), ("ci", 1, Some(2))];
        assert_eq!(ended(&open, "bob"), Some(3));
        assert_eq!(ended(&open, "alice"), Some(3));
    }

    #[test]
    fn the_client_with_the_most_uploads_waits_rather_than_end_those_of_others() {
        assert_eq!(ended(&[("alice", 0, Some(900)), ("ci", 1, Some(1)), ("ci", 1, None)], "ci"), None);
    }

    #[test]
    fn pushes_under_way_are_not_ended_for_a_client_with_an_equal_claim() {
        assert_eq!(ended(&[("alice", 1, Some(1)), ("ci", 1, Some(2))], "bob"), None);
        assert_eq!(ended(&[("alice", 1, Some(1)), ("ci", 1, Some(60))], "bob"), Some(1));
    }

    #[test]
    fn a_request_is_only_ended_for_a_client_that_has_far_less() {
        let open = [("ci", 1, None), ("ci", 1, None), ("ci", 1, None), ("alice", 1, None)];
        assert_eq!(["ci", "alice", "bob"].map(|newcomer| ended(&open, newcomer)), [None, None, Some(2)]);
    }

    #[test]
    fn a_surplus_is_taken_from_the_top() {
        let open = [("alice", 1, Some(900)), ("ci", 1, Some(1)), ("ci", 1, Some(3)), ("ci", 1, Some(2))];
        assert_eq!(with(&open, |open| surplus(open, 3, |_, _| true)), [2, 3, 0]);
        assert_eq!(with(&open, |open| surplus(open, 9, |_, is_large| is_large)), [2, 3, 1]);
    }

    #[test]
    fn an_upload_that_was_just_opened_outlives_abandoned_ones() {
        assert_eq!(ended(&[("ci", 0, Some(0)), ("ci", 1, Some(60)), ("ci", 1, Some(50))], "ci"), Some(1));
        assert_eq!(ended(&[("ci", 0, Some(0)), ("ci", 1, Some(60)), ("ci", 0, Some(1))], "ci"), Some(2));
    }
}
