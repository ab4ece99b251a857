//! The kinds of problems. Their names are permanent: scripts, metrics and alerts use them.

use flotilla_raft::named_enum;

named_enum! {
    /// What is wrong. Each kind has a row in docs/reference/problems.md and an alert in the Helm chart.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub(crate) enum ProblemKind {
        /// Fewer than a majority of the voters can reach each other, or they have no leader.
        NoQuorum = "no_quorum",
        /// A node does not answer, or is stopping.
        NodeAway = "node_away",
        /// A node answers, but cannot do its work: its storage hangs, or it is cut off from the leader.
        NodeUnfit = "node_unfit",
        /// A node came back with an empty disk, or with an older copy of it.
        DiskLost = "disk_lost",
        /// The registry has no images and no accounts, although its cluster secret is more than a week old.
        RegistryEmpty = "registry_empty",
        /// The registry is being restored from a backup.
        Restoring = "restoring",
        /// A restore is not complete, and no import works on it.
        RestoreStalled = "restore_stalled",
        /// In the last week, a restore has ended without some of its backup. Or, in the last day, it has found none.
        RestoreIncomplete = "restore_incomplete",
        /// The registry is the rehearsal of a restore, so backups, hooks and following are off.
        Rehearsal = "rehearsal",
        /// A node has a new `peer_advertise`, and waits for the leader or for an operator.
        MoveWaiting = "move_waiting",
        /// A voter is more than 1,000 log entries behind.
        NodeBehind = "node_behind",
        /// A node lacks blobs that it should have.
        CopiesMissing = "copies_missing",
        /// A node is catching up, or comparing its blobs after its start or a change of the members or the settings.
        CopiesUnchecked = "copies_unchecked",
        /// No node of another zone can take a copy, so pushes are confirmed with copies in one zone.
        PushesInOneZone = "pushes_in_one_zone",
        /// A node that `replicas` no longer includes has stopped, but has blobs that the others need.
        SurplusNodeNeeded = "surplus_node_needed",
        /// A node has less than `min_free` left, and refuses pushes.
        DiskFull = "disk_full",
        /// The blobs of a node have reached `storage_limit` or the size of its volume, so it refuses pushes.
        StorageFull = "storage_full",
        /// There is a quorum, but fewer nodes than `min_copies` can store blobs, so pushes are refused.
        TooFewNodes = "too_few_nodes",
        /// A node cannot write its audit log, and refuses pushes.
        AuditFailing = "audit_failing",
        /// A node has less than four times `min_free` left.
        DiskNearlyFull = "disk_nearly_full",
        /// The blobs of a node use more than 90 % of `storage_limit` or of the size of its volume.
        StorageNearlyFull = "storage_nearly_full",
        /// A volume in Kubernetes shares a disk of which less than 15 % is free.
        SharedDiskLow = "shared_disk_low",
        /// The files of a node's state are much larger than its rows, and a restart would free that space.
        StateOversized = "state_oversized",
        /// A node has found damaged blob files since its last scrub began.
        DamageFound = "damage_found",
        /// In the last minute, a request has failed because of an error of the disk.
        DiskFailing = "disk_failing",
        /// In the last day, blob files have disappeared that the node did not delete.
        FilesVanished = "files_vanished",
        /// The syncs of a node take much longer than those of the others, or so long that elections may fail.
        DiskSlow = "disk_slow",
        /// A node transfers blobs much more slowly than another, or takes longer to answer than the interval of heartbeats.
        LinkSlow = "link_slow",
        /// An upstream does not answer or refuses this registry, or its credentials cannot be read.
        UpstreamFailing = "upstream_failing",
        /// An upstream limits the requests of this registry.
        UpstreamLimiting = "upstream_limiting",
        /// For ten seconds, a hook could not run or its receiver has not accepted an event; or it is five minutes behind.
        HookFailing = "hook_failing",
        /// In the last day, a hook has missed events that were no longer kept, or has dropped a message that a chat refused.
        HookGap = "hook_gap",
        /// A replica has failed to start or to continue for ten seconds, or is five minutes behind its primary.
        FollowBehind = "follow_behind",
        /// A replica waits for a decision or a permission, or both sites lead, or neither does.
        FollowStopped = "follow_stopped",
        /// In the last ten minutes, logins failed for a reason that an operator can fix.
        LoginsRefused = "logins_refused",
        /// In the last ten minutes, one client has filled something that all share, and had to give way.
        ClientOverShare = "client_over_share",
        /// The last token of a robot has expired, or expires within a week.
        RobotExpiring = "robot_expiring",
        /// Two robots have the same token, or an account has a password or token that has been revoked.
        SecretReused = "secret_reused",
        /// An image in use will soon be refused, because its attestation or a finding becomes older than a policy allows.
        AttestationExpiring = "attestation_expiring",
        /// An image in use has a critical finding that its first scan did not have, or has lost its complete scan. No exception
        /// accepts that.
        NewCriticalFinding = "new_critical_finding",
        /// The scanner has been silent for a minute, lacks its key, cannot use Trivy, or has an outdated database.
        ScannerStopped = "scanner_stopped",
        /// New images wait more than 15 minutes for their scans, a round takes more than a day, the Java index is missing, or images cannot
        /// be scanned.
        ScannerBehind = "scanner_behind",
        /// A policy has `mode: enforce`, but no webhook enforces it.
        PolicyUnenforced = "policy_unenforced",
        /// An exception in a policy has ended, or ends within a week.
        ExceptionEnding = "exception_ending",
        /// An exception in a policy applies to no pod or workload.
        ExceptionUnused = "exception_unused",
        /// The trusted root of a keyless signer may lack the certificate authority that is in use, or will be within a week.
        RootOutdated = "root_outdated",
        /// A certificate of a chain has expired or expires within a week, or the cluster's authority within 90 days.
        CertificateExpiring = "certificate_expiring",
        /// The certificate of a node is not valid for a name that it was configured with.
        CertificateName = "certificate_name",
        /// More than 90 % of a quota is used.
        QuotaNearlyFull = "quota_nearly_full",
        /// More than 90 % of the documents, or of the blocks, that a cluster can have exist.
        DocumentsNearlyFull = "documents_nearly_full",
        /// A stored document has a part without effect, or cannot be read.
        DocumentIneffective = "document_ineffective",
        /// A node cannot use a file that an issuer, a hook or a `follow` document names.
        FileUnusable = "file_unusable",
        /// The ConfigMap with the declared documents has a mistake or cannot be read, so none of its changes is applied.
        DocumentsRefused = "documents_refused",
        /// A declared change waits for the upgrade to be complete.
        DocumentWaiting = "document_waiting",
        /// A declared document is not applied as declared: it was skipped, or has drifted through a change by hand.
        DocumentDiffers = "document_differs",
        /// A value in a node's configuration does not do what it seems to.
        SettingIneffective = "setting_ineffective",
        /// A node cannot decide on pods, so `failurePolicy` does, or it cannot pin their tags.
        PodsUnchecked = "pods_unchecked",
        /// A Kubernetes cluster reports under the wrong name, so retention and eviction may delete images that run.
        RunningImagesUnprotected = "running_images_unprotected",
        /// A node cannot list pods and workloads, so retention and eviction delete nothing.
        RunningImagesUnknown = "running_images_unknown",
        /// Another Kubernetes cluster does not report what it runs, so retention is paused.
        ClusterSilent = "cluster_silent",
        /// A node cannot take the pod of a dead node out of the Services.
        FailoverSlow = "failover_slow",
        /// A node does not answer the others, but its kubelet keeps its pod in the Services.
        PodCutOff = "pod_cut_off",
        /// For two minutes, a node has answered at its IP address but not under its name.
        NameOutdated = "name_outdated",
        /// The clocks of two nodes differ by 5 s or more.
        ClockDiffers = "clock_differs",
        /// In the last hour, the registry has come back after more than a day, or its clocks have jumped as far.
        DeletionsPaused = "deletions_paused",
        /// The registry's time is more than ten minutes ahead of the clocks of its nodes.
        TimeAhead = "time_ahead",
        /// The nodes do not all have the same secret file.
        SecretsDiffer = "secrets_differ",
        /// The nodes have different values for a setting on which a promise depends.
        SettingsDiffer = "settings_differ",
        /// The zones of the worker nodes are not used, because one worker node has none, or a node has no room for its new share of the blobs.
        ZonesWaiting = "zones_waiting",
        /// One worker node or zone holds a majority of the nodes, although there are others.
        NodesNotSpread = "nodes_not_spread",
        /// The scheduler finds no worker node for the pod of a node.
        PodPending = "pod_pending",
        /// A node has panicked since its start.
        Panicked = "panicked",
        /// A background task keeps failing, or hangs.
        TaskFailing = "task_failing",
        /// An upgrade is not complete, so nodes can still go back.
        UpgradeWaiting = "upgrade_waiting",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_has_a_row_for_each_problem_and_names_an_alert_that_covers_it() {
        let (_, section) = include_str!("../../../docs/reference/problems.md").split_once("\n## Problems\n").unwrap();
        let rows = section.lines().take_while(|line| !line.starts_with("## ")).filter(|line| line.starts_with("| `"));
        let rows: Vec<Vec<_>> =
            rows.map(|row| row.split('|').map(|cell| cell.trim_matches([' ', '`'])).collect()).collect();
        let names: Vec<_> = ProblemKind::ALL.iter().map(|kind| kind.name()).collect();
        assert_eq!(rows.iter().map(|row| row[1]).collect::<Vec<_>>(), names);

        let mut covered = Vec::new();
        for alert in include_str!("../../../deploy/chart/templates/alerts.yaml").split("- alert: ") {
            let lists = ["name=~\"", "problem: \""].iter().flat_map(|before| alert.split(before).skip(1));
            let problems = lists.flat_map(|rest| rest.split('"').next().unwrap().split('|'));
            covered.extend(problems.map(|problem| (problem, alert.lines().next().unwrap())));
        }
        covered.sort_by_key(|(problem, _)| names.iter().position(|name| name == problem));
        assert_eq!(rows.iter().map(|row| (row[1], row[4])).collect::<Vec<_>>(), covered);
    }
}
