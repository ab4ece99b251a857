//! No other site can send one of our forms. The forms are found by following links, and are compared with the routes, so
//! a new one is covered at once.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, ensure};
use chaos_tests::client::Client;
use chaos_tests::cluster::Options;

use super::browser::{FormBrowser, PostForm, unescaped};
use super::{TEAMS, posting_routes, push};
use crate::fixture::{add, on_cluster_with};

/// An origin that may use the API.
const FRIEND: &str = "https://ui.example";

/// What browsers say about a form of another site.
const FOREIGN: [&[(&str, &str)]; 6] = [
    &[("origin", "https://evil.example")],
    &[("origin", "null")],
    &[("origin", FRIEND)],
    &[("origin", FRIEND), ("sec-fetch-site", "cross-site")],
    &[("sec-fetch-site", "cross-site")],
    &[("sec-fetch-site", "same-site")],
];

/// The same after an attacker has pointed a domain at the node.
const REBOUND: [&[(&str, &str)]; 2] = [
    &[("host", "evil.example")],
    &[("host", "evil.example"), ("origin", "http://evil.example"), ("sec-fetch-site", "same-origin")],
];

/// Gives each action something to do. Returns the addresses of their plans, because no link leads to those that need input.
async fn fill(root: &Client) -> Result<Vec<String>> {
    root.apply(TEAMS).await?;
    let [older, newer] = ["ab", "cd"].map(|byte| byte.repeat(32));
    let robot = format!("{{kind: robot, name: pay.ci, team: pay, tokens: [{{sha256: {older}}}, {{sha256: {newer}}}]}}");
    root.apply(&robot).await?;
    root.apply("{kind: access, name: pay, rules: [{who: ['robot:pay.ci'], may: pull, repositories: ['pay/**']}]}")
        .await?;
    root.apply("{kind: retention, name: pay, rules: [{repositories: 'pay/**', keep_newest: 50}]}").await?;
    let first = push(root, "pay/app", "v1").await?.revision;
    push(root, "pay/app", "v1").await?;
    push(root, "pay/app", "gone").await?;
    push(root, "pay/old", "v1").await?;
    let deleted = push(root, "pay/app", "deleted").await?.digest;
    root.delete(&format!("/v2/pay/app/manifests/{deleted}")).await?.expect(&[202])?;
    root.delete("/v2/pay/app/manifests/gone").await?.expect(&[202])?;
    root.delete("/api/v1/repositories/pay/old").await?.expect(&[200])?;
    let plans = [
        "delete-tags/pay/app?tags=v1",
        "restore-tags/pay/app?tags=gone",
        &format!("roll-back-tag/pay/app?tag=v1&revision={first}"),
        "promote?repository=pay/app&image=v1&to=pay/prod&review=1",
        "delete-repository/pay/app",
        "restore-repository/pay/old",
        "add-robot/pay?name=pay.new&days=30&review=1",
        "renew-token/pay?robot=pay.ci&days=30&review=1",
        "delete-robot/pay?robot=pay.ci",
        "add-member/pay?kind=group&name=support&may=pull&patterns=pay/app&review=1",
        "remove-member/pay?who=robot:pay.ci",
        "revert-members/pay",
        "delete-images/pay/app?untagged=1",
        "set-retention/pay?patterns=pay&keep_newest=5&review=1",
        super::REMOVE_RULE,
        &format!("restore-images/pay/app?images={deleted}&review=1"),
        "change-member/pay?who=robot:pay.ci&rule=pull+pay/**&may=push&patterns=pay/app&review=1",
        "revoke-token/pay?robot=pay.ci",
    ]
    .map(|plan| format!("/ui/actions/{plan}"));
    Ok(plans.to_vec())
}

/// Follows all links. Returns a form for each route to which some form is sent.
async fn crawl(browser: &FormBrowser, plans: &[String]) -> Result<BTreeMap<String, PostForm>> {
    let routes = posting_routes()?;
    let mut forms = BTreeMap::new();
    let mut visited = BTreeSet::new();
    let mut open = [&["/".to_owned(), "/login".to_owned()][..], plans].concat();
    let mut next = 0;
    while let Some(address) = open.get(next).cloned() {
        next += 1;
        // One page for each path and set of parameters.
        let (path, query) = address.split_once('?').unwrap_or((address.as_str(), ""));
        let parameters = form_urlencoded::parse(query.as_bytes()).map(|(name, _)| name.into_owned());
        if !visited.insert((path.to_owned(), BTreeSet::from_iter(parameters))) {
            continue;
        }
        let reply = browser.get(&address, &[]).await?;
        let page = reply.text();
        for form in PostForm::all_in(&page)? {
            let policy = reply.header("content-security-policy").unwrap_or_default();
            ensure!(policy.contains("frame-ancestors 'none'") && policy.contains("form-action 'self'"), "{address}");
            let is_its_route = |route: &&String| match route.split_once('{') {
                Some((start, _)) => form.path.starts_with(start),
                None => form.path.split('?').next() == Some(route.as_str()),
            };
            let route = routes.iter().find(is_its_route).with_context(|| format!("{} has no route", form.path))?;
            forms.entry(route.clone()).or_insert(form);
        }
        let links = page.split(" href=\"").skip(1).filter_map(|rest| rest.split(['"', '#']).next());
        open.extend(links.filter(|link| link.starts_with('/')).map(unescaped));
    }
    Ok(forms)
}

async fn is_refused(browser: &FormBrowser, form: &PostForm, headers: &[(&str, &str)], words: &str) -> Result<()> {
    let reply = browser.post(form, headers).await?;
    ensure!(reply.status == 403 && reply.text().contains(words), "{form:?} {headers:?}: {}", reply.text());
    Ok(())
}

async fn needs_its_proof(browser: &FormBrowser, form: &PostForm) -> Result<()> {
    let mut without = form.clone();
    without.fields.remove("proof").with_context(|| format!("{} has no proof", form.path))?;
    for forged in [without, form.with("proof", ""), form.with("proof", &"A".repeat(43))] {
        is_refused(browser, &forged, &[], "does not belong to your session").await?;
    }
    Ok(())
}

#[test]
fn every_form_needs_our_origin_and_the_proof_of_its_session() -> Result<()> {
    let options = Options { nodes: 1, auth: true, ..Options::with_args(["--cors-origins", FRIEND]) };
    on_cluster_with(options, async |cluster| {
        let password = add(cluster, &["user", "add", "root", "--admin"]).await?;
        let root = cluster.client().logged_in("root", &password);
        let plans = fill(&root).await?;
        let browser = FormBrowser::logged_in(cluster.client(), "root", &password).await?;
        let token = add(cluster, &["robot", "add", "other"]).await?;
        let foreign_proof = FormBrowser::logged_in(cluster.client(), "other", &token).await?.proof().await?;
        let mut forms = crawl(&browser, &plans).await?;
        forms.extend(crawl(&FormBrowser::without_session(cluster.client()), &[]).await?);
        ensure!(forms.keys().eq(&posting_routes()?), "not every route has a form: {:?}", forms.keys());

        for (route, form) in &forms {
            for headers in FOREIGN {
                is_refused(&browser, form, headers, "sent by another site").await?;
            }
            if route != "/login" {
                needs_its_proof(&browser, form).await?;
                is_refused(&browser, &form.with("proof", &foreign_proof), &[], "does not belong").await?;
            }
            if route.starts_with("/ui/actions/") {
                // A password that the browser sends by itself is no session, even beside a cookie and its proof.
                let with_password = browser.over(root.clone());
                is_refused(&with_password, form, &[], "need a session").await?;
            }
        }
        let own = [("origin", cluster.node(0).url.as_str()), ("sec-fetch-site", "same-origin")];
        browser.post(&forms["/ui/actions/delete-tags/{repository}"], &own).await?.expect(&[303])?;
        Ok(())
    })
}

#[test]
fn without_logins_every_form_also_needs_a_known_host() -> Result<()> {
    on_cluster_with(Options::with_args(["--cors-origins", FRIEND]), async |cluster| {
        let first = FormBrowser::without_session(cluster.client_of(cluster.node(0)));
        let plans = fill(&cluster.client_of(cluster.node(0))).await?;
        let forms = crawl(&first, &plans).await?;
        let mut routes = posting_routes()?;
        routes.retain(|route| route.starts_with("/ui/actions/"));
        ensure!(forms.keys().eq(&routes), "{:?}", forms.keys());

        for form in forms.values() {
            for headers in FOREIGN {
                is_refused(&first, form, headers, "sent by another site").await?;
            }
            for headers in REBOUND {
                is_refused(&first, form, headers, "advertise_url").await?;
            }
            needs_its_proof(&first, form).await?;
        }
        let proof = &forms["/ui/actions/promote"].fields["proof"];
        for plan in &plans {
            for headers in [REBOUND[0], FOREIGN[2]] {
                let reply = first.get(plan, headers).await?.expect(&[403])?;
                ensure!(!reply.text().contains(proof) && reply.header("access-control-allow-origin").is_none());
            }
        }

        // Behind a load balancer, each step may reach another node.
        let any = FormBrowser::without_session(cluster.client().starting_at(1));
        let result = any.confirm(&forms["/ui/actions/promote"]).await?;
        ensure!(any.undo(&result).await?.contains("You deleted the repository pay/prod."));
        Ok(())
    })
}
