//! Decides what an answer of the other site means for the role of a document while this site does not follow
//! (docs/adr/0030). Nothing here does I/O.

use flotilla_raft::second_site::{FollowRecord, FollowRole, FollowScope, Lead, PrimaryPosition};
use uuid::Uuid;

use super::protocol::{Claim, ClaimedRole, SiteInfo};

/// What a site has to do.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum RoleChange {
    /// Keep taking pushes permanently, because the other site follows this one.
    KeepLeading,
    /// Stop taking pushes for these repositories, and give way to this lead.
    Yield(FollowScope, Lead),
    /// Follow the site that has accepted the hand-over, from this position.
    Succeeded(PrimaryPosition),
}

/// This site, as far as roles depend on it.
pub(super) struct OwnRoles<'a> {
    /// The id of this site's cluster.
    pub(super) cluster: Uuid,
    /// The records of all of this site's `follow` documents.
    pub(super) records: &'a [FollowRecord],
}

impl OwnRoles<'_> {
    /// The latest lead that this site has had or has followed for any of these repositories.
    pub(super) fn lead(&self, scope: &FollowScope) -> Lead {
        let related = self.records.iter().filter(|record| record.scope.overlaps(scope));
        related.map(|record| record.standing.lead.clone()).reduce(Lead::later).unwrap_or_default()
    }

    /// The change of role that an answer of the other site calls for, if any.
    pub(super) fn change(&self, record: &FollowRecord, other: &SiteInfo) -> Option<RoleChange> {
        match &record.role {
            FollowRole::Joining(_) if other.follows_or_is(self.cluster) => Some(RoleChange::KeepLeading),
            _ if other.cluster == self.cluster => None,
            FollowRole::HandingOver => self.succession(record, other).or_else(|| self.yielding(record, other)),
            FollowRole::Leading | FollowRole::Joining(_) | FollowRole::Superseded { .. } => {
                self.yielding(record, other)
            }
            FollowRole::Following | FollowRole::Stopped(_) | FollowRole::Released => None,
        }
    }

    /// Ends a hand-over if the other site has begun to lead, and had all changes of this site by then.
    fn succession(&self, record: &FollowRecord, other: &SiteInfo) -> Option<RoleChange> {
        let has_everything = other.has_same_repositories && other.reached >= Some(record.since);
        let is_later = other.lead().is_after(&self.lead(&record.scope));
        if has_everything && is_later { other.took_over_at.map(RoleChange::Succeeded) } else { None }
    }

    /// Gives way for the repositories for which the other site has a later lead; `None` if that changes nothing.
    fn yielding(&self, record: &FollowRecord, other: &SiteInfo) -> Option<RoleChange> {
        let (mut lost, mut latest) = match &record.role {
            FollowRole::Superseded { scope, by } => (scope.clone(), Some(by.clone())),
            _ => (FollowScope::default(), None),
        };
        for claim in other.claims().iter().filter(|claim| self.gives_way(record, claim, other.cluster)) {
            lost = lost.union(&record.scope.intersection(&claim.scope));
            latest = match latest {
                Some(latest) => Some(latest.later(claim.lead.clone())),
                None => Some(claim.lead.clone()),
            };
        }
        let by = latest?;
        let is_known = record.role == FollowRole::Superseded { scope: lost.clone(), by: by.clone() };
        if is_known { None } else { Some(RoleChange::Yield(lost, by)) }
    }

    /// Whether a record has to give way to a claim of the cluster `other`.
    fn gives_way(&self, record: &FollowRecord, claim: &Claim, other: Uuid) -> bool {
        if !record.scope.overlaps(&claim.scope) {
            return false;
        }
        let own = self.lead(&record.scope.intersection(&claim.scope));
        let is_claim_later = claim.lead.is_after(&own);
        let is_tie = !is_claim_later && !own.is_after(&claim.lead);

        match record.role {
            // The switches between other sites do not concern a site that has never followed.
            FollowRole::Joining(_) => {
                // If this site gave way before its document was deleted, it has inherited the other site's lead.
                let has_given_way = claim.lead == own && own.site == other && own.is_after(&Lead::default());
                claim.is_about_you && (is_claim_later || has_given_way)
            }
            // With equal leads, one site was usually restored from a backup of the other. The cluster at which the lead
            // began wins, and otherwise the larger cluster id.
            FollowRole::Leading if claim.role == ClaimedRole::Leads && is_tie => {
                let is_other_original = claim.lead.site == other;
                let is_this_original = own.site == self.cluster;
                (is_other_original, other) > (is_this_original, self.cluster)
            }
            _ => is_claim_later,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::second_site::protocol::SiteTerms;

    const A: Uuid = Uuid::from_u128(1);
    const B: Uuid = Uuid::from_u128(2);

    fn scope(pattern: &str) -> FollowScope {
        FollowScope(vec![pattern.to_owned()])
    }

    fn lead(number: u64, is_take_over: bool, site: Uuid) -> Lead {
        Lead { number, is_take_over, site, ..Lead::default() }
    }

    fn record(role: FollowRole, lead: Lead) -> FollowRecord {
        let mut record = FollowRecord::new("follow/other".parse().unwrap(), scope("**"), role);
        record.since = 10;
        record.standing.lead = lead;
        record
    }

    fn answer(cluster: Uuid, role: ClaimedRole, lead: Lead) -> SiteInfo {
        let claims = vec![Claim { scope: scope("**"), role, lead, is_about_you: true }];
        SiteInfo { cluster, terms: SiteTerms { claims, ..SiteTerms::default() }, ..SiteInfo::default() }
    }

    fn change(cluster: Uuid, record: &FollowRecord, other: &SiteInfo) -> Option<RoleChange> {
        OwnRoles { cluster, records: std::slice::from_ref(record) }.change(record, other)
    }

    #[test]
    fn of_two_sites_that_lead_exactly_one_gives_way() {
        let leads = |site| [lead(0, false, site), lead(1, false, site), lead(1, true, site), lead(1, true, A)];
        for at_a in leads(A) {
            for at_b in leads(B) {
                let a =
                    change(A, &record(FollowRole::Leading, at_a.clone()), &answer(B, ClaimedRole::Leads, at_b.clone()));
                let b =
                    change(B, &record(FollowRole::Leading, at_b.clone()), &answer(A, ClaimedRole::Leads, at_a.clone()));
                assert_ne!(a.is_some(), b.is_some(), "{at_a:?} {at_b:?}");
                assert!(at_a != at_b || at_a.site != A || b.is_some(), "a copy of a site gives way to the original");
            }
        }
    }

    #[test]
    fn a_site_claims_the_lead_only_with_a_document_that_leads() {
        assert!(answer(B, ClaimedRole::Leads, lead(1, true, B)).claims_lead());
        assert!(!answer(B, ClaimedRole::Joins, Lead::default()).claims_lead());
        assert!(!SiteInfo::default().claims_lead());
    }

    #[test]
    fn a_site_only_gives_up_the_repositories_that_were_taken_over() {
        let mut other = answer(B, ClaimedRole::Leads, lead(1, true, B));
        other.terms.claims[0].scope = scope("prod/**");
        let expected = RoleChange::Yield(scope("prod/**"), lead(1, true, B));
        assert_eq!(change(A, &record(FollowRole::Leading, Lead::default()), &other), Some(expected));
        let superseded = FollowRole::Superseded { scope: scope("prod/**"), by: lead(1, true, B) };
        assert_eq!(change(A, &record(superseded, Lead::default()), &other), None);
    }

    #[test]
    fn a_site_with_an_older_disk_gives_way_to_the_number_that_its_replica_knows() {
        let replica = |number| answer(B, ClaimedRole::Follows, lead(number, false, A));
        let leading = record(FollowRole::Leading, lead(2, false, A));
        assert_eq!(change(A, &leading, &replica(2)), None);
        assert!(matches!(change(A, &leading, &replica(4)), Some(RoleChange::Yield(..))));
    }

    #[test]
    fn a_site_that_has_never_followed_only_gives_way_to_one_that_has_taken_over_from_it() {
        let joining = record(FollowRole::Joining(None), Lead::default());
        let mut other = answer(B, ClaimedRole::Leads, lead(3, true, B));
        assert!(matches!(change(A, &joining, &other), Some(RoleChange::Yield(..))));
        assert!(change(A, &record(FollowRole::Joining(None), lead(3, true, B)), &other).is_some());
        other.terms.claims[0].is_about_you = false;
        assert_eq!(change(A, &joining, &other), None);
        other.follows_you = true;
        assert_eq!(change(A, &joining, &other), Some(RoleChange::KeepLeading));
    }

    #[test]
    fn a_hand_over_only_ends_without_a_question_if_the_successor_has_everything() {
        let handing_over = record(FollowRole::HandingOver, Lead::default());
        let position = PrimaryPosition { revision: 77, changed_ms: 5 };
        let successor = |reached| SiteInfo {
            has_same_repositories: true,
            reached: Some(reached),
            took_over_at: Some(position),
            ..answer(B, ClaimedRole::Leads, lead(1, true, B))
        };
        assert_eq!(change(A, &handing_over, &successor(10)), Some(RoleChange::Succeeded(position)));
        assert!(matches!(change(A, &handing_over, &successor(9)), Some(RoleChange::Yield(..))));
        assert_eq!(change(A, &handing_over, &answer(B, ClaimedRole::Follows, Lead::default())), None);
    }
}
