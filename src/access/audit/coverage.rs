//! Decides from when a search is complete, by what the nodes say about their records.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::filter::{AuditAction, AuditFilter};
use super::gaps::{Gap, GapCause, Gaps};
use crate::values::timestamp::{rfc3339, to_second};

/// How long a change may wait for its record before a search mentions that, in milliseconds.
const DELAY_IGNORED_MS: u64 = 2000;

/// The time from a start of a node to its end. Times are in milliseconds since the Unix epoch.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct NodeRun {
    pub(super) node: String,
    /// Stays the same for as long as the node keeps its files.
    pub(super) disk: Uuid,
    pub(super) began_ms: u64,
    /// The number of the last change that the holder of this description has.
    pub(super) last: u64,
    /// The holder has all changes from before this time.
    pub(super) through_ms: u64,
    /// How often its node has set that time. Clocks can go back, so this says which description is newer.
    pub(super) updates: u64,
    /// Whether the run has ended, and the holder has all of its changes.
    pub(super) is_closed: bool,
    /// When its node was found to be no longer a member.
    pub(super) removed_ms: Option<u64>,
}

impl NodeRun {
    /// Takes over what another holder knows.
    pub(super) fn catch_up_with(&mut self, other: &Self) {
        if other.updates > self.updates {
            self.through_ms = other.through_ms;
            self.updates = other.updates;
        }
        self.is_closed |= other.is_closed;
    }
}

/// What the records of one node cover.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct LogCoverage {
    /// The node's current run.
    pub(super) own: Uuid,
    /// The node's clock, in milliseconds since the Unix epoch.
    pub(super) now_ms: u64,
    pub(super) runs: BTreeMap<Uuid, NodeRun>,
    pub(super) gaps: Vec<Gap>,
}

/// Whether a search has found everything.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct AuditCompleteness {
    /// No matching record after this time is missing. It is the end of the last gap, or the beginning of the log.
    pub(crate) since: String,
    /// The gaps in the requested period. If there are none, the result is complete.
    pub(crate) gaps: Vec<AuditGap>,
}

/// A period for which matching records may be missing. Times are in RFC 3339 format.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct AuditGap {
    /// Null if it reaches back to the beginning.
    pub(crate) from: Option<String>,
    pub(crate) until: String,
    /// The reason, such as `expired` or `crashed`. Later releases add values.
    #[cfg_attr(test, schema(value_type = String))]
    pub(crate) cause: GapCause,
    /// The node that it concerns; empty for all.
    pub(crate) node: String,
    /// Set if only records of this account are missing. Owners do not get it.
    pub(crate) account: Option<String>,
    /// The same in words that may change with any release.
    pub(crate) sentence: String,
}

impl AuditGap {
    /// Whether two pages of a search report the same gap. It may have grown in between.
    pub(crate) fn repeats(&self, other: &Self) -> bool {
        let has_same_start = self.from == other.from || self.cause == GapCause::Unreachable;
        has_same_start && self.cause == other.cause && self.node == other.node && self.account == other.account
    }
}

/// What the members have answered to a search.
#[derive(Default)]
pub(crate) struct ClusterCoverage {
    pub(crate) answers: Vec<LogCoverage>,
    /// The members that keep no records of changes.
    pub(crate) not_recording: Vec<String>,
    pub(crate) unreachable: Vec<String>,
}

impl ClusterCoverage {
    /// The completeness of a search at the time `now_ms`.
    pub(crate) fn completeness(&self, wanted: &AuditFilter, now_ms: u64) -> AuditCompleteness {
        let runs = self.runs();
        let mut since_ms = runs.values().map(|run| run.began_ms).min().unwrap_or(now_ms);
        let mut gaps = Vec::<AuditGap>::new();
        for mut gap in self.gaps(&runs, now_ms).into_iter().rev() {
            // Before the filter, so that an owner cannot find the account by trying names.
            if wanted.scope.is_some() {
                gap.account = None;
            }
            if !concerns(&gap, wanted) {
                continue;
            }
            since_ms = since_ms.max(gap.until_ms);
            let gap = described(gap);
            let is_in_period = gap.until >= wanted.since && (wanted.until.is_none() || gap.from < wanted.until);
            if is_in_period && !gaps.iter().any(|later| later.repeats(&gap)) {
                gaps.push(gap);
            }
        }
        AuditCompleteness { since: rfc3339(since_ms), gaps }
    }

    /// The most that any node has of each run.
    fn runs(&self) -> BTreeMap<Uuid, NodeRun> {
        let mut runs = BTreeMap::new();
        for (id, run) in self.answers.iter().flat_map(|answer| &answer.runs) {
            runs.entry(*id).or_insert_with(|| run.clone()).catch_up_with(run);
        }
        runs
    }

    fn gaps(&self, runs: &BTreeMap<Uuid, NodeRun>, now_ms: u64) -> Vec<Gap> {
        let gaps = Gaps::default();
        let mut searched_disks = Vec::new();
        for answer in &self.answers {
            answer.gaps.iter().for_each(|gap| gaps.add(gap.clone()));
            let Some(own) = answer.runs.get(&answer.own) else { continue };
            searched_disks.push(own.disk);
            if own.through_ms + DELAY_IGNORED_MS < answer.now_ms {
                gaps.add(Gap::new(GapCause::Unwritten, &own.node, own.through_ms, answer.now_ms));
            }
        }
        for node in &self.not_recording {
            gaps.add(Gap::new(GapCause::NotRecorded, node, through_ms(runs, node), now_ms));
        }
        for node in &self.unreachable {
            gaps.add(Gap::new(GapCause::Unreachable, node, through_ms(runs, node), now_ms));
        }
        for (id, run) in runs.iter().filter(|(id, _)| self.answers.iter().all(|answer| answer.own != **id)) {
            let later =
                runs.iter().filter(|(other, it)| *other != id && it.node == run.node && it.began_ms >= run.began_ms);
            let ended_ms = later.map(|(_, it)| it.began_ms).chain(run.removed_ms).min();
            let may_still_run = ended_ms.is_none() && self.unreachable.contains(&run.node);
            if !run.is_closed && !may_still_run {
                gaps.add(Gap::new(GapCause::Crashed, &run.node, run.through_ms, ended_ms.unwrap_or(now_ms)));
            }
            if !searched_disks.contains(&run.disk) {
                gaps.add(Gap::new(GapCause::ReadsLost, &run.node, 0, run.through_ms));
            }
        }
        gaps.all()
    }
}

fn through_ms(runs: &BTreeMap<Uuid, NodeRun>, node: &str) -> u64 {
    runs.values().filter(|run| run.node == node).map(|run| run.through_ms).max().unwrap_or(0)
}

/// Whether a search could have found records of a gap, at any time.
fn concerns(gap: &Gap, wanted: &AuditFilter) -> bool {
    if !gap.cause.concerns_changes() {
        return !wanted.only_changes;
    }
    let Some(account) = &gap.account else { return true };
    wanted.who.as_ref().is_none_or(|who| who.includes(account)) && wanted.action != Some(AuditAction::Read)
}

fn described(gap: Gap) -> AuditGap {
    let Gap { cause, node, account, from_ms, until_ms } = gap;
    let reason = match cause {
        GapCause::Expired => "they are older than audit.max_age".to_owned(),
        GapCause::Displaced => "they did not fit into audit.max_size".to_owned(),
        GapCause::NotRecorded => format!("the node {node} ran an earlier release, had auth = off, or lost its log"),
        GapCause::Restored => "the registry was restored from a backup or from disk snapshots".to_owned(),
        GapCause::OtherSite => "another site led, and has them in its own log".to_owned(),
        GapCause::WrongClock => {
            format!("the clock of the node {node} differed from the registry's, so they have a later date")
        }
        GapCause::Unwritten => format!("the node {node} could not record them"),
        GapCause::Damaged => format!("a file of the node {node} is missing or damaged"),
        GapCause::Crashed => format!("the node {node} crashed or was lost before its last records were safe"),
        GapCause::Unreachable => format!("the node {node} did not answer"),
        GapCause::ReadsDeleted => format!("the node {node} deleted them because of audit.max_size or audit.max_age"),
        GapCause::ReadsLost => format!("the disk of the node {node} failed, was replaced, or cannot be searched"),
        GapCause::Other => "there were too many gaps to list".to_owned(),
    };
    let what = if cause.concerns_changes() { "Records" } else { "Reads, logins and refusals" };
    let whose = account.as_ref().map(|account| format!(" of {account}")).unwrap_or_default();
    let end = to_second(until_ms / 1000);
    let period =
        if from_ms == 0 { format!("before {end}") } else { format!("from {} to {end}", to_second(from_ms / 1000)) };
    let sentence = format!("{what}{whose} {period} may be missing: {reason}.");
    let from = if from_ms == 0 { None } else { Some(rfc3339(from_ms)) };
    AuditGap { from, until: rfc3339(until_ms), cause, node, account, sentence }
}
