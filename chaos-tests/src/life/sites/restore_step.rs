//! The steps around the loss of a site, and how a seed chooses them.

use rand::RngExt as _;

use super::step::pick;
use crate::life::names::words;
use crate::workload::random;

words! {
    /// If a step does not apply, such as an interruption without an import, it changes nothing.
    RestoreStep {
        /// Adds a site that follows, and takes over after the wipe.
        SecondSite = "second-site",
        Backup = "backup",
        Wipe = "wipe",
        /// Starts the import, which then waits for one layer.
        Begin = "begin",
        Interrupt = "interrupt",
        Finish = "finish",
        Restart = "restart",
        /// Applies Git.
        Git = "git",
        /// Gives the robot `ci` another token in Git, and applies that.
        GitRotate = "git-rotate",
        /// Adds a robot to Git or deletes it there, and applies that.
        GitToggle = "git-toggle",
        /// Replaces the token of `ci` by hand, so that Git is behind.
        Revoke = "revoke",
        /// Pushes a new tag.
        Push = "push",
        PushLive = "push-live",
        /// Pushes to the repository that the import waits for.
        PushSlow = "push-slow",
        /// Deletes the tag `live`.
        Untag = "untag",
        Block = "block",
        Unblock = "unblock",
        /// An owner applies the access and retention documents of a team.
        Grant = "grant",
        /// Replaces the scanner's key, unless the only site that could do so is being restored.
        RotateKey = "rotate-key",
        /// The owner deletes the team's documents.
        Withdraw = "withdraw",
    }
}

/// The sequence of a seed: the stages of a disaster, with other steps in between.
pub(super) fn generate(seed: u64) -> Vec<RestoreStep> {
    use RestoreStep::{
        Backup, Begin, Block, Finish, Git, Grant, Interrupt, Push, Restart, Revoke, RotateKey, SecondSite, Unblock,
        Wipe, Withdraw,
    };

    let mut random = random(seed, 6, 0);
    let others = Vec::from_iter(RestoreStep::ALL.iter().copied().filter(|step| *step >= Restart));
    let mut steps = if seed % 2 == 1 { vec![SecondSite] } else { Vec::new() };
    for step in [
        Block, Grant, RotateKey, Revoke, Backup, RotateKey, Unblock, Wipe, Withdraw, Grant, Git, Push, Begin,
        Interrupt, Begin, Finish,
    ] {
        while random.random_bool(0.5) {
            steps.push(pick(&mut random, &others));
        }
        if matches!(step, Backup | Wipe | Finish) || random.random_bool(0.7) {
            steps.push(step);
        }
    }
    steps
}
