use super::Fitness::{Fit, Slow, Unfit};
use super::*;

const STEP: Duration = Duration::from_millis(250);

/// Three voters whose vitals take one step to travel. Node 0 leads.
struct Trio {
    now: Instant,
    judges: [Judge; 3],
    signs: [Signs; 3],
    judgements: [Judgement; 3],
    /// The callers and the nodes that they cannot call.
    cuts: Vec<(usize, usize)>,
    hanging: Vec<usize>,
}

impl Trio {
    fn new() -> Self {
        let signs = [0, 1, 2].map(|id| Signs { id, voters: (0..3).collect(), leader: Some(0), ..Signs::default() });
        let mut trio = Self {
            now: Instant::now(),
            judges: Default::default(),
            signs,
            judgements: Default::default(),
            cuts: Vec::new(),
            hanging: Vec::new(),
        };
        trio.worst_within(2);
        trio
    }

    fn step(&mut self) {
        self.now += STEP;
        let before = self.judgements.clone();
        for (own, signs) in self.signs.iter_mut().enumerate() {
            for other in (0..3).filter(|other| *other != own) {
                let answers = !self.cuts.contains(&(own, other));
                let calls = !self.cuts.contains(&(other, own));
                let has_vitals = answers || calls;
                let vitals = has_vitals.then(|| before[other].vitals.clone());
                signs.others.insert(other as NodeId, OtherSigns { answers, calls, vitals });
            }
            signs.has_heartbeats = !self.cuts.contains(&(0, own));
            signs.storage_busy_for =
                if self.hanging.contains(&own) { signs.storage_busy_for + STEP } else { Duration::ZERO };
            self.judgements[own] = self.judges[own].judge(signs, self.now);
        }
    }

    fn fitness(&self) -> [Fitness; 3] {
        self.judgements.each_ref().map(|judgement| judgement.vitals.diagnosis.fitness)
    }

    fn worst_within(&mut self, seconds: u32) -> [Fitness; 3] {
        let mut worst = [Fit; 3];
        for _ in 0..4 * seconds {
            self.step();
            worst = [0, 1, 2].map(|node| worst[node].max(self.fitness()[node]));
        }
        worst
    }

    fn after(&mut self, seconds: u32) -> [Fitness; 3] {
        self.worst_within(seconds);
        self.fitness()
    }
}

#[test]
fn a_node_that_is_cut_off_from_the_leader_withdraws_and_returns_by_itself() {
    for cuts in [&[(0, 2)][..], &[(2, 0)], &[(0, 2), (2, 0)], &[(0, 2), (1, 2)], &[(2, 0), (2, 1), (0, 2)]] {
        let mut trio = Trio::new();
        trio.cuts = cuts.to_vec();
        assert_eq!(trio.worst_within(4), [Fit; 3], "{cuts:?}");
        assert_eq!(trio.worst_within(4), [Fit, Fit, Unfit], "{cuts:?}");
        trio.cuts.clear();
        assert_eq!(trio.after(1), [Fit, Fit, Unfit]);
        assert!(!trio.judgements[2].is_cut_off);
        assert_eq!(trio.after(3), [Fit; 3]);
    }
}

#[test]
fn a_node_is_only_unfit_while_it_hears_of_a_majority_that_works() {
    let mut trio = Trio::new();
    trio.cuts = vec![(0, 2), (2, 0)];
    assert_eq!(trio.after(10)[2], Unfit);
    trio.cuts.extend([(1, 2), (2, 1)]);
    assert_eq!(trio.worst_within(30), [Fit; 3]);
}

#[test]
fn a_fault_that_comes_and_goes_builds_up_and_rare_hiccups_do_not() {
    for (well_s, expected) in [(1, Slow), (9, Fit)] {
        let mut trio = Trio::new();
        let mut worst = Fit;
        for _ in 0..10 {
            trio.signs[0].sync_time = Duration::from_secs(1);
            worst = worst.max(trio.worst_within(2)[0]);
            trio.signs[0].sync_time = Duration::ZERO;
            trio.after(well_s);
        }
        assert_eq!(worst, expected);
    }

    let mut trio = Trio::new();
    let mut ailments = Vec::new();
    for step in 0..40 {
        trio.cuts = if step % 10 < 2 { vec![(1, 0), (2, 0)] } else { Vec::new() };
        trio.step();
        ailments.extend(trio.judgements[0].vitals.diagnosis.ailment);
    }
    assert_eq!(ailments.first(), Some(&Ailment::NotCalled));
}

#[test]
fn nodes_that_have_failed_together_do_not_withdraw_when_they_recover() {
    let mut trio = Trio::new();
    trio.hanging = vec![0, 1, 2];
    assert_eq!(trio.after(15), [Slow; 3]);
    trio.hanging.clear();
    assert_eq!(trio.worst_within(10), [Fit; 3]);
}

#[test]
fn two_nodes_never_withdraw_in_favour_of_each_other() {
    for delay in 0..15 {
        let mut trio = Trio::new();
        trio.hanging.push(1);
        trio.after(delay);
        trio.hanging.push(2);
        assert_eq!(trio.worst_within(30)[2], Slow, "after {delay} s");
        assert_eq!(trio.fitness(), [Fit, Slow, Slow]);
    }
    let mut trio = Trio::new();
    trio.cuts = vec![(1, 2), (2, 1)];
    assert_eq!(trio.worst_within(30), [Fit; 3]);
}

#[test]
fn a_node_that_gets_heartbeats_but_no_entries_is_unfit_and_one_that_lags_is_not() {
    let mut trio = Trio::new();
    trio.signs[0].applied_index = 1000;
    for _ in 0..10 {
        trio.signs[1].applied_index += 1;
        trio.after(1);
    }
    assert_eq!(trio.fitness(), [Fit, Fit, Unfit]);
}

#[test]
fn a_disk_is_only_slow_beside_a_majority_of_faster_ones() {
    for (syncs_ms, expected) in [
        ([800, 5, 5], [Slow, Fit, Fit]),
        ([900, 800, 300], [Fit; 3]),
        ([800, 800, 5], [Fit; 3]),
        ([90, 1, 1], [Fit; 3]),
    ] {
        let mut trio = Trio::new();
        for (signs, sync_ms) in trio.signs.iter_mut().zip(syncs_ms) {
            signs.sync_time = Duration::from_millis(sync_ms);
        }
        assert_eq!(trio.worst_within(30), expected, "{syncs_ms:?}");
    }
}

#[test]
fn a_node_whose_reads_wait_for_its_slow_disk_withdraws_until_the_disk_recovers() {
    let mut trio = Trio::new();
    trio.signs[2].reads_blocked_for = Duration::from_secs(1);
    trio.signs[1].sync_time = Duration::from_secs(2);
    assert_eq!(trio.worst_within(10), [Fit, Slow, Fit]);

    trio.signs[1].reads_blocked_for = Duration::from_secs(1);
    trio.step();
    trio.signs[1].reads_blocked_for = Duration::ZERO;
    assert_eq!(trio.after(30), [Fit, Unfit, Fit]);
    trio.signs[1].sync_time = Duration::ZERO;
    assert_eq!(trio.after(5), [Fit; 3]);
}

#[test]
fn a_disk_that_is_slow_again_and_again_takes_ever_longer_to_recover() {
    let mut trio = Trio::new();
    for seconds in [3, 6, 12, 24] {
        trio.signs[1].sync_time = Duration::from_secs(1);
        trio.after(5);
        trio.signs[1].sync_time = Duration::ZERO;
        assert_eq!(trio.after(seconds - 1)[1], Slow);
        assert_eq!(trio.after(2)[1], Fit);
    }
}

#[test]
fn a_pause_of_the_process_is_no_time_without_a_leader() {
    let mut trio = Trio::new();
    trio.cuts = vec![(0, 2)];
    trio.step();
    trio.now += Duration::from_secs(60);
    assert_eq!(trio.worst_within(2), [Fit; 3]);
}
