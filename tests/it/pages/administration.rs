//! The pages for operators: who sees what, and long lists.

use anyhow::{Result, ensure};
use chaos_tests::client::Client;

use super::page;
use crate::access::on_protected;
use crate::fixture::add;

#[test]
fn operators_get_lists_with_only_what_they_may_read() -> Result<()> {
    on_protected(async |cluster, root| {
        let auditor = cluster.client().logged_in("auditor", &add(cluster, &["user", "add", "auditor"]).await?);
        let reader = cluster.client().logged_in("reader", &add(cluster, &["user", "add", "reader"]).await?);
        for tab in ["/ui/accounts", "/ui/hooks", "/ui/clusters", "/ui/sites"] {
            page(&auditor, tab, 200).await?;
            page(&reader, tab, 403).await?;
        }
        only_administrators_see_groups(root, &auditor).await?;
        documents_are_paged(root).await?;

        root.apply("kind: hook\nname: deploy\nurl: https://hooks.example/very-secret?key=very-secret").await?;
        let hooks = page(&auditor, "/ui/hooks", 200).await?;
        ensure!(hooks.contains("to hooks.example") && !hooks.contains("very-secret"), "{hooks}");
        Ok(())
    })
}

async fn only_administrators_see_groups(root: &Client, auditor: &Client) -> Result<()> {
    let robots = (0..51).map(|number| format!("kind: robot\nname: job-{number:02}\ngroups: [builders]\ntokens: []\n"));
    root.apply(&Vec::from_iter(robots).join("---\n")).await?;
    let first = page(root, "/ui/accounts?search=builders", 200).await?;
    ensure!(first.contains("1 to 50 of 51") && !first.contains("job-50"), "{first}");
    let second = page(root, "/ui/accounts?kind=robot&skip=50", 200).await?;
    ensure!(second.contains("job-50") && second.contains("builders") && !second.contains("job-49"), "{second}");

    let listed = page(auditor, "/ui/accounts?kind=robot", 200).await?;
    ensure!(listed.contains("job-00") && !listed.contains("builders"), "{listed}");
    let guessed = page(auditor, "/ui/accounts?kind=robot&search=builders", 200).await?;
    ensure!(!guessed.contains("job-00"), "the filter reveals a group: {guessed}");
    let users = page(root, "/ui/accounts", 200).await?;
    ensure!(users.contains("reader") && !users.contains("argon2"), "{users}");
    Ok(())
}

async fn documents_are_paged(root: &Client) -> Result<()> {
    let clusters = (0..51).map(|number| format!("kind: cluster\nname: edge-{number:02}\n"));
    root.apply(&Vec::from_iter(clusters).join("---\n")).await?;
    let first = page(root, "/ui/rules?kind=cluster", 200).await?;
    ensure!(first.contains("cluster/edge-49") && !first.contains("cluster/edge-50"), "{first}");
    ensure!(first.contains("skip=50#documents"), "{first}");
    let second = page(root, "/ui/rules?search=EDGE&skip=50", 200).await?;
    ensure!(second.contains("cluster/edge-50") && !second.contains("Next page"), "{second}");
    let clusters = page(root, "/ui/clusters", 200).await?;
    ensure!(clusters.contains("51 clusters are silent"), "{clusters}");
    Ok(())
}
