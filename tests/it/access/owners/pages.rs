//! The pages about teams.

use anyhow::{Result, ensure};
use chaos_tests::client::Client;
use chaos_tests::wait::until_ok;
use serde_json::json;

use super::{Token, global_robot, joined, on_teams, push_tags, team_robot};
use crate::fixture::SOON;

const TABS: [&str; 6] = ["members", "robots", "changes", "retention", "unused", "deleted"];

/// Checks that a page has all of some texts, and returns it.
async fn shows(client: &Client, path: &str, texts: &[&str]) -> Result<String> {
    let page = client.get(path).await?.expect(&[200])?.text();
    for text in texts {
        ensure!(page.contains(text), "{path} lacks {text}: {page}");
    }
    Ok(page)
}

#[test]
fn the_page_of_a_team_shows_that_team_and_no_other() -> Result<()> {
    on_teams(async |cluster, staff| {
        let auditor = Token::random();
        let rule = |who: &str, pattern: &str| json!([{"who": [who], "may": "push", "repositories": [pattern]}]);
        let documents = [
            json!({
                "kind": "access",
                "delegations": [
                    {"name": "pay", "path": "pay", "owners": ["group:leads"]},
                    {"name": "web", "path": "web", "owners": ["robot:rival"]},
                ],
                "rules": [{"who": ["robot:auditor"], "may": "audit"}],
            }),
            global_robot("auditor", &[], &auditor),
            team_robot("pay.ci", "pay", &Token::random()),
            team_robot("web.covert", "web", &Token::random()),
            json!({"kind": "access", "name": "pay", "rules": rule("robot:pay.ci", "pay/api")}),
            json!({"kind": "access", "name": "web", "rules": rule("robot:web.covert", "web/covert")}),
            json!({"kind": "retention", "quotas": [{"repositories": "pay/**", "limit": "1GiB"}]}),
            json!({"kind": "retention", "name": "pay", "rules": [{"repositories": "pay/**", "keep_newest": 20}]}),
            json!({"kind": "retention", "name": "web", "rules": [{"repositories": "web/covert", "keep_newest": 1}]}),
        ];
        staff.root.apply(&joined(&documents)).await?;
        for repository in ["pay/api", "pay/old", "web/covert"] {
            push_tags(&staff.root, repository, &["v1"]).await?;
        }
        for repository in ["pay/old", "web/covert"] {
            staff.root.delete(&format!("/api/v1/repositories/{repository}")).await?.expect(&[200])?;
        }

        // Records reach the audit log a moment after their requests.
        until_ok(SOON, "the last change is recorded", async || {
            shows(&staff.root, "/ui/audit", &["deleted the repository web/covert"]).await
        })
        .await?;

        let wanted = ["pay/api", "Never expires", "pay/api", "Keeps the newest 20 tags.", "cannot tell", "pay/old"];
        for client in [&staff.lead, &staff.root] {
            for (tab, text) in TABS.into_iter().zip(wanted) {
                let page = shows(client, &format!("/ui/teams/pay?tab={tab}"), &[text, "0% of 1.0 GiB"]).await?;
                ensure!(!page.contains("covert"), "{tab}: {page}");
            }
        }

        let own = shows(&staff.lead, "/ui/teams", &["/ui/teams/pay", "1 team<"]).await?;
        ensure!(!own.contains("/ui/teams/web"), "{own}");
        let foreign = staff.lead.get("/ui/teams/web").await?.expect(&[404])?.text();
        ensure!(foreign == staff.lead.get("/ui/teams/none").await?.expect(&[404])?.text(), "{foreign}");

        let auditor = auditor.client(cluster);
        shows(&auditor, "/ui/teams", &["2 teams<"]).await?;
        shows(&auditor, "/ui/teams?search=RIVAL", &["/ui/teams/web", "1 team<"]).await?;
        let audited = shows(&auditor, "/ui/teams/pay?tab=robots", &["pay/api"]).await?;
        ensure!(!audited.contains("Never expires") && !audited.contains("tab=robots"), "{audited}");
        Ok(())
    })
}
