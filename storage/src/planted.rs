//! Deliberate bugs, which prove that the failure tests would find them. Only builds with the feature `planted-bugs`
//! contain them.

/// A bug. The environment variable `PLANTED_BUG` selects one by its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    /// Writes are acknowledged before they are synced.
    AcknowledgeBeforeSync,
    /// Reads do not wait until the node has caught up.
    ReadWithoutBarrier,
    /// Damaged blobs are served.
    ServeUnverified,
    /// A node does not store its vote.
    ForgetVote,
    /// Unused blobs are deleted at once.
    CollectWithoutGrace,
    /// A node that catches up misses one row.
    SkipRow,
    /// A new release applies an entry differently from the previous release, at the same level.
    ApplyDifferently,
    /// A request that is repeated is applied again.
    ForgetRequests,
    /// A new node votes before it has the log.
    VoteAtOnce,
    /// A member is removed even if the remaining members do not form a quorum.
    RemoveWithoutQuorum,
    /// The level is raised while older releases still run.
    RaiseLevelEarly,
    /// The leader accepts a node at a new address without checking whether it is a copy.
    TrustMoves,
    /// Every node that runs counts as fit.
    IgnoreSickness,
    /// One follower's word that the leader is gone is enough for an election.
    TrustOneWitness,
    /// The signature of a deleted image counts as one of the newest tags.
    CountOrphansAsReleases,
    /// An import pushes a cached index as if it had all its platforms.
    ImportPartialAsWhole,
    /// The cache stores a signature without its config.
    SkipConfigOfSignature,
    /// A requirement for some tags does not apply if a digest follows the tag.
    IgnoreTagBeforeDigest,
    /// An import replaces blocks with those of the backup.
    ImportReplacesBlocks,
    /// A takeover does not increase the number of the lead.
    TakeOverKeepsNumber,
    /// A site ignores the secrets that have ended at the other site.
    IgnoreEndedSecrets,
    /// A replica keeps its own version of a team's retention document.
    KeepOwnRetention,
    /// A site ignores the scanner keys that the other site has retired.
    IgnoreRetiredKeys,
    /// A follower keeps serving the layers of the images that its source has deleted.
    ServeDeletedLayers,
    /// The quotas of a follower apply to the changes that it copies.
    QuotaStopsCopies,
    /// Retention does not spare what is in use at a follower.
    IgnoreFollowerReports,
    /// A restore keeps the secrets from Git, although the backup says that they have ended.
    RestoreTrustsGit,
    /// Imported tags count as the newest.
    ImportTagsAsNew,
    /// Restored blocks count as made by the restore.
    RestoreBlocksAsNew,
}

impl Bug {
    /// Whether this process has the bug.
    pub fn is_planted(self) -> bool {
        cfg!(feature = "planted-bugs") && std::env::var("PLANTED_BUG").is_ok_and(|name| name == format!("{self:?}"))
    }
}
