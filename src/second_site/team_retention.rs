//! What a replica must know about its teams' retention documents before it mirrors them (docs/adr/0045).

use std::collections::{BTreeMap, BTreeSet};

use flotilla_raft::{DocumentKind, DocumentName, level};

use super::offer::Offer;
use crate::documents::retention::RetentionRules;
use crate::documents::retention_copy::{self, CopyReach};
use crate::documents::{Document, parse_stored};

/// The retention documents of the teams at this site.
#[derive(Default)]
pub(super) struct TeamRetention {
    /// Those that say that they are copies for the followed repositories. Release 0.17 has kept no other record of them.
    pub(super) copies: BTreeSet<DocumentName>,
    /// Those that were copied while other repositories were followed.
    pub(super) for_other_scope: BTreeSet<DocumentName>,
    /// The texts of those that are paused, or keep images that are not replicated.
    protecting: BTreeMap<DocumentName, String>,
    /// The texts of this site's own rules for replicated repositories, unless they are paused or confirmed.
    own_for_replicated: BTreeMap<DocumentName, String>,
}

impl TeamRetention {
    /// Does blocking I/O.
    pub(super) fn read(here: &Offer) -> anyhow::Result<Self> {
        let mut found = Self::default();
        for name in here.registry.document_names_of(DocumentKind::Retention)? {
            if !here.offers_document(&name) {
                continue;
            }
            let Some(text) = here.stored_text(&name)? else { continue };
            let reach = CopyReach::in_text(&text);
            if let Some(CopyReach::Followed(scope)) = &reach {
                if scope.overlaps(&here.scope) {
                    found.copies.insert(name.clone());
                }
                if *scope != here.scope {
                    found.for_other_scope.insert(name.clone());
                }
            }
            let rules = RetentionRules::parse(&text);
            if reach.is_none() && rules.as_ref().is_ok_and(|rules| rules.may_reach(&here.scope)) {
                found.own_for_replicated.insert(name.clone(), text.clone());
            }
            let reach = match reach {
                Some(CopyReach::Followed(_)) | None => CopyReach::Followed(here.scope.clone()),
                Some(decided) => decided,
            };
            let is_within =
                |rules: RetentionRules| reach.allows(rules.patterns().iter().map(|(_, pattern)| pattern.as_str()));
            // Nobody knows what an unreadable document keeps.
            if !rules.is_ok_and(is_within) {
                found.protecting.insert(name, text);
            }
        }
        Ok(found)
    }

    /// Paused versions of the rules that only this site has for replicated repositories. After a switch, they would delete
    /// images that the primary has kept.
    pub(super) fn pause_own(&self, is_replaced: impl Fn(&DocumentName) -> bool) -> anyhow::Result<Vec<Document>> {
        let mut paused = Vec::new();
        for (_, text) in self.own_for_replicated.iter().filter(|(name, _)| !is_replaced(name)) {
            paused.extend(parse_stored(&CopyReach::Unconfirmed.added_to(text))?);
        }
        Ok(paused)
    }

    /// Takes those documents out of `deleted` without which the default rules might delete this site's own images. Returns
    /// what replaces them: versions without rules, which keep their teams paused. Release 0.17 would still apply the
    /// default rules, so this site's own stay until the upgrade is complete.
    pub(super) fn pause_instead(
        &self,
        deleted: &mut BTreeSet<DocumentName>,
        state_level: u32,
    ) -> anyhow::Result<Vec<Document>> {
        let mut paused = Vec::new();
        for (name, text) in &self.protecting {
            let replacement = if state_level < level::ONE_WRITER && !retention_copy::is_followed(text) {
                CopyReach::Unconfirmed.added_to(text)
            } else {
                CopyReach::Unconfirmed.added_to(&format!("kind: retention\nname: \"{}\"\nrules: []", name.name()))
            };
            if deleted.remove(name) && text.trim() != replacement.trim() {
                paused.extend(parse_stored(&replacement)?);
            }
        }
        Ok(paused)
    }
}
