//! Named documents of access and retention rules. The default document gives each a path, outside which it has no effect.

use flotilla_raft::{DocumentKind, DocumentName, level};
use serde::Deserialize;

use super::InvalidDocument;
use super::account::is_name;
use super::references::{References, is_within};
#[cfg(test)]
use super::stand_ins;
use crate::values::name;

/// The name of the document that has none.
pub(super) const DEFAULT: &str = "default";

/// The maximum number of delegations in a document.
const DELEGATIONS_MAX: usize = 1000;

/// Lets a named document have rules for a path.
#[derive(Debug, Clone, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(super) struct Delegation {
    /// The name of the document. List it several times to give it several paths.
    #[cfg_attr(test, schema(value_type = stand_ins::Name))]
    name: String,
    /// The repository with this name, and all below it.
    path: String,
}

/// The place of a document among those of its kind.
#[derive(Debug, Clone, Default)]
pub(super) struct Part {
    /// `None` for the default document.
    pub(super) name: Option<String>,
    delegations: Vec<Delegation>,
    /// Whether it has a field that releases before 0.14 refuse.
    is_new: bool,
}

impl Part {
    pub(super) fn new(name: Option<String>, delegations: Option<Vec<Delegation>>) -> Result<Self, InvalidDocument> {
        let refused = |reason: String| Err(InvalidDocument(reason));
        let is_new = name.is_some() || delegations.is_some();
        let name = name.filter(|name| name != DEFAULT);
        let delegations = delegations.unwrap_or_default();
        if name.is_some() && !delegations.is_empty() {
            return refused("delegations: only the document without a name can have them".into());
        }
        if delegations.len() > DELEGATIONS_MAX {
            return refused(format!("delegations: at most {DELEGATIONS_MAX} are allowed"));
        }
        for (number, Delegation { name, path }) in delegations.iter().enumerate() {
            if !is_name(name) || name == DEFAULT {
                return refused(format!("delegations[{number}].name: expected the name of another document"));
            }
            if !name::repository(path).is_ok_and(|parsed| parsed.as_str() == path) {
                return refused(format!(
                    "delegations[{number}].path: expected a path without patterns, such as team/web"
                ));
            }
        }
        Ok(Self { name, delegations, is_new })
    }

    /// Whether this default document lets a named one have a pattern for repositories.
    pub(super) fn allows(&self, named: &Self, pattern: &str) -> bool {
        let is_for = |delegation: &&Delegation| Some(&delegation.name) == named.name.as_ref();
        self.delegations.iter().filter(is_for).any(|delegation| is_within(pattern, &delegation.path))
    }

    /// The full name of the document, and the level that it needs. Adds what it defines and uses to its references.
    pub(super) fn describe(&self, kind: DocumentKind, references: &mut References) -> (String, u32) {
        let name = format!("{kind}/{}", self.name.as_deref().unwrap_or(DEFAULT));
        let paths = self.delegations.iter().map(|Delegation { name, path }| format!("{kind}/{name}:{path}"));
        references.define("path", &Vec::from_iter(paths));
        references.delegated = self.name.is_some().then(|| name.clone());
        (name, if self.is_new { level::DELEGATIONS } else { level::FIRST })
    }
}

/// Whether a document has retention rules.
pub(crate) fn is_retention(name: &DocumentName) -> bool {
    name.kind() == DocumentKind::Retention
}
