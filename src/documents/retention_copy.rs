//! The copy of a team's retention document at a replica. A comment says for which repositories it may delete, so that
//! backups keep this. While a copy reaches further, retention pauses for its team (docs/adr/0045).

use flotilla_raft::second_site::FollowScope;

use super::source::without_source;

const COMMENT: &str = "# flotilla: copied from another site for ";

/// Stands in place of the repositories if the copy has replaced different rules of this site.
const UNCONFIRMED: &str = "(unconfirmed)";

/// Stands in place of the repositories once an administrator of this site has accepted the team's rules.
const EVERYWHERE: &str = "**";

/// For which repositories a copy may delete.
#[derive(Debug, Clone)]
pub(crate) struct CopyReach(FollowScope);

impl CopyReach {
    /// The reach of a document; `None` if it is this site's own.
    pub(crate) fn in_text(text: &str) -> Option<Self> {
        let patterns = text.lines().find_map(|line| line.strip_prefix(COMMENT))?;
        Some(Self(FollowScope(patterns.split(',').map(|pattern| pattern.trim().to_owned()).collect())))
    }

    /// Whether a copy with these patterns may take effect.
    pub(crate) fn allows<'a>(&self, mut patterns: impl Iterator<Item = &'a str>) -> bool {
        !self.is(UNCONFIRMED) && patterns.all(|pattern| self.0.covers(pattern))
    }

    fn is(&self, word: &str) -> bool {
        self.0.0 == [word]
    }
}

/// The text to store for the primary's version. `own` is the version here, which `is_outdated` if the primary has had it.
pub(super) fn copy(text: &str, own: Option<&str>, is_outdated: bool, followed: &FollowScope) -> String {
    let reach = match own.map(|own| (own, CopyReach::in_text(own))) {
        Some((_, Some(reach))) if reach.is(UNCONFIRMED) || reach.is(EVERYWHERE) => reach.0.0.join(","),
        Some((_, Some(_))) | None => followed.0.join(","),
        Some((own, None)) if is_outdated || bare(own) == bare(text) => EVERYWHERE.to_owned(),
        Some((_, None)) => UNCONFIRMED.to_owned(),
    };
    with_reach(text, &reach)
}

/// The text of a copy that an administrator has confirmed.
pub(crate) fn confirmed(text: &str) -> String {
    with_reach(text, EVERYWHERE)
}

/// A document without the comments that say where it comes from.
pub(crate) fn bare(text: &str) -> String {
    format!("{}\n", as_own(&without_source(text)).trim_end())
}

/// The text of a document that somebody applies at this site, even if it began as a copy.
pub(super) fn as_own(text: &str) -> String {
    text.split_inclusive('\n').filter(|line| !line.starts_with(COMMENT)).collect()
}

fn with_reach(text: &str, reach: &str) -> String {
    format!("{}\n{COMMENT}{reach}\n", as_own(text).trim_end())
}
