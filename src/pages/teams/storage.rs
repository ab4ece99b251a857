//! What a team stores, against its quotas.

use bytesize::ByteSize;
use flotilla_raft::rules::{Quota, Rules};
use flotilla_storage::StorageError;
use maud::{Markup, html};

use crate::api::repositories::{MEASURED_ROWS_MAX, PathStorage, size_of_paths};
use crate::api::space::QuotaUse;
use crate::documents::teams::Team;
use crate::pages::ui;
use crate::registry::view::View;

/// The repositories in all paths of a team.
pub(super) struct TeamStorage {
    pub(super) repositories: u64,
    /// What it holds without deleted images, for people.
    pub(super) size: String,
    /// The quotas within its paths.
    pub(super) quotas: Vec<QuotaUse>,
    /// The `repositories` of a quota for the whole team; empty if it has several paths.
    whole: Vec<String>,
}

impl TeamStorage {
    /// Measures one of `teams_on_page` teams, which share the work that a request may do. Does blocking I/O.
    pub(super) fn of(view: &View, rules: &Rules, team: &Team, teams_on_page: usize) -> Result<Self, StorageError> {
        let rows_max = MEASURED_ROWS_MAX / teams_on_page;
        let PathStorage { paths, quotas } = PathStorage::of(view, rules, &team.paths.outermost(), rows_max)?;
        let whole = match paths.as_slice() {
            [only] => vec![format!("{}/**", only.path), Quota::for_path(&only.path, 0).repositories],
            _ => Vec::new(),
        };
        let repositories = paths.iter().map(|path| path.repositories).sum();
        // The figure must agree with the percentage below it.
        let size = match quotas.iter().find(|quota| whole.contains(&quota.repositories)) {
            Some(quota) => ByteSize(quota.used_bytes).to_string(),
            None => size_of_paths(&paths),
        };
        Ok(Self { repositories, size, quotas, whole })
    }

    /// How full the fullest quota is.
    pub(super) fn fullest_quota(&self) -> Markup {
        let Some(quota) = self.quotas.iter().max_by_key(|quota| quota.percent()) else {
            return html! { "No quota of its own" };
        };
        html! {
            (meter(quota))
            (quota.percent()) "% of " (ByteSize(quota.limit_bytes).to_string())
            @if !self.whole.contains(&quota.repositories) { " for " code { (quota.name()) } }
        }
    }
}

/// How full a quota is, as a bar.
pub(super) fn meter(quota: &QuotaUse) -> Markup {
    ui::meter(&format!("Use of the quota for {}", quota.name()), quota.used_bytes, quota.limit_bytes)
}
