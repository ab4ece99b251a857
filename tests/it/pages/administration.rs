//! The pages for operators: who sees what, and long lists.

use anyhow::{Result, ensure};
use chaos_tests::client::{Client, Way};
use chaos_tests::image::Image;
use chaos_tests::wait::until_ok;

use super::{neighbour, page};
use crate::access::on_protected;
use crate::fixture::{SOON, add};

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
        an_idle_hook_says_why(root).await?;
        policies_show_where_they_apply(root).await?;
        robots_are_found_and_described(root).await
    })
}

async fn an_idle_hook_says_why(root: &Client) -> Result<()> {
    root.apply("kind: hook\nname: deploy\nurl: http://127.0.0.1:1/\nrepositories: [teem/**]").await?;
    root.push("team/app", "v1", &Image::random(&mut rand::rng(), &[2_000]), Way::Put).await?;
    let hooks = page(root, "/ui/hooks", 200).await?;
    ensure!(hooks.contains("no repository matches yet") && !hooks.contains("Up to date"), "{hooks}");
    Ok(())
}

async fn policies_show_where_they_apply(root: &Client) -> Result<()> {
    root.apply(
        "{kind: policy, name: baseline, mode: enforce, default: approve, namespaces: [staging, 'prod-*']}\n---\n\
         {kind: policy, name: production, mode: enforce, default: approve, namespaces: ['prod-*']}",
    )
    .await?;
    let staging = page(root, "/ui/rules?search=staging", 200).await?;
    ensure!(
        staging.contains("Mode enforce, in staging, prod-*") && !staging.contains("policy/production"),
        "{staging}"
    );
    let checked = page(root, "/ui/rules?image=nginx:1.29&namespace=prod-shop", 200).await?;
    ensure!(checked.contains("baseline (enforce), production (enforce)"), "{checked}");
    ensure!(checked.contains("Only webhooks enforce policies, and no "), "{checked}");
    let mistaken = page(root, "/ui/rules?image=nginx:1.29&namespace=Prod-Shop", 200).await?;
    ensure!(mistaken.contains(r#"value="Prod-Shop" autocapitalize="none" aria-invalid"#), "{mistaken}");
    ensure!(mistaken.contains("rite prod-shop.") && mistaken.contains(r#"value="nginx:1.29""#), "{mistaken}");
    until_ok(SOON, "the problem names both policies", async || {
        let cluster = page(root, "/ui/cluster", 200).await?;
        ensure!(cluster.contains("policy/baseline, policy/production have"), "{cluster}");
        Ok(())
    })
    .await
}

async fn robots_are_found_and_described(root: &Client) -> Result<()> {
    let [permanent, expired] = ["a", "b"].map(|digit| digit.repeat(64));
    let tokens = format!("[{{sha256: {permanent}}}, {{sha256: {expired}, expires: '2020-01-01T00:00:00Z'}}]");
    root.apply(&format!("{{kind: robot, name: ci, tokens: {tokens}}}")).await?;
    let listed = page(root, "/ui/accounts?kind=robot&search=robot:ci", 200).await?;
    ensure!(listed.contains("Never expires") && !listed.contains("Expired"), "{listed}");
    ensure!(listed.contains(r#"name="kind" value="robot""#), "the filter would leave the robots: {listed}");
    for who in ["ci", "Root+"] {
        let answer = page(root, &format!("/ui/rules?who={who}&may=push&repository=team/app"), 200).await?;
        ensure!(answer.contains("Yes: taken as "), "{answer}");
    }
    Ok(())
}

async fn only_administrators_see_groups(root: &Client, auditor: &Client) -> Result<()> {
    let robots = (0..51).map(|number| format!("kind: robot\nname: job-{number:02}\ngroups: [builders]\ntokens: []\n"));
    root.apply(&Vec::from_iter(robots).join("---\n")).await?;
    let first = page(root, "/ui/accounts?search=builders", 200).await?;
    ensure!(first.contains("1 to 50 of 51") && !first.contains("job-50"), "{first}");
    let second = page(root, &neighbour(&first, "next")?, 200).await?;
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
    ensure!(first.contains("#documents\">Next page"), "{first}");
    let second = page(root, &neighbour(&page(root, "/ui/rules?search=EDGE", 200).await?, "next")?, 200).await?;
    ensure!(second.contains("cluster/edge-50") && !second.contains("Next page"), "{second}");
    let clusters = page(root, "/ui/clusters", 200).await?;
    ensure!(clusters.contains("51 clusters are silent"), "{clusters}");
    Ok(())
}
