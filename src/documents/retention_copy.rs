//! The copy of a team's retention document at a replica. A comment says for which repositories it may delete, so that
//! backups keep this. While a copy reaches further, retention pauses for its team (docs/adr/0045).

use flotilla_raft::second_site::FollowScope;

use super::source::without_source;

const COMMENT: &str = "# flotilla: copied from another site for ";

/// Stands in place of the repositories if this site has had other rules than the primary.
const UNCONFIRMED: &str = "no repository until it is confirmed";

/// Stands in place of the repositories once an administrator of this site has accepted the team's rules.
const CONFIRMED: &str = "all paths of its team";

/// For which repositories a copy may delete.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum CopyReach {
    Unconfirmed,
    /// Those that were followed when it was copied.
    Followed(FollowScope),
    Confirmed,
}

impl CopyReach {
    /// The reach of a document; `None` if it is this site's own.
    pub(crate) fn in_text(text: &str) -> Option<Self> {
        Some(match text.lines().find_map(|line| line.strip_prefix(COMMENT))?.trim() {
            UNCONFIRMED => Self::Unconfirmed,
            CONFIRMED => Self::Confirmed,
            patterns => Self::Followed(FollowScope(patterns.split(',').map(|one| one.trim().to_owned()).collect())),
        })
    }

    /// Whether a copy with these patterns may take effect.
    pub(crate) fn allows<'a>(&self, mut patterns: impl Iterator<Item = &'a str>) -> bool {
        match self {
            Self::Unconfirmed => false,
            Self::Followed(scope) => patterns.all(|pattern| scope.covers(pattern)),
            Self::Confirmed => true,
        }
    }

    /// A document with the comment for this reach.
    pub(crate) fn added_to(&self, text: &str) -> String {
        let reach = match self {
            Self::Unconfirmed => UNCONFIRMED.to_owned(),
            Self::Followed(scope) => scope.0.join(","),
            Self::Confirmed => CONFIRMED.to_owned(),
        };
        format!("{}\n{COMMENT}{reach}\n", as_own(text).trim_end())
    }
}

/// The text to store for the primary's version. `own` is the version here, which `is_outdated` if the primary has had it.
pub(super) fn copy(text: &str, own: Option<&str>, is_outdated: bool, followed: &FollowScope) -> String {
    let reach = match own.map(|own| (own, CopyReach::in_text(own))) {
        Some((_, Some(reach @ (CopyReach::Unconfirmed | CopyReach::Confirmed)))) => reach,
        Some((own, None)) if !is_outdated && bare(own) != bare(text) => CopyReach::Unconfirmed,
        _ => CopyReach::Followed(followed.clone()),
    };
    reach.added_to(text)
}

/// Whether a document is a copy for the followed repositories.
pub(crate) fn is_followed(text: &str) -> bool {
    matches!(CopyReach::in_text(text), Some(CopyReach::Followed(_)))
}

/// A document without the comments that say where it comes from.
pub(crate) fn bare(text: &str) -> String {
    format!("{}\n", as_own(&without_source(text)).trim_end())
}

/// The text of a document that somebody applies at this site, even if it began as a copy.
pub(super) fn as_own(text: &str) -> String {
    text.split_inclusive('\n').filter(|line| !line.starts_with(COMMENT)).collect()
}
