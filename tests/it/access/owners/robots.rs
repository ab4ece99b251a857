//! The robots of teams.

use anyhow::{Result, ensure};
use chaos_tests::client::{Client, Method};

use super::{Staff, TEAMS, Token, global_robot, is_refused, joined, on_teams, push_tags, roll_back, team_robot};
use crate::access::token;
use crate::fixture::want;

/// The most robots that the owners of a team can have.
const SHARE: usize = 20;

#[test]
fn a_robot_cannot_log_in_while_its_delegation_is_gone() -> Result<()> {
    on_teams(async |cluster, Staff { root, lead, .. }| {
        let secret = Token::random();
        lead.apply(&team_robot("pay.ci", "pay", &secret).to_string()).await?;
        lead.apply("{kind: access, name: pay, rules: [{who: ['robot:pay.ci'], may: push, repositories: [pay/app]}]}")
            .await?;
        let robot = secret.client(cluster);
        push_tags(&robot, "pay/app", &["v1"]).await?;
        let access_token = token(&robot, &["repository:pay/app:pull"]).await?;
        let bearer = cluster.client().authorized(&format!("Bearer {access_token}"));
        bearer.manifest("pay/app", "v1").await?.expect(&[200])?;

        let delegated = root.apply(TEAMS).await?;
        // With this rule, only the login can fail.
        root.apply("{kind: access, rules: [{who: ['robot:pay.ci'], may: pull, repositories: ['**']}]}").await?;
        robot.get("/token?service=x").await?.expect(&[401])?;
        for client in [&robot, &bearer] {
            client.manifest("pay/app", "v1").await?.expect(&[401])?;
        }

        roll_back(root, "access/default", delegated, 200).await?;
        for client in [&robot, &bearer] {
            client.manifest("pay/app", "v1").await?.expect(&[200])?;
        }
        Ok(())
    })
}

#[test]
fn no_rule_gives_the_robot_of_a_team_more_than_manage_or_makes_it_an_owner() -> Result<()> {
    on_teams(async |cluster, Staff { root, lead, .. }| {
        let secret = Token::random();
        lead.apply(&team_robot("pay.ci", "pay", &secret).to_string()).await?;
        let rules = "rules:
  - {who: ['robot:pay.ci'], may: admin}
  - {who: ['robot:pay.ci'], may: audit}
  - {who: ['robot:pay.ci'], may: follow, repositories: ['**']}
";
        root.apply(&format!("{}{rules}", TEAMS.replace("robot:rival", "robot:pay.ci"))).await?;

        let robot = secret.client(cluster);
        robot.get("/api/v1/account").await?.expect(&[200])?;
        for path in ["/api/v1/blocks/plan", "/api/v1/documents", "/api/v1/source/site", "/v2/other/tags/list"] {
            robot.get(path).await?.expect(&[403])?;
        }
        is_refused(&robot, "{kind: access, name: web}", 403, "admin").await?;
        for permission in ["admin", "audit", "follow"] {
            let path = format!("/api/v1/access/explain?who=robot:pay.ci&may={permission}");
            let explained = root.get(&path).await?.expect(&[200])?.json();
            ensure!(explained["allowed"] == false, "{permission}: {explained}");
        }

        let mut in_group = team_robot("pay.admin", "pay", &Token::random());
        in_group["groups"] = vec!["admins"].into();
        is_refused(root, &in_group.to_string(), 400, "groups").await
    })
}

/// The former token has ended, so it cannot come back. That is no reason to keep one that an owner has chosen.
#[test]
fn a_robot_that_becomes_global_again_does_not_keep_the_token_of_an_owner() -> Result<()> {
    on_teams(async |cluster, Staff { root, lead, .. }| {
        for (name, is_from_backup) in [("rolled-back", false), ("restored", true)] {
            let global = global_robot(name, &["admins"], &Token::random()).to_string();
            let revision = root.apply(&global).await?;
            root.apply(&team_robot(name, "pay", &Token::random()).to_string()).await?;
            let chosen = Token::random();
            lead.apply(&team_robot(name, "pay", &chosen).to_string()).await?;

            if is_from_backup {
                want(root, Method::PUT, "/api/v1/documents?restore=true", &[], global, &[200]).await?;
            } else {
                roll_back(root, &format!("robot/{name}"), revision, 200).await?;
            }
            let reply = chosen.client(cluster).get("/api/v1/documents/robot/root").await?;
            ensure!([401, 403].contains(&reply.status), "the owner is an administrator now, as robot:{name}");
        }
        Ok(())
    })
}

async fn create(client: &Client, name: &str, team: &str) -> Result<()> {
    client.apply(&team_robot(name, team, &Token::random()).to_string()).await?;
    Ok(())
}

async fn delete(client: &Client, name: &str) -> Result<()> {
    client.delete(&format!("/api/v1/documents/robot/{name}")).await?.expect(&[200])?;
    Ok(())
}

async fn has_history(root: &Client, name: &str) -> Result<bool> {
    Ok(root.get(&format!("/api/v1/documents/robot/{name}/history")).await?.expect(&[200, 404])?.status == 200)
}

#[test]
fn a_team_has_a_share_of_robots_and_only_displaces_its_own_deleted_ones() -> Result<()> {
    on_teams(async |_, Staff { root, lead, rival }| {
        root.apply(&global_robot("gone", &[], &Token::random()).to_string()).await?;
        delete(root, "gone").await?;
        create(rival, "web.gone", "web").await?;
        delete(rival, "web.gone").await?;

        let names = Vec::from_iter((0..2 * SHARE).map(|number| format!("pay.{number}")));
        let robots = Vec::from_iter(names.iter().map(|name| team_robot(name, "pay", &Token::random())));
        is_refused(lead, &joined(&robots[..=SHARE]), 403, "20 robots").await?;
        lead.apply(&joined(&robots[..SHARE])).await?;
        is_refused(lead, &robots[SHARE].to_string(), 403, "20 robots").await?;
        create(rival, "web.ci", "web").await?;
        // A new token needs no room.
        create(lead, "pay.0", "pay").await?;

        delete(lead, "pay.1").await?;
        delete(lead, "pay.0").await?;
        create(lead, "pay.new", "pay").await?;
        ensure!(!has_history(root, "pay.1").await?, "the oldest deletion has to give way");
        ensure!(has_history(root, "pay.0").await?, "there is still room for this one");

        for name in &names[SHARE..] {
            create(lead, name, "pay").await?;
            delete(lead, name).await?;
        }
        let mut kept = Vec::new();
        for name in names.iter().map(String::as_str).chain(["pay.new"]) {
            if has_history(root, name).await? {
                kept.push(name);
            }
        }
        ensure!(kept.len() == SHARE, "{kept:?}");
        for name in ["gone", "web.gone"] {
            ensure!(has_history(root, name).await?, "{name} was displaced");
        }

        for name in ["pay.last", "pay.beyond"] {
            create(root, name, "pay").await?;
        }
        Ok(())
    })
}
