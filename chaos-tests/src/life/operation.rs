//! The steps of a sequence, and their text: one a line.

use std::fmt;
use std::str::FromStr;

use anyhow::{Context as _, Error, Result, bail};

use super::documents::{Policy, Retention, Switch};
use super::names::{Architecture, Manifest, Reference, Repository, Tag, words};

words! {
    /// Which manifests of an image `flotilla block` is asked to block.
    Scope {
        All = "all",
        Current = "current",
        Arm64 = "arm64",
    }
}

words! {
    /// An account, as `flotilla undo --by` names it.
    Actor {
        Client = "robot:life",
        Retention = "retention",
    }
}

words! {
    /// What becomes of the second Kubernetes cluster.
    RemoteState {
        /// It is expected, and its reporter runs.
        On = "on",
        /// It is silent, and its pods do not change.
        Off = "off",
        Retired = "retired",
    }
}

/// One step. If it does not apply, such as deleting a tag that does not exist, it changes nothing.
///
/// For a cached repository, `push`, `untag` and `delete` happen at its upstream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Operation {
    /// `push team/app:v1@multi1`. Without a tag, also signs and attests: `push team/app@multi1.sig`.
    Push(Repository, Option<Tag>, Manifest),
    /// `untag team/app:v1`
    Untag(Repository, Tag),
    /// `delete team/app@multi1`
    Delete(Repository, Manifest),
    /// `rollback team/app:v1`, to the version before the current one.
    Rollback(Repository, Tag),
    /// `promote hub/app:v1 team/app:v2`
    Promote(Reference, Repository, Tag),
    /// `pull hub/app:v1 amd64`
    Pull(Reference, Architecture),
    /// `upstream off`
    Upstream(bool),
    /// `start team/app:v1`: creates a pod, if it is admitted, and pulls its image.
    Start(Reference),
    /// `bypass hub/app:v1`: a pod runs what the upstream has, without a review or a pull here.
    Bypass(Reference),
    /// `stop team/app:v1`: deletes the pods that were created with this name.
    Stop(Reference),
    /// `running`
    Running,
    /// `fetch`: `flotilla running --fetch`.
    Fetch,
    /// `block team/app:v1 all`
    Block(Reference, Scope),
    /// `unblock team/app:v1`
    Unblock(Reference),
    /// `set signer on`
    Set(Switch, bool),
    /// `policy signed`
    Policy(Policy),
    /// `retention 2 keep-pulled` with the value of `keep_newest`, or `retention off`.
    Retention(Option<Retention>),
    /// `retain`: `flotilla retention run`.
    Retain,
    /// `gc`
    Collect,
    /// `evict`: the cache needs all the room that it can make.
    Evict,
    /// `wait 2d`: the registry runs for these days.
    Wait(u32),
    /// `outage 2d`: the clocks jump, which the registry cannot tell from days without power.
    Outage(u32),
    /// `reset-time`: the last outage was a wrong date. Sets the clocks back, and resets the registry's time. It only applies
    /// if all steps since the outage [allow that](Operation::allows_reset).
    ResetTime,
    /// `export`
    Export,
    /// `import`: the last export, into the registry as it is now.
    Import,
    /// `restore`: exports, imports into an empty registry, and continues there.
    Restore,
    /// `undo robot:life 5` takes back what the account did in the last five steps. `undo robot:life 5 but 2` spares the last two.
    Undo { by: Actor, steps: usize, spared: usize },
    /// `follow`: starts a second site, which is compared after each further step.
    Follow,
    /// `reverse`: undoes the last undo.
    Reverse,
    /// `delete-repository team/app`. Cached repositories are not deleted.
    DeleteRepository(Repository),
    /// `erase-repository team/app`
    EraseRepository(Repository),
    /// `restore-repository team/app`
    RestoreRepository(Repository),
    /// `remote on`
    Remote(RemoteState),
    /// `start-remote team/app:v1`: as `start`, in the second cluster if that is on.
    StartRemote(Reference),
}

impl Operation {
    /// The account under which its changes are recorded.
    pub(super) fn actor(&self) -> Actor {
        if matches!(self, Self::Retain | Self::Collect) { Actor::Retention } else { Actor::Client }
    }

    pub(super) fn is_undo(&self) -> bool {
        matches!(self, Self::Undo { .. } | Self::Reverse | Self::RestoreRepository(_))
    }

    /// Whether the model can forget that this step had a wrong date. Other steps delete by age for good, or leave that date
    /// where no reset corrects it, as in a backup.
    pub(super) fn allows_reset(&self) -> bool {
        matches!(
            self,
            Self::Push(..)
                | Self::Untag(..)
                | Self::Delete(..)
                | Self::Rollback(..)
                | Self::Promote(..)
                | Self::Pull(..)
                | Self::Upstream(_)
                | Self::Start(_)
                | Self::Stop(_)
                | Self::Set(..)
                | Self::Policy(_)
                | Self::Retention(_)
        )
    }

    /// The repository that it deletes or erases.
    pub(super) fn deleted_repository(&self) -> Option<Repository> {
        match *self {
            Self::DeleteRepository(repository) | Self::EraseRepository(repository) => Some(repository),
            _ => None,
        }
    }
}

/// Reads a sequence. Empty lines and those that begin with `#` are skipped.
pub(super) fn parse(text: &str) -> Result<Vec<Operation>> {
    let lines = (1..).zip(text.lines().map(str::trim)).filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
    lines.map(|(number, line)| line.parse().with_context(|| format!("line {number}: {line}"))).collect()
}

/// The text that [`parse`] reads.
pub(super) fn print(operations: &[Operation]) -> String {
    operations.iter().map(|operation| format!("{operation}\n")).collect()
}

fn parse_days(text: &str) -> Result<u32> {
    Ok(text.strip_suffix('d').context("expected days, such as 2d")?.parse()?)
}

impl fmt::Display for Operation {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = |is_on: &bool| if *is_on { "on" } else { "off" };
        let text = match self {
            Self::Push(repository, Some(tag), manifest) => format!("push {repository}:{tag:?}@{manifest:?}"),
            Self::Push(repository, None, manifest) => format!("push {repository}@{manifest:?}"),
            Self::Untag(repository, tag) => format!("untag {repository}:{tag:?}"),
            Self::Delete(repository, manifest) => format!("delete {repository}@{manifest:?}"),
            Self::Rollback(repository, tag) => format!("rollback {repository}:{tag:?}"),
            Self::Promote(source, target, tag) => format!("promote {source:?} {target}:{tag:?}"),
            Self::Pull(reference, architecture) => format!("pull {reference:?} {architecture}"),
            Self::Upstream(is_on) => format!("upstream {}", state(is_on)),
            Self::Start(reference) => format!("start {reference:?}"),
            Self::Bypass(reference) => format!("bypass {reference:?}"),
            Self::Stop(reference) => format!("stop {reference:?}"),
            Self::Running => "running".to_owned(),
            Self::Fetch => "fetch".to_owned(),
            Self::Block(reference, scope) => format!("block {reference:?} {scope}"),
            Self::Unblock(reference) => format!("unblock {reference:?}"),
            Self::Set(switch, is_on) => format!("set {switch} {}", state(is_on)),
            Self::Policy(policy) => format!("policy {policy}"),
            Self::Retention(None) => "retention off".to_owned(),
            Self::Retention(Some(Retention { newest, clauses })) => {
                clauses.iter().fold(format!("retention {newest}"), |text, clause| format!("{text} {clause}"))
            }
            Self::Retain => "retain".to_owned(),
            Self::Collect => "gc".to_owned(),
            Self::Evict => "evict".to_owned(),
            Self::Wait(days) => format!("wait {days}d"),
            Self::Outage(days) => format!("outage {days}d"),
            Self::ResetTime => "reset-time".to_owned(),
            Self::Export => "export".to_owned(),
            Self::Import => "import".to_owned(),
            Self::Restore => "restore".to_owned(),
            Self::Undo { by, steps, spared: 0 } => format!("undo {by} {steps}"),
            Self::Undo { by, steps, spared } => format!("undo {by} {steps} but {spared}"),
            Self::Follow => "follow".to_owned(),
            Self::Reverse => "reverse".to_owned(),
            Self::DeleteRepository(repository) => format!("delete-repository {repository}"),
            Self::EraseRepository(repository) => format!("erase-repository {repository}"),
            Self::RestoreRepository(repository) => format!("restore-repository {repository}"),
            Self::Remote(state) => format!("remote {state}"),
            Self::StartRemote(reference) => format!("start-remote {reference:?}"),
        };
        formatter.write_str(&text)
    }
}

impl FromStr for Operation {
    type Err = Error;

    fn from_str(line: &str) -> Result<Self> {
        Ok(match *line.split_whitespace().collect::<Vec<_>>() {
            [verb @ ("push" | "untag" | "delete" | "rollback"), reference] => {
                let Reference { repository, tag, manifest } = reference.parse()?;
                match (verb, tag, manifest) {
                    ("push", tag, Some(manifest)) => Self::Push(repository, tag, manifest),
                    ("untag", Some(tag), None) => Self::Untag(repository, tag),
                    ("delete", None, Some(manifest)) => Self::Delete(repository, manifest),
                    ("rollback", Some(tag), None) => Self::Rollback(repository, tag),
                    _ => bail!("cannot {verb} {reference}"),
                }
            }
            ["promote", source, target] => {
                let target: Reference = target.parse()?;
                Self::Promote(source.parse()?, target.repository, target.lone_tag().context("a target has a tag")?)
            }
            ["pull", reference, architecture] => Self::Pull(reference.parse()?, architecture.parse()?),
            ["upstream", state @ ("on" | "off")] => Self::Upstream(state == "on"),
            ["start", reference] => Self::Start(reference.parse()?),
            ["bypass", reference] => Self::Bypass(reference.parse()?),
            ["stop", reference] => Self::Stop(reference.parse()?),
            ["running"] => Self::Running,
            ["fetch"] => Self::Fetch,
            ["block", reference, scope] => Self::Block(reference.parse()?, scope.parse()?),
            ["unblock", reference] => Self::Unblock(reference.parse()?),
            ["set", switch, state @ ("on" | "off")] => Self::Set(switch.parse()?, state == "on"),
            ["policy", policy] => Self::Policy(policy.parse()?),
            ["retention", "off"] => Self::Retention(None),
            ["retention", newest, ref clauses @ ..] => {
                let clauses = clauses.iter().map(|clause| clause.parse()).collect::<Result<_>>()?;
                Self::Retention(Some(Retention { newest: newest.parse()?, clauses }))
            }
            ["retain"] => Self::Retain,
            ["gc"] => Self::Collect,
            ["evict"] => Self::Evict,
            ["wait", days] => Self::Wait(parse_days(days)?),
            ["outage", days] => Self::Outage(parse_days(days)?),
            ["reset-time"] => Self::ResetTime,
            ["export"] => Self::Export,
            ["import"] => Self::Import,
            ["restore"] => Self::Restore,
            ["undo", by, steps] => Self::Undo { by: by.parse()?, steps: steps.parse()?, spared: 0 },
            ["undo", by, steps, "but", spared] => {
                Self::Undo { by: by.parse()?, steps: steps.parse()?, spared: spared.parse()? }
            }
            ["follow"] => Self::Follow,
            ["reverse"] => Self::Reverse,
            ["delete-repository", repository] => Self::DeleteRepository(repository.parse()?),
            ["erase-repository", repository] => Self::EraseRepository(repository.parse()?),
            ["restore-repository", repository] => Self::RestoreRepository(repository.parse()?),
            ["remote", state] => Self::Remote(state.parse()?),
            ["start-remote", reference] => Self::StartRemote(reference.parse()?),
            _ => bail!("unknown operation"),
        })
    }
}
