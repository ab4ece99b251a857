//! Who may use a repository, and what limits it, protects its tags or deletes them.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_raft::RepositoryName;
use flotilla_raft::actor::ANONYMOUS;
use flotilla_raft::rules::Rules;
use flotilla_storage::StorageError;
use maud::{Markup, html};

use crate::access::{ADMINS, Client};
use crate::api::space::QuotaUse;
use crate::documents::access::Permission;
use crate::pages::addresses;
use crate::pages::ui;
use crate::registry::view::View;
use crate::values::timestamp::duration;

/// How many accounts and groups are listed.
const SUBJECTS_MAX: usize = 200;

/// The rules for a repository, as far as a client may know them.
pub(super) struct RepositoryRules {
    /// What each account or group may do.
    subjects: BTreeMap<String, Vec<Permission>>,
    quotas: Vec<QuotaUse>,
    /// The names of the rules that make tags immutable, with their patterns.
    immutable: Vec<(String, String)>,
    /// Whether this release can read the documents about retention. The next two fields come from them.
    knows_retention: bool,
    /// Which tags are deleted; `None` if all stay.
    deleted_tags: Option<String>,
    kept_scans: Option<usize>,
    /// How long an image without a tag is kept; `None` if it stays.
    untagged_ms: Option<u64>,
    /// Whether that only holds for images whose last tag a rule selects.
    is_selective: bool,
}

impl RepositoryRules {
    /// Does blocking I/O.
    pub(super) fn read(view: &View, rules: &Rules, repository: &RepositoryName) -> Result<Self, StorageError> {
        let mut quotas = Vec::new();
        for quota in rules.quotas(repository) {
            quotas.extend(view.quota_content(quota, repository)?.map(|content| QuotaUse::new(quota, content)));
        }
        let mut subjects = BTreeMap::<String, Vec<Permission>>::new();
        for (who, may) in view.subjects_with_access(repository)? {
            let granted = subjects.entry(who).or_default();
            if !granted.iter().any(|other| other.includes(may)) {
                granted.retain(|other| !may.includes(*other));
                granted.push(may);
            }
        }
        let retention = view.retention()?;
        Ok(Self {
            subjects,
            quotas,
            immutable: rules.immutable_in(repository).map(|(name, tags)| (name.to_owned(), tags.to_owned())).collect(),
            knows_retention: retention.is_some(),
            deleted_tags: retention
                .as_ref()
                .and_then(|retention| retention.kept(repository))
                .map(|kept| kept.in_words()),
            kept_scans: retention.as_ref().and_then(|retention| retention.kept_scans(repository)),
            untagged_ms: rules.untagged_after_ms(repository),
            is_selective: rules.untagged_due_ms(repository, 0, None).is_none(),
        })
    }

    pub(super) fn show(&self, repository: &RepositoryName, client: &Client) -> Markup {
        let all_rules = html! { @if client.may(Permission::Audit, None) { a.button href="/ui/rules" { "All rules" } } };
        let teams = client.teams();
        let own_teams = html! { @for team in teams.iter().filter(|team| team.paths.contains(repository)) {
            a.button href=(addresses::of_team(&team.name)) { "Team " (team.name) }
        } };
        html! { div.columns {
            (ui::card("Access", &own_teams, &self.access(repository, client)))
            (ui::card("Rules", &all_rules, &self.limits()))
        } }
    }

    fn access(&self, repository: &RepositoryName, client: &Client) -> Markup {
        if client.is_unrestricted() {
            return html! { p { "Logins are off, so everyone may do everything." } };
        }
        let own = [Permission::Admin, Permission::Manage, Permission::Push, Permission::Follow, Permission::Pull];
        let own = own.into_iter().find(|permission| client.may(*permission, Some(repository)));
        html! {
            @if let Some(own) = own { p { "You may " (in_words(own)) "." } }
            @for team in client.memberships().into_iter().filter(|team| team.paths.contains(repository)) {
                (ui::owners(team))
            }
            @if !self.subjects.is_empty() { (self.subjects_table()) }
            @if self.subjects.len() > SUBJECTS_MAX {
                p.muted { "Only the first " (SUBJECTS_MAX) " of " (self.subjects.len()) " are listed." }
            }
            @if client.may(Permission::Audit, None) {
                p.muted { "Members of the group " (ADMINS) " may do everything." }
            } @else if client.teams().paths().contains(repository) {
                p.muted { "Only the rules of your team are listed. Administrators may have given access to others." }
            }
        }
    }

    fn subjects_table(&self) -> Markup {
        let head = html! { th { "Who" } th { "May" } };
        let rows = html! { @for (who, granted) in self.subjects.iter().take(SUBJECTS_MAX) { tr {
            td.name { @if who == ANONYMOUS { "Everyone" } @else { (ui::account(who)) } }
            td.wrap { @for may in granted { div { (ui::capitalized(&in_words(*may))) } } }
        } } };
        ui::table("Who has access", &head, &rows)
    }

    fn limits(&self) -> Markup {
        html! { dl {
            @for quota in &self.quotas {
                dt { "Quota" }
                dd {
                    (quota) " for " code { (quota.name()) }
                    (ui::meter(&format!("Quota for {}", quota.name()), quota.used_bytes, quota.limit_bytes))
                }
            }
            dt { "Immutable tags" }
            dd {
                @for (name, tags) in &self.immutable { p { code { (tags) } " (rule " (name) ")" } }
                @if self.immutable.is_empty() { "No rule protects its tags." }
            }
            dt { "Retention" }
            dd { (self.retention()) }
        } }
    }

    fn retention(&self) -> Markup {
        html! {
            @if let Some(sentences) = &self.deleted_tags {
                p { (sentences) }
            } @else if self.knows_retention {
                p { "No rule deletes its tags." }
            } @else {
                p { "It is not known whether tags are deleted, because this release cannot read a document about retention." }
            }
            @if let Some(count) = self.kept_scans {
                p { "Each image keeps " (ui::counted(count as u64, "scan", "scans")) "." }
            }
            @if let Some(age_ms) = self.untagged_ms {
                p {
                    "Deletes images that have had no tag for " (duration(Duration::from_millis(age_ms)))
                    @if self.is_selective { ", if a rule selects the tag that they had last" }
                    "."
                }
            }
        }
    }
}

/// What a permission allows, to follow "may".
fn in_words(permission: Permission) -> String {
    match permission {
        Permission::Push => "pull and push".to_owned(),
        Permission::Manage => "pull, push and delete".to_owned(),
        Permission::Follow => "copy it to another site".to_owned(),
        Permission::Admin => "do everything".to_owned(),
        other => other.to_string(),
    }
}
