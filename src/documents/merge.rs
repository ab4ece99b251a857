//! Decides what is stored when a version of a document arrives, by whichever route (docs/adr/0045). Does blocking I/O.

use flotilla_raft::names::SCANS;
use flotilla_raft::second_site::FollowScope;
use flotilla_raft::{DocumentKind, DocumentName, Registry, Sharing};
use flotilla_storage::planted::Bug;
use flotilla_storage::{Digest, StorageError};

use super::block::Block;
use super::delegation::is_retention;
use super::in_force::InForce;
use super::retention_copy::CopyReach;
use super::revocations::Revocations;
use super::scanner::ScannerKeys;
use super::source::text_in_force;
use super::{InvalidDocument, retention_copy};

/// Where a version comes from.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Origin {
    /// Somebody applies a file.
    #[default]
    Person,
    /// Somebody has made it from the version in force.
    Edit,
    /// It is an earlier version at this site.
    Rollback,
    /// A source declares it, such as a directory in Git.
    Git,
    /// It is imported into a registry that is in use.
    Backup,
    /// It is part of a restore of the cluster.
    Restore {
        /// Its original time, in milliseconds since the Unix epoch.
        made_ms: u64,
    },
    /// The site that this one follows has it.
    Primary {
        /// Whether the version here came from there, or is known to be older.
        is_newer: bool,
    },
    /// A site that this one does not follow has it.
    OtherSite,
}

impl Origin {
    /// Whether the version comes from an archive.
    pub(crate) fn is_backup(self) -> bool {
        matches!(self, Self::Backup | Self::Restore { .. })
    }
}

/// Why a version cannot be stored.
#[derive(Debug, thiserror::Error)]
pub(crate) enum MergeError {
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error(transparent)]
    Invalid(#[from] InvalidDocument),
}

/// The site at which versions arrive.
pub(crate) struct Merge<'a> {
    pub(crate) registry: &'a Registry,
    pub(crate) in_force: &'a InForce,
    /// The repositories that are copied from the primary; empty for other origins.
    pub(crate) followed: &'a FollowScope,
    /// The level of the state.
    pub(crate) level: u32,
    pub(crate) now_ms: u64,
}

impl Merge<'_> {
    /// The text to store for a version; `None` if the document stays as it is. Adds what its author should know to `warnings`.
    pub(crate) fn text(
        &self,
        name: &DocumentName,
        text: String,
        origin: Origin,
        warnings: &mut Vec<String>,
    ) -> Result<Option<String>, MergeError> {
        match (name.sharing(), origin) {
            (Sharing::GrowOnly, _) => match name.kind() {
                DocumentKind::Revocations => self.revocations(name, text).map(Some),
                DocumentKind::Scanner => self.scanner_keys(text, origin, warnings),
                _ => self.block(name, text, origin),
            },
            (Sharing::Local, Origin::Primary { .. }) | (_, Origin::OtherSite) => Ok(None),
            (Sharing::Mirrored, Origin::Primary { is_newer }) if is_retention(name) => {
                let own = text_in_force(self.registry, name)?;
                if own.is_some() && Bug::KeepOwnRetention.is_planted() {
                    return Ok(None);
                }
                Ok(Some(retention_copy::copy(&text, own.as_deref(), is_newer, self.followed)))
            }
            _ if is_retention(name) && !origin.is_backup() => self.own_retention(name, &text).map(Some),
            _ => Ok(Some(text)),
        }
    }

    /// A new version does not end a pause, because it may come from an owner or from Git.
    fn own_retention(&self, name: &DocumentName, text: &str) -> Result<String, MergeError> {
        let reach = text_in_force(self.registry, name)?.and_then(|own| CopyReach::in_text(&own));
        Ok(match reach {
            Some(reach) if self.in_force.paused_retention(self.registry)?.iter().any(|team| team == name.name()) => {
                reach.added_to(text)
            }
            _ => retention_copy::as_own(text),
        })
    }

    /// Another site can only widen a block of this one. A person can also narrow it.
    fn block(&self, name: &DocumentName, text: String, origin: Origin) -> Result<Option<String>, MergeError> {
        if !matches!(origin, Origin::OtherSite | Origin::Primary { is_newer: false }) {
            return Ok(Some(text));
        }
        let Some(own) = text_in_force(self.registry, name)? else { return Ok(Some(text)) };
        let mut block = Block::parse(&own)?;
        Ok(if block.widen(&Block::parse(&text)?) { Some(block.text()) } else { None })
    }

    /// An old backup or an old file must not make tokens valid again.
    fn revocations(&self, name: &DocumentName, text: String) -> Result<String, MergeError> {
        let new = Revocations::parse(&text)?;
        let Some(old) = self.in_force.revocations(self.registry)? else { return Ok(text) };
        let merged = if !self.registry.has_adopted_accounts()? {
            new.text_keeping(&old, self.now_ms).map_err(|error| InvalidDocument(format!("{error:#}")))?
        } else if new.adds_to(self.registry)? {
            // Apply adds it to the rows.
            None
        } else {
            // With the stored text, it counts as unchanged.
            text_in_force(self.registry, name)?
        };
        Ok(merged.unwrap_or(text))
    }

    fn scanner_keys(
        &self,
        text: String,
        origin: Origin,
        warnings: &mut Vec<String>,
    ) -> Result<Option<String>, MergeError> {
        let own = self.in_force.scanner(self.registry)?.content;
        let new = ScannerKeys::parse(&text)?;
        let mut keys = ScannerKeys::clone(&own);
        match origin {
            Origin::Person | Origin::Rollback | Origin::Git => keys.apply(&new, false)?,
            Origin::Edit => keys.apply(&new, true)?,
            Origin::Backup | Origin::Restore { .. } => keys.add_backup(&new),
            Origin::Primary { .. } | Origin::OtherSite => {
                keys.add_site(&new, origin != Origin::OtherSite && self.followed.covers(SCANS));
                let merged = keys.text(self.level)?;
                return Ok(if merged == own.text(self.level)? { None } else { Some(merged) });
            }
        }

        if keys.signers.keys().any(|key| !new.signers.contains_key(key)) {
            let warning = "this registry knew other keys, and keeps them so that their scans still count. To revoke one, \
                           use `flotilla edit scanner`";
            warnings.push(warning.to_owned());
        }
        let is_revoked = |key: &Digest| keys.has_revoked(*key);
        if own.signers.keys().any(is_revoked) {
            warnings.push(
                "a key that is removed from former_keys is revoked for good, and its scans do not count".to_owned(),
            );
        } else if new.signers.keys().any(is_revoked) {
            warnings.push("this version has a key that was revoked for good, so that key is left out".to_owned());
        }
        let merged = keys.text(self.level)?;
        // The author's own text has their comments.
        let is_as_written = merged == new.text(self.level)? && new.level() <= self.level;
        Ok(Some(if is_as_written { text } else { merged }))
    }
}
