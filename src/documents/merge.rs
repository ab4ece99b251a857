//! Decides what is stored when a version of a document arrives, by whichever route (docs/adr/0045). Does blocking I/O.

use flotilla_raft::names::SCANS;
use flotilla_raft::second_site::FollowScope;
use flotilla_raft::{DocumentName, Registry, Sharing, level};
use flotilla_storage::planted::Bug;
use flotilla_storage::{Algorithm, Digest};

use super::block::{Block, no_room_warning};
use super::content::DocumentContent;
use super::delegation::is_retention;
use super::in_force::InForce;
use super::retention::RetentionRules;
use super::retention_copy::CopyReach;
use super::revocations::Revocations;
use super::scanner::ScannerKeys;
use super::source::text_in_force;
use super::{ChangeError, Document, retention_copy};

/// Where a version comes from.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Origin {
    /// Somebody applies a file.
    #[default]
    Person,
    /// Somebody has made it from the version in force.
    Edit,
    /// Somebody blocks an image, whether it has a block already or not.
    Blocking,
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

/// Whether what is stored for a document depends on the version in force. Apply must then refuse it if that has changed.
pub(crate) fn depends_on_stored(name: &DocumentName) -> bool {
    name.sharing() == Sharing::GrowOnly || is_retention(name)
}

impl Merge<'_> {
    /// What to store for a version, with warnings for its author; `None` if the document stays as it is.
    pub(crate) fn document(&self, mut document: Document, origin: Origin) -> Result<Option<Document>, ChangeError> {
        let Document { name, text, content, warnings, .. } = &mut document;
        let merged = match (name.sharing(), origin, &*content) {
            (Sharing::GrowOnly, _, DocumentContent::Revocations(new)) => Some(self.revocations(name, new, text)?),
            (Sharing::GrowOnly, _, DocumentContent::Scanner(new)) => self.scanner_keys(new, text, origin, warnings)?,
            (Sharing::GrowOnly, _, DocumentContent::Block(new)) => Some(self.block(name, new, text, origin, warnings)?),
            (Sharing::GrowOnly, ..) => return Err(ChangeError::invalid(format_args!("{name} cannot be merged"))),
            (Sharing::Local, Origin::Primary { .. }, _) | (_, Origin::OtherSite, _) => None,
            (Sharing::Mirrored, Origin::Primary { is_newer }, DocumentContent::Retention(_)) => {
                let own = text_in_force(self.registry, name)?;
                if own.is_some() && Bug::KeepOwnRetention.is_planted() {
                    return Ok(None);
                }
                let copy = retention_copy::copy(text, own.as_deref(), is_newer, self.followed);
                if self.level < level::ONE_WRITER {
                    Some(retention_before_upgrade(copy, own.as_deref()))
                } else {
                    Some(copy)
                }
            }
            (_, _, DocumentContent::Retention(_)) if !origin.is_backup() => Some(self.own_retention(name, text)?),
            _ => return Ok(Some(document)),
        };
        Ok(merged.map(|text| document.rewritten(text)).transpose()?)
    }

    /// A new version does not end a pause, because it may come from an owner or from Git.
    fn own_retention(&self, name: &DocumentName, text: &str) -> Result<String, ChangeError> {
        let reach = text_in_force(self.registry, name)?.and_then(|own| CopyReach::in_text(&own));
        Ok(match reach {
            Some(reach) if self.in_force.paused_retention(self.registry)?.iter().any(|team| team == name.name()) => {
                reach.added_to(text)
            }
            _ => retention_copy::as_own(text),
        })
    }

    /// A person can narrow a block, and a primary its copy. Everything else only widens it.
    fn block(
        &self,
        name: &DocumentName,
        new: &Block,
        text: &str,
        origin: Origin,
        warnings: &mut Vec<String>,
    ) -> Result<String, ChangeError> {
        let replaces = match origin {
            Origin::Person | Origin::Edit | Origin::Rollback | Origin::Git => true,
            Origin::Primary { is_newer } => is_newer,
            Origin::Backup | Origin::Restore { .. } => Bug::ImportReplacesBlocks.is_planted(),
            Origin::Blocking | Origin::OtherSite => false,
        };
        let stored = if replaces { None } else { text_in_force(self.registry, name)? };
        let Some(stored) = stored else { return Ok(text.to_owned()) };
        let mut own = Block::parse(&stored)?;
        if origin == Origin::Blocking {
            if own.image != new.image {
                return Err(ChangeError::invalid(format_args!("{name} blocks {}: choose another name", own.image)));
            }
            // The new block has the current reason, and knows whether its tag is resolved.
            let mut block = new.clone();
            block.widen(&own);
            return Ok(block.text());
        }
        if origin.is_backup() && !own.can_take(new) {
            return self.block_under_another_name(new, text, origin, warnings);
        }
        let is_wider = own.unite(new);
        warnings.extend(no_room_warning(&own.add_former_tags(new.former_tags().cloned())));
        Ok(if is_wider { own.text() } else { stored })
    }

    /// Stores a block of a backup whose name is taken by one that blocks something else.
    fn block_under_another_name(
        &self,
        block: &Block,
        text: &str,
        origin: Origin,
        warnings: &mut Vec<String>,
    ) -> Result<String, ChangeError> {
        let hash = Digest::of(Algorithm::Sha256, text.as_bytes());
        let mut renamed = block.clone();
        renamed.name = format!("restored-{:.16}", hash.hex());
        let Document { name, text, .. } = Document::parse(1, &renamed.text())?;
        match text_in_force(self.registry, &name)?.map(|stored| Block::parse(&stored)).transpose()? {
            Some(other) if !other.can_take(&renamed) => Err(ChangeError::invalid(format_args!(
                "{name} blocks something else: apply it under another name, and delete it"
            ))),
            _ => self.block(&name, &renamed, &text, origin, warnings),
        }
    }

    /// An old backup or an old file must not make tokens valid again.
    fn revocations(&self, name: &DocumentName, new: &Revocations, text: &str) -> Result<String, ChangeError> {
        let Some(old) = self.in_force.revocations(self.registry)? else { return Ok(text.to_owned()) };
        let merged = if !self.registry.has_adopted_accounts()? {
            new.clone()
                .text_keeping(&old, self.now_ms)
                .map_err(|error| ChangeError::invalid(format_args!("{error:#}")))?
        } else if new.adds_to(self.registry)? {
            // Apply adds it to the rows.
            None
        } else {
            // With the stored text, it counts as unchanged.
            text_in_force(self.registry, name)?
        };
        Ok(merged.unwrap_or_else(|| text.to_owned()))
    }

    fn scanner_keys(
        &self,
        new: &ScannerKeys,
        text: &str,
        origin: Origin,
        warnings: &mut Vec<String>,
    ) -> Result<Option<String>, ChangeError> {
        let own = self.in_force.scanner(self.registry)?.content;
        let mut keys = ScannerKeys::clone(&own);
        match origin {
            Origin::Person | Origin::Blocking | Origin::Rollback | Origin::Git => keys.apply(new, false)?,
            Origin::Edit => keys.apply(new, true)?,
            Origin::Backup | Origin::Restore { .. } => keys.add_backup(new),
            Origin::Primary { .. } | Origin::OtherSite => {
                keys.add_site(new, origin != Origin::OtherSite && self.followed.covers(SCANS));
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
        Ok(Some(if is_as_written { text.to_owned() } else { merged }))
    }
}

/// The text to store instead of a `copy` until the upgrade is complete. Release 0.17 does not pause the default rules
/// for a team, so a copy that needs a pause must not replace this site's `own` rules. These are paused instead, and still
/// keep their tags in that release.
pub(super) fn retention_before_upgrade(copy: String, own: Option<&str>) -> String {
    let Some(own) = own.filter(|own| !retention_copy::is_followed(own)) else { return copy };
    let is_within = match (CopyReach::in_text(&copy), RetentionRules::parse(own)) {
        (Some(reach), Ok(rules)) => reach.allows(rules.patterns().iter().map(|(_, pattern)| pattern.as_str())),
        _ => false,
    };
    if is_within { copy } else { CopyReach::Unconfirmed.added_to(own) }
}
