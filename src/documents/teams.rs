//! Teams: the delegations of the default access document, with their paths and owners (docs/adr/0034).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use flotilla_raft::RepositoryName;
use serde::{Deserialize, Serialize};

/// Some paths. Each stands for the repository with its name, and for all below it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Paths(BTreeSet<String>);

impl Paths {
    /// Whether a repository is in one of the paths.
    pub(crate) fn contains(&self, repository: &RepositoryName) -> bool {
        self.covers(repository.as_str())
    }

    /// Whether a pattern can only match repositories in one of the paths. A path has no character that is special in a
    /// pattern.
    pub(crate) fn covers(&self, pattern: &str) -> bool {
        self.0.contains(pattern) || pattern.match_indices('/').any(|(end, _)| self.0.contains(&pattern[..end]))
    }

    /// Patterns that match exactly the repositories in the paths.
    pub(crate) fn patterns(&self) -> Vec<String> {
        self.iter().flat_map(|path| [path.to_owned(), format!("{path}/**")]).collect()
    }

    /// The same repositories, without the paths that are inside another one.
    pub(crate) fn outermost(&self) -> Self {
        let is_inside = |path: &str| path.rsplit_once('/').is_some_and(|(parent, _)| self.covers(parent));
        self.iter().filter(|path| !is_inside(path)).collect()
    }

    /// The paths, in order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(String::as_str)
    }

    /// Adds a path, which must be valid as the name of a repository.
    pub(crate) fn insert(&mut self, path: &str) {
        self.0.insert(path.to_owned());
    }
}

impl<'a> FromIterator<&'a str> for Paths {
    fn from_iter<I: IntoIterator<Item = &'a str>>(paths: I) -> Self {
        Self(paths.into_iter().map(str::to_owned).collect())
    }
}

/// The paths, separated by commas.
impl fmt::Display for Paths {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&Vec::from_iter(self.iter()).join(", "))
    }
}

/// All delegations with one name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Team {
    /// The name of its documents, and the `team` of its robots.
    pub(crate) name: String,
    pub(crate) paths: Paths,
    /// Its owners, as access rules name them; `None` if the delegation does not have the field.
    pub(crate) owners: Option<BTreeSet<String>>,
    /// Whether its owners may let anonymous clients pull.
    pub(crate) may_publish: bool,
}

impl From<Team> for Teams {
    fn from(team: Team) -> Self {
        Self(BTreeMap::from([(team.name.clone(), Arc::new(team))]))
    }
}

/// Some teams: all, or those that a client owns.
#[derive(Debug, Clone, Default)]
pub(crate) struct Teams(BTreeMap<String, Arc<Team>>);

impl Team {
    /// Whether `anonymous` has no effect in its access document. Owners can write that document, so they need `public: true`.
    pub(super) fn must_stay_private(&self) -> bool {
        self.owners.is_some() && !self.may_publish
    }
}

impl Teams {
    /// The team with this name.
    pub(crate) fn get(&self, name: &str) -> Option<&Team> {
        self.0.get(name).map(Arc::as_ref)
    }

    /// The teams, by name.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Team> {
        self.0.values().map(Arc::as_ref)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The paths of all of them.
    pub(crate) fn paths(&self) -> Paths {
        self.iter().flat_map(|team| team.paths.iter()).collect()
    }

    /// Those that have one of these subjects among their owners.
    pub(crate) fn owned_by(&self, subjects: &[String]) -> Self {
        let is_owned = |team: &Team| team.owners.iter().flatten().any(|owner| subjects.contains(owner));
        Self(self.0.values().filter(|team| is_owned(team)).map(|team| (team.name.clone(), team.clone())).collect())
    }

    /// Adds a team, or only its paths if there is one with its name. Returns `false`, and adds nothing, if that one has
    /// other terms.
    pub(super) fn add(&mut self, team: Team) -> bool {
        let Some(known) = self.0.get_mut(&team.name) else {
            self.0.insert(team.name.clone(), Arc::new(team));
            return true;
        };
        if known.owners != team.owners || known.may_publish != team.may_publish {
            return false;
        }
        Arc::make_mut(known).paths.0.extend(team.paths.0);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_inside_another_one_is_not_outermost() {
        let paths = Paths::from_iter(["pay", "pay/a/b", "payroll", "web/a"]);
        assert_eq!(paths.outermost().to_string(), "pay, payroll, web/a");
    }

    #[test]
    fn a_path_ends_at_a_slash() {
        let paths = Paths::from_iter(["pay", "web/shop"]);
        for inside in ["pay", "pay/**", "pay/a/b", "web/shop/*"] {
            assert!(paths.covers(inside), "{inside}");
        }
        for outside in ["payroll/a", "pay*", "pay*/**", "{pay,x}/**", "**", "web", "web/**", "web/shops", "/pay", ""] {
            assert!(!paths.covers(outside), "{outside}");
        }
    }
}
