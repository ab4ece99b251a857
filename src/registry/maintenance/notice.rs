//! Changed retention rules delete nothing by themselves for a while, so that a mistake can be noticed. A named document
//! only has this effect within its paths.

use std::sync::Arc;
use std::time::Duration;

use flotilla_raft::second_site::FollowRecord;
use flotilla_raft::{RepositoryName, WholeState as _};
use flotilla_storage::StorageError;

use super::{CollectError, Maintenance};
use crate::documents::in_force::Versioned;
use crate::documents::retention::RetentionRules;
use crate::documents::teams::Paths;
use crate::process::blocking::blocking;

/// How long rules must have been in force before the leader applies them.
pub(super) const NOTICE: Duration = Duration::from_secs(60 * 60);

/// When the rules for each repository last changed, in milliseconds since the Unix epoch.
pub(super) struct RuleChanges {
    everywhere_ms: u64,
    named: Vec<(Paths, u64)>,
}

impl RuleChanges {
    /// When the notice ends for a repository.
    pub(super) fn notice_ends_ms(&self, repository: &RepositoryName) -> u64 {
        self.last_notice_ends_ms(|paths| paths.contains(repository))
    }

    /// When the notice ends for all of the named documents whose paths `counts` accepts.
    pub(super) fn last_notice_ends_ms(&self, counts: impl Fn(&Paths) -> bool) -> u64 {
        let named = self.named.iter().filter(|(paths, _)| counts(paths)).map(|(_, time_ms)| *time_ms);
        named.fold(self.everywhere_ms, u64::max).saturating_add(NOTICE.as_millis() as u64)
    }
}

impl Maintenance {
    /// The retention rules in force.
    pub(crate) async fn current_rules(&self) -> Result<Versioned<RetentionRules>, CollectError> {
        let maintenance = self.clone();
        Ok(blocking(move || maintenance.documents().retention(maintenance.consensus.registry())).await??)
    }

    /// The rules that the leader applies by itself now; `None` if all are new.
    pub(crate) async fn noticed_rules(&self) -> Result<Option<Versioned<RetentionRules>>, CollectError> {
        self.rules_older_than(NOTICE).await
    }

    /// The rules for those repositories whose rules have not changed within some time; `None` if all have.
    pub(super) async fn rules_older_than(
        &self,
        time: Duration,
    ) -> Result<Option<Versioned<RetentionRules>>, CollectError> {
        // In this order, so that a change in between makes the rules look newer.
        let rules = self.current_rules().await?;
        let changes = self.rule_changes(&rules).await?;
        let now_ms = self.consensus.agreed_now_ms();
        let is_new = |since_ms: u64| Duration::from_millis(now_ms.saturating_sub(since_ms)) < time;
        if is_new(changes.everywhere_ms) {
            return Ok(None);
        }
        let new = changes.named.iter().filter(|(_, since_ms)| is_new(*since_ms)).flat_map(|(paths, _)| paths.iter());
        let imports_until_ms = now_ms.saturating_sub(time.as_millis() as u64);
        let content = Arc::new(Arc::unwrap_or_clone(rules.content).except(new.collect(), imports_until_ms));
        Ok(Some(Versioned { content, ..rules }))
    }

    /// When this site was last restored, or stopped being a copy of another one; 0 if neither has happened. Its rules
    /// have not applied to these images before. Does blocking I/O.
    pub(super) fn last_switch_ms(&self) -> Result<u64, StorageError> {
        let mut last_ms = self.consensus.registry().restore()?.restored_ms();
        for record in self.consensus.registry().follows()? {
            last_ms = last_ms.max(self.taken_over_ms(&record)?.unwrap_or(0));
            last_ms = last_ms.max(self.narrowed_ms(&record)?.unwrap_or(0));
        }
        Ok(last_ms)
    }

    /// The latest time at which an edit may have taken repositories out of the scope that this site follows.
    fn narrowed_ms(&self, record: &FollowRecord) -> Result<Option<u64>, StorageError> {
        if record.role.takes_pushes() {
            return Ok(None);
        }
        let registry = self.consensus.registry();
        let Some((revision, _)) = registry.document_version(&record.name, None)? else { return Ok(None) };
        let is_edited = registry.document_version(&record.name, Some(revision))?.is_some();
        Ok(if is_edited { Some(record.since_ms) } else { None })
    }

    pub(super) async fn rule_changes(&self, rules: &Versioned<RetentionRules>) -> Result<RuleChanges, CollectError> {
        let maintenance = self.clone();
        let read = blocking(move || {
            let registry = maintenance.consensus.registry();
            let since_ms = registry.space_rules_since_ms()?.max(maintenance.last_switch_ms()?);
            Ok::<_, StorageError>((maintenance.documents().retention_changes(registry)?, since_ms))
        });
        let (named, since_ms) = read.await??;
        let everywhere_ms = rules.since_ms.max(since_ms);
        Ok(RuleChanges { everywhere_ms, named })
    }
}
