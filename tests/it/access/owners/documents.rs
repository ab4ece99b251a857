//! What a delegation with owners allows, and when it is refused.

use anyhow::{Result, ensure};
use chaos_tests::client::Method;

use super::{Staff, TEAMS, is_refused, on_teams, push_tags, roll_back};
use crate::fixture::want;

#[test]
fn owners_only_make_a_repository_public_if_the_delegation_allows_it() -> Result<()> {
    on_teams(async |cluster, Staff { root, lead, .. }| {
        let for_everyone = |may: &str, pattern: &str| {
            let rule = format!("{{who: ['robot:rival', anonymous], may: {may}, repositories: ['{pattern}']}}");
            format!("{{kind: access, name: pay, rules: [{rule}]}}")
        };
        let anonymous = cluster.client();
        push_tags(lead, "pay/app", &["v1"]).await?;
        is_refused(lead, &for_everyone("pull", "pay/app"), 403, "public: true").await?;
        anonymous.manifest("pay/app", "v1").await?.expect(&[401])?;

        root.apply(&TEAMS.replace("path: pay,", "path: pay, public: true,")).await?;
        is_refused(lead, &for_everyone("push", "pay/app"), 403, "anonymous").await?;
        let published = lead.apply(&for_everyone("pull", "pay/app")).await?;
        anonymous.manifest("pay/app", "v1").await?.expect(&[200])?;

        // What is public may stay so, but it can neither grow nor come back.
        root.apply(TEAMS).await?;
        lead.apply(&for_everyone("pull", "pay/app").replace("robot:rival", "robot:lead")).await?;
        is_refused(lead, &for_everyone("pull", "pay/**"), 403, "public: true").await?;
        lead.apply("{kind: access, name: pay}").await?;
        roll_back(lead, "access/pay", published, 403).await?;
        anonymous.manifest("pay/app", "v1").await?.expect(&[401])?;
        Ok(())
    })
}

#[test]
fn removing_the_owners_of_a_team_makes_nothing_public() -> Result<()> {
    on_teams(async |cluster, Staff { root, lead, .. }| {
        push_tags(lead, "pay/app", &["v1"]).await?;
        root.apply(&TEAMS.replace("path: pay,", "path: pay, public: true,")).await?;
        lead.apply("{kind: access, name: pay, rules: [{who: [anonymous], may: pull, repositories: [pay/app]}]}")
            .await?;
        root.apply(TEAMS).await?;

        let without_owners = TEAMS.replace(", owners: ['group:leads']", "");
        is_refused(root, &without_owners, 400, "owners: []").await?;
        root.apply(&TEAMS.replace("['group:leads']", "[]")).await?;
        cluster.client().manifest("pay/app", "v1").await?.expect(&[401])?;

        root.apply("{kind: access, name: pay}").await?;
        root.apply(&without_owners).await?;
        Ok(())
    })
}

#[test]
fn a_team_that_returns_without_its_owners_makes_nothing_public() -> Result<()> {
    on_teams(async |_, Staff { root, lead, .. }| {
        let for_everyone = "{kind: access, name: pay, rules: [{who: [anonymous], may: pull, repositories: [pay/app]}]}";
        let without_team = TEAMS.replace("  - {name: pay, path: pay, owners: ['group:leads']}\n", "");
        let without_owners = TEAMS.replace(", owners: ['group:leads']", "");
        root.apply(&TEAMS.replace("path: pay,", "path: pay, public: true,")).await?;
        lead.apply(for_everyone).await?;
        root.apply(TEAMS).await?;
        root.apply(&without_team).await?;
        is_refused(root, &without_owners, 400, "owners: []").await?;

        // The rules of a team without owners are an administrator's, and may return.
        root.apply("{kind: access, name: pay}").await?;
        root.apply(&without_owners).await?;
        root.apply(for_everyone).await?;
        root.apply(&without_team).await?;
        root.apply(&without_owners).await?;
        Ok(())
    })
}

#[test]
fn an_owner_can_remove_members_after_a_path_was_taken_away_but_add_none_for_it() -> Result<()> {
    on_teams(async |_, Staff { root, lead, .. }| {
        let members = |who: &str| {
            format!(
                "{{kind: access, name: pay, rules: [{{who: [{who}], may: push, repositories: ['pay/**', 'cards/**']}}]}}"
            )
        };
        root.apply(&format!("{TEAMS}  - {{name: pay, path: cards, owners: ['group:leads']}}\n")).await?;
        lead.apply(&members("'user:ann', 'user:bob'")).await?;
        root.apply(TEAMS).await?;

        lead.apply(&members("'user:ann'")).await?;
        is_refused(lead, &members("'user:ann', 'user:bob'"), 403, "is not within").await?;
        is_refused(lead, &members("'user:ann'").replace("push", "manage"), 403, "is not within").await
    })
}

#[test]
fn an_administrator_is_warned_of_a_quota_that_leaves_out_a_repository_of_a_team() -> Result<()> {
    on_teams(async |_, Staff { root, .. }| {
        let below = "{repositories: 'pay/**', limit: 1MiB}";
        for (quotas, is_warned) in
            [(below.to_owned(), true), (format!("{below}, {{repositories: pay, limit: 1MiB}}"), false)]
        {
            let document = format!("{{kind: retention, quotas: [{quotas}]}}");
            let said = want(root, Method::PUT, "/api/v1/documents", &[], document, &[200]).await?.text();
            ensure!(said.contains("does not limit the repository pay itself") == is_warned, "{said}");
        }
        Ok(())
    })
}

#[test]
fn an_owner_cannot_undo_what_a_cache_has_fetched() -> Result<()> {
    on_teams(async |_, Staff { root, lead, .. }| {
        let undo = r#"{"by": "upstream:hub.example", "since": "1h"}"#;
        want(root, Method::POST, "/api/v1/undo", &[], undo.to_owned(), &[200]).await?;
        let said = want(lead, Method::POST, "/api/v1/undo", &[], undo.to_owned(), &[400]).await?.text();
        ensure!(said.contains("only administrators"), "{said}");
        Ok(())
    })
}

#[test]
fn a_team_with_owners_cannot_have_other_paths_for_retention_whichever_document_comes_first() -> Result<()> {
    on_teams(async |_, Staff { root, lead, .. }| {
        let retention = |path: &str| format!("{{kind: retention, delegations: [{{name: pay, path: {path}}}]}}");
        is_refused(root, &retention("payroll"), 400, "other paths").await?;
        root.apply(&retention("pay")).await?;
        lead.apply("{kind: retention, name: pay}").await?;

        root.apply(&TEAMS.replace(", owners: ['group:leads']", "")).await?;
        is_refused(root, &format!("{TEAMS}---\n{}", retention("payroll")), 400, "other paths").await?;
        root.apply(&retention("payroll")).await?;
        is_refused(root, TEAMS, 400, "other paths").await?;
        lead.get("/api/v1/documents/retention/pay").await?.expect(&[403])?;

        root.apply(&format!("{TEAMS}---\n{{kind: retention}}")).await?;
        lead.get("/api/v1/documents/retention/pay").await?.expect(&[200])?;
        Ok(())
    })
}
