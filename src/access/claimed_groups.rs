//! The groups that issuers take from a claim, and how a pass holds them.
//!
//! A pass only has their hashes, and the access rules in force say what these stand for. So a new rule applies to
//! sessions that began before it. People may be able to choose the names of such groups, which is why the hashes are
//! too long for anybody to find a second name with the same one.

use std::collections::HashMap;

use sha2::{Digest, Sha256};

use crate::documents::access::AccessRules;
use crate::documents::issuer::Issuer;

/// The most such groups in a pass, which must fit into a cookie.
const GROUPS_MAX: usize = 100;

/// Stands among the groups of a pass between those that the issuer's document lists and these.
const SEPARATOR: [u8; 4] = [0; 4];

/// The beginning of the hash of `ISSUER/NAME`, as three entries of a pass.
type GroupHash = [[u8; 4]; 3];

/// The groups named `ISSUER/NAME` that the access rules name.
#[derive(Default)]
pub(super) struct ClaimedGroups(HashMap<GroupHash, String>);

impl ClaimedGroups {
    pub(super) fn of(rules: &AccessRules) -> Self {
        Self(rules.claimed_groups().into_iter().map(|group| (hash(group), group.to_owned())).collect())
    }

    /// Whether a rule names a group.
    pub(super) fn contains(&self, group: &str) -> bool {
        self.0.contains_key(&hash(group))
    }

    /// Those of one issuer, in order.
    pub(super) fn of_issuer(&self, issuer: &Issuer) -> Vec<String> {
        let mut groups = Vec::from_iter(self.0.values().filter(|group| issuer.can_claim(group)).cloned());
        groups.sort();
        groups
    }

    /// Adds groups to the entries of a pass. Returns `false` if one that a rule names has found no room.
    pub(super) fn write(&self, mut groups: Vec<String>, entries: &mut Vec<[u8; 4]>) -> bool {
        if groups.is_empty() {
            return true;
        }
        groups.sort_by_cached_key(|group| !self.contains(group));
        entries.push(SEPARATOR);
        entries.extend(groups.iter().take(GROUPS_MAX).flat_map(|group| hash(group)));
        groups.get(GROUPS_MAX).is_none_or(|left_out| !self.contains(left_out))
    }

    /// The entries of a pass for the listed groups, and those of its claimed groups that a rule names.
    pub(super) fn read<'a>(&self, issuer: &Issuer, entries: &'a [[u8; 4]]) -> (&'a [[u8; 4]], Vec<String>) {
        let Some(end) = entries.iter().position(|entry| *entry == SEPARATOR) else { return (entries, Vec::new()) };
        let named = entries[end + 1..].as_chunks::<3>().0.iter().filter_map(|hash| self.0.get(hash));
        (&entries[..end], named.filter(|group| issuer.can_claim(group)).cloned().collect())
    }
}

fn hash(group: &str) -> GroupHash {
    let hash = Sha256::digest(group);
    std::array::from_fn(|entry| std::array::from_fn(|at| hash[4 * entry + at]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pass_prefers_the_groups_that_rules_name_and_follows_later_rules() {
        let issuer =
            Issuer::parse("{kind: issuer, name: corp, url: 'https://a.example', audience: a, groups_claim: g}")
                .unwrap();
        let naming = |who: &str| {
            let text = format!("{{kind: access, rules: [{{who: [{who}], may: admin}}]}}");
            ClaimedGroups::of(&AccessRules::parse(&text).unwrap())
        };
        let mut entries = vec![[1; 4]];
        assert!(
            naming("'group:corp/g 299'")
                .write((0..300).map(|number| format!("corp/g {number}")).collect(), &mut entries)
        );
        assert_eq!(entries.len(), 302);

        let later = naming("'group:corp/g 299', 'group:corp/g 1', 'group:corp/x', 'group:other/g 2'");
        let (listed, claimed) = later.read(&issuer, &entries);
        assert_eq!(listed, [[1; 4]]);
        assert_eq!(claimed, ["corp/g 299", "corp/g 1"]);
    }
}
