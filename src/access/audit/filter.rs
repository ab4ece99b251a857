//! Which records a search is for.

use std::collections::HashSet;

use super::names::{WantedAccount, WantedImages};
use super::operation::{AuditVerb, abbreviated};
use super::record::{AuditRecord, is_read};
use super::scope::AuditScope;
use crate::documents::rights::RightChange;

/// The records that a search is for. `None` includes all.
#[derive(Debug, Clone, Default)]
pub(crate) struct AuditFilter {
    /// In RFC 3339 format, like the times of the records.
    pub(crate) since: String,
    pub(crate) until: Option<String>,
    /// Who has sent the request, or has tried to log in.
    pub(crate) who: Option<WantedAccount>,
    /// Who has gained or lost a right.
    pub(crate) rights_of: Option<WantedAccount>,
    pub(crate) repository: Option<WantedImages>,
    pub(crate) action: Option<AuditAction>,
    /// A record must have one of these digests. An empty list includes all records.
    pub(crate) digests: Vec<String>,
    /// Whether only [changes](AuditRecord::is_change) are wanted.
    pub(crate) only_changes: bool,
    /// What the client may see, if it is an owner without the permission `audit`.
    pub(crate) scope: Option<AuditScope>,
}

/// A kind of request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum AuditAction {
    /// Something was read.
    Read,
    /// Something was changed, or would have been.
    Write,
    /// The client had no permission, or could not log in. Requests without a login are left out, because clients send one to
    /// learn how to log in.
    Refused,
    /// Somebody has gained or lost a right.
    Rights,
}

impl AuditFilter {
    /// What the client may see of a record, if that matches.
    pub(crate) fn select(&self, record: AuditRecord<'static>) -> Option<AuditRecord<'static>> {
        let visible = match &self.scope {
            Some(scope) => scope.confine(record)?,
            None => record,
        };
        self.matches(&visible).then_some(visible)
    }

    /// As [`Self::select`] for a line, which is only parsed if it may match. `digests` are the abbreviated ones.
    pub(super) fn record_in(
        &self,
        line: &str,
        digests: &HashSet<&str>,
    ) -> serde_json::Result<Option<AuditRecord<'static>>> {
        let cannot_match = (self.only_changes && is_read(line))
            || (!digests.is_empty() && !may_mention(line, digests))
            || match &self.scope {
                Some(scope) => !scope.may_be_in(line),
                None => self.who.as_ref().is_some_and(|who| !may_name(line, who)),
            };
        if cannot_match {
            return Ok(None);
        }
        let mut record = serde_json::from_str::<AuditRecord<'static>>(line)?;
        keep_manifests(&mut record, digests);
        Ok(self.select(record))
    }

    pub(super) fn includes_time(&self, time: &str) -> bool {
        time >= self.since.as_str() && self.until.as_deref().is_none_or(|until| time < until)
    }

    /// Whether a record matches. It must be confined to the scope already.
    pub(crate) fn matches(&self, record: &AuditRecord<'_>) -> bool {
        let is_who = |who: &WantedAccount| {
            who.includes(&record.who) || record.login.as_deref().is_some_and(|login| who.includes_login(login))
        };
        let has_wanted_right = || record.rights().any(|right| self.wants_right(right));
        self.includes_time(&record.time)
            && self.who.as_ref().is_none_or(is_who)
            && self.repository.as_ref().is_none_or(|images| images.are_in(record))
            && (self.rights_of.is_none() || has_wanted_right())
            && (self.digests.is_empty() || self.digests.iter().any(|digest| record.is_about(digest)))
            && self.action.is_none_or(|action| match action {
                AuditAction::Read => record.is_read(),
                AuditAction::Write => !record.is_read(),
                AuditAction::Refused => {
                    record.status == 403 || (matches!(record.status, 401 | 429) && record.is_login())
                }
                AuditAction::Rights => has_wanted_right(),
            })
            && (!self.only_changes || record.is_change())
    }

    /// Whether a change of a right is for the wanted account and the wanted repositories.
    pub(crate) fn wants_right(&self, right: &RightChange) -> bool {
        self.rights_of.as_ref().is_none_or(|account| account.includes(&right.who))
            && self.repository.as_ref().is_none_or(|images| images.may_be_covered_by(right))
    }
}

/// Removes the manifests that were read, except those that the search is for. An export has a thousand in each record.
fn keep_manifests(record: &mut AuditRecord<'_>, digests: &HashSet<&str>) {
    record.manifests.to_mut().retain(|manifest| digests.contains(manifest.as_str()));
    for operation in record.operations.iter_mut().filter(|operation| operation.verb == AuditVerb::ReadManifests) {
        operation.manifests.retain(|manifest| digests.contains(manifest.as_str()));
    }
}

/// Whether a line may be about one of these abbreviated digests. That is much faster than parsing it.
fn may_mention(line: &str, digests: &HashSet<&str>) -> bool {
    let mut named = line.match_indices("sha").filter_map(|(start, _)| line.get(start..start + 19));
    named.any(|digest| digests.contains(abbreviated(digest))) || line.contains("\"manifests\":")
}

/// Whether a line may be that of an account. That is much faster than parsing it.
fn may_name(line: &str, who: &WantedAccount) -> bool {
    // In a text from a client, the quotes would be escaped. The record's own `who` comes before those of its rights.
    let value = |key: &str| Some(line.split_once(key)?.1.split_once('"')?.0);
    let has_escapes = |name: &str| name.contains('\\');
    value(r#""who":""#).is_none_or(|name| has_escapes(name) || who.includes(name))
        || value(r#""login":""#).is_some_and(|name| has_escapes(name) || who.includes_login(name))
}
