//! Single sign-on with a real issuer, sessions and personal tokens. `tests/it/clients` has the same with a real browser.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use chaos_tests::client::{Client, Method, Reply, Way};
use chaos_tests::cluster::Cluster;
use chaos_tests::image::Image;
use chaos_tests::issuer::{self, CLIENT_SECRET, Issuer};
use chaos_tests::process::Signal;
use chaos_tests::tools;
use chaos_tests::wait::until_ok;
use reqwest::Url;

use super::visitor::{Visitor, location, login_form};
use super::{on_protected_with, token};
use crate::fixture::{SOON, add, want};

/// No request has this host, so a redirect URI with it cannot have come from one.
const REGISTRY: &str = "https://registry.example";

struct Setup<'a> {
    cluster: &'a Cluster,
    root: &'a Client,
    issuer: Issuer,
    secret_file: &'a Path,
}

impl Setup<'_> {
    fn url(&self, node: usize) -> &str {
        &self.cluster.node(node).url
    }

    async fn visitor(&self, person: &str) -> Result<Visitor> {
        Visitor::signed_on(self.url(0), &self.issuer, person).await
    }

    fn client(&self, token: &str) -> Client {
        self.cluster.client().logged_in("token", token)
    }
}

fn with_issuer(test: impl AsyncFnOnce(Setup<'_>) -> Result<()>) -> Result<()> {
    let [program] = tools::find([issuer::PROGRAM])?;
    let secrets = issuer::secrets_dir(CLIENT_SECRET)?;
    on_protected_with(&["--secrets-dir", secrets.path().to_str().context("a path")?], async |cluster, root| {
        let issuer = Issuer::start_for(program, REGISTRY).await?;
        root.apply(&issuer.documents(REGISTRY)).await?;
        test(Setup { cluster, root, issuer, secret_file: &secrets.path().join("issuers/corp-client") }).await
    })
}

fn says(reply: Reply, status: u16, words: &str) -> Result<()> {
    let reply = reply.expect(&[status])?;
    ensure!(reply.text().contains(words), "{} lacks {words:?}: {}", reply.request, reply.text());
    Ok(())
}

fn with_parameter(url: &Url, name: &str, value: &str) -> Url {
    let mut changed = url.clone();
    let others = url.query_pairs().filter(|(other, _)| other != name);
    changed.query_pairs_mut().clear().extend_pairs(others).append_pair(name, value);
    changed
}

#[test]
#[ignore = "needs test tools"]
fn a_login_only_succeeds_in_the_browser_that_began_it() -> Result<()> {
    with_issuer(async |setup| {
        ends_on_another_node_after_a_restart(&setup).await.context("another node")?;
        foreign_responses_are_refused(&setup).await.context("foreign responses")?;
        only_leads_to_our_pages(&setup).await.context("redirects")?;
        missing_groups_are_explained(&setup).await.context("Entra ID")?;
        people_see_their_own_claims(&setup).await.context("claims")?;
        only_the_issuer_causes_a_problem(&setup).await.context("the redirect URI")?;
        a_wrong_client_secret_is_a_problem(&setup).await.context("the client secret")?;
        mistakes_in_the_document_have_a_remedy(&setup).await.context("the document")?;
        let with_company_password = setup.cluster.client().logged_in("alice@example.com", "at-the-company");
        says(with_company_password.get("/token").await?, 401, "https://registry.example/ui/account")
    })
}

async fn ends_on_another_node_after_a_restart(setup: &Setup<'_>) -> Result<()> {
    let mut alice = Visitor::default();
    let request = alice.begin(setup.url(0), "/ui/repositories/a").await?;
    for node in setup.cluster.nodes() {
        node.kill();
        node.restart()?;
    }
    setup.cluster.wait_ready(SOON).await?;
    let back = Visitor::at_issuer(&setup.issuer, &request, "alice").await?;
    let mut again = alice.clone();
    ensure!(location(&alice.get(setup.url(1), &back).await?)? == "/ui/repositories/a");
    // One group is from a nested claim of the ID token, and the other from the userinfo endpoint.
    says(alice.get(setup.url(2), "/ui/account").await?, 200, "ops, payments")?;
    says(again.get(setup.url(2), &back).await?, 403, "refuses the code")
}

async fn foreign_responses_are_refused(setup: &Setup<'_>) -> Result<()> {
    let node = setup.url(0);
    let issuer = &setup.issuer;
    for (name, person, reason) in [
        ("state", "alice", "did not begin in this window"),
        ("nonce", "alice", "belongs to another login"),
        ("code_challenge", "alice", "refuses the code"),
        ("unused", "nobody", "access_denied (no such person)"),
    ] {
        let mut visitor = Visitor::default();
        let request = with_parameter(&visitor.begin(node, "/ui/teams").await?, name, &"a".repeat(43));
        let back = Visitor::at_issuer(issuer, &request, person).await?;
        let refusal = visitor.get(node, &back).await?;
        let remembers_page = refusal.text().contains(r#"name="next" value="/ui/teams""#);
        ensure!(remembers_page || name == "state", "{name}: {}", refusal.text());
        says(refusal, 403, reason).context(name)?;
        ensure!(!visitor.has_session(node).await?, "{name}");
    }
    let mut visitor = Visitor::default();
    let back = Visitor::at_issuer(issuer, &visitor.begin(node, "/").await?, "alice").await?;
    says(Visitor::default().get(node, &back).await?, 403, "did not begin in this window")?;
    for wrong in [back.replace("iss=http", "iss=https"), back.replace("iss=", "other=")] {
        let mut copy = visitor.clone();
        says(copy.get(node, &wrong).await?, 403, "from another issuer")?;
        says(copy.get(node, &back).await?, 403, "did not begin in this window").context("a used state")?;
    }
    // The callback of another window leaves this login alone.
    says(visitor.get(node, &back.replace("state=", "state=a")).await?, 403, "did not begin in this window")?;
    // None of this has used up the code.
    visitor.get(node, &back).await?.expect(&[303])?;
    Ok(())
}

async fn only_leads_to_our_pages(setup: &Setup<'_>) -> Result<()> {
    let headers = [("host", "other.example"), ("x-forwarded-host", "other.example")];
    let sent = want(&setup.cluster.client(), Method::GET, "/login/with/corp", &headers, "", &[303]).await?;
    ensure!(location(&sent)?.contains("redirect_uri=https%3A%2F%2Fregistry.example%2Flogin%2Fcallback%2Fcorp&"));
    let mut visitor = Visitor::default();
    let request = visitor.begin(setup.url(0), "//other.example").await?;
    let back = Visitor::at_issuer(&setup.issuer, &request, "alice").await?;
    ensure!(location(&visitor.get(setup.url(0), &back).await?)? == "/");
    Ok(())
}

async fn missing_groups_are_explained(setup: &Setup<'_>) -> Result<()> {
    let mut bob = Visitor::default();
    let back = Visitor::at_issuer(&setup.issuer, &bob.begin(setup.url(0), "/").await?, "bob").await?;
    ensure!(location(&bob.get(setup.url(0), &back).await?)? == "/ui/account");
    says(bob.get(setup.url(1), "/ui/account").await?, 200, "you may be in too many")
}

async fn people_see_their_own_claims(setup: &Setup<'_>) -> Result<()> {
    let mut alice = setup.visitor("alice").await?;
    says(alice.get(setup.url(1), "/ui/account").await?, 200, "<code>realm_access.roles</code></dt><dd><code>payments")?;
    let mut bob = setup.visitor("bob").await?;
    let page = bob.get(setup.url(2), "/ui/account").await?.expect(&[200])?.text();
    ensure!(page.contains("<code>realm_access.roles</code> did not arrive"), "{page}");
    ensure!(!page.contains("nonce") && !page.contains("graph.example"), "{page}");

    bob.cookies.insert("flotilla-claims".to_owned(), alice.cookies["flotilla-claims"].clone());
    let page = bob.get(setup.url(2), "/ui/account").await?.expect(&[200])?.text();
    ensure!(!page.contains("Claims from"), "the claims of another session are shown: {page}");
    let proof = alice.proof(setup.url(1)).await?;
    alice.send(Method::POST, setup.url(1), "/logout", &proof).await?.expect(&[303])?;
    ensure!(alice.cookies.is_empty(), "{:?}", alice.cookies.keys());
    Ok(())
}

async fn only_the_issuer_causes_a_problem(setup: &Setup<'_>) -> Result<()> {
    let node = setup.url(0);
    let mut visitor = Visitor::default();
    let request = visitor.begin(node, "/").await?;
    let (_, state) = request.query_pairs().find(|(name, _)| name == "state").context("a state")?;
    let invented = format!("/login/callback/corp?state={state}&error=invalid_scope");
    says(visitor.get(node, &invented).await?, 403, "login.scopes")?;
    let metrics = setup.root.only(0).get("/metrics").await?.expect(&[200])?.text();
    ensure!(metrics.contains("flotilla_access_logins_refused_total 0"), "a visitor has caused a problem");

    setup.root.apply(&setup.issuer.documents("https://wrong.example")).await?;
    Visitor::default().begin(node, "/").await?;
    let uri = "https://wrong.example/login/callback/corp";
    until_ok(SOON, "it is reported", async || says(setup.root.get("/api/v1/cluster").await?, 200, uri)).await?;
    setup.root.apply(&setup.issuer.documents(REGISTRY)).await?;
    until_ok(SOON, "the correction ends the problem", async || {
        let status = setup.root.get("/api/v1/cluster").await?.expect(&[200])?.text();
        ensure!(!status.contains(uri), "{status}");
        Ok(())
    })
    .await
}

async fn a_wrong_client_secret_is_a_problem(setup: &Setup<'_>) -> Result<()> {
    fs::write(setup.secret_file, "outdated")?;
    let mut alice = Visitor::default();
    let back = Visitor::at_issuer(&setup.issuer, &alice.begin(setup.url(0), "/").await?, "alice").await?;
    says(alice.get(setup.url(0), &back).await?, 403, "flotilla status")?;
    until_ok(SOON, "it is reported", async || says(setup.root.get("/api/v1/cluster").await?, 200, "invalid_client"))
        .await?;
    // The file is read for each login.
    fs::write(setup.secret_file, CLIENT_SECRET)?;
    setup.visitor("alice").await.map(drop)
}

async fn mistakes_in_the_document_have_a_remedy(setup: &Setup<'_>) -> Result<()> {
    for (right, wrong, remedy) in [
        ("secret: corp-client, ", "", "has no `login.secret`"),
        ("username: preferred_username", "username: email", "`username` in issuer/corp"),
    ] {
        setup.root.apply(&setup.issuer.documents(REGISTRY).replace(right, wrong)).await?;
        // The node may not have the change yet.
        until_ok(SOON, "it is reported", async || {
            let mut alice = Visitor::default();
            let back = Visitor::at_issuer(&setup.issuer, &alice.begin(setup.url(0), "/").await?, "alice").await?;
            alice.get(setup.url(0), &back).await?.expect(&[403])?;
            says(setup.root.get("/api/v1/cluster").await?, 200, remedy)
        })
        .await?;
    }
    Ok(())
}

#[test]
#[ignore = "needs test tools"]
fn sessions_and_tokens_do_no_more_than_they_should() -> Result<()> {
    with_issuer(async |mut setup| {
        a_session_changes_nothing(&setup).await.context("sessions")?;
        a_token_makes_no_other(&setup).await.context("further tokens")?;
        a_revocation_ends_everything(&setup).await.context("revocations")?;
        a_token_expires(&setup).await.context("expiry")?;
        tokens_do_not_return_with_their_issuer(&setup).await.context("a deleted issuer")?;
        all_works_while_the_issuer_hangs(&mut setup).await.context("without the issuer")
    })
}

async fn a_session_changes_nothing(setup: &Setup<'_>) -> Result<()> {
    let mut alice = setup.visitor("alice").await?;
    let node = setup.url(1);
    alice.get(node, "/").await?.expect(&[200])?;
    alice.get(node, "/api/v1/watch?wait=0").await?.expect(&[200])?;
    for (method, path) in [
        (Method::POST, "/v2/payments/app/blobs/uploads/"),
        (Method::POST, "/api/v1/transactions"),
        (Method::PUT, "/api/v1/account/password"),
        (Method::GET, "/v2/_catalog"),
    ] {
        alice.send(method, node, path, "{}").await?.expect(&[401])?;
    }
    let access = alice.get(node, "/token?service=x&scope=repository:payments/app:push").await?.json();
    let bearer = setup.cluster.client().authorized(&format!("Bearer {}", access["token"].as_str().context("a token")?));
    bearer.post("/v2/payments/app/blobs/uploads/").await?.expect(&[401])?;

    let foreign = setup.visitor("bob").await?.proof(node).await?;
    for path in ["/ui/account/token", "/logout"] {
        for form in ["", "proof=", &foreign] {
            says(alice.send(Method::POST, node, path, form).await?, 403, "does not belong to your session")?;
        }
    }
    alice.get(node, "/logout").await?.expect(&[405])?;
    ensure!(!alice.get(node, "/ui/account/token").await?.expect(&[200])?.text().contains("flotilla-user-"));
    let proof = alice.proof(node).await?;
    alice.send(Method::POST, node, "/logout", &proof).await?.expect(&[303])?;
    ensure!(!alice.has_session(node).await?);
    Ok(())
}

async fn a_token_makes_no_other(setup: &Setup<'_>) -> Result<()> {
    let mut alice = setup.visitor("alice").await?;
    let node = setup.url(1);
    let personal = alice.token(node).await?;
    // The form was shown before this browser had a token.
    let repeated = format!("{}&last=", alice.proof(node).await?);
    says(alice.send(Method::POST, setup.url(2), "/ui/account/token", &repeated).await?, 409, "Create another token")?;
    let wrong = alice.send(Method::POST, node, "/login", &login_form("bob", "wrong")).await?.expect(&[401])?.text();
    ensure!(wrong.contains("Wrong name or password.") && !wrong.contains("create a token"), "{wrong}");
    let client = setup.client(&personal);
    client.push("payments/app", "v1", &Image::random(&mut rand::rng(), &[2_000]), Way::Put).await?;
    says(client.get("/api/v1/repositories/payments/app/tags/v1/history").await?, 200, "user:corp/alice")?;
    says(client.post("/ui/account/token").await?, 403, "token is not enough")?;
    let mut other = Visitor::default();
    says(other.send(Method::POST, node, "/login", &login_form("token", &personal)).await?, 403, "is not enough")?;
    other.cookies.insert("flotilla-session".to_owned(), personal.trim_start_matches("flotilla-user-").to_owned());
    ensure!(!other.has_session(node).await?, "a token counts as a cookie");
    let cookie = format!("flotilla-user-{}", alice.cookies["flotilla-session"]);
    says(setup.client(&cookie).get("/v2/").await?, 401, "incomplete, from another registry")
}

async fn a_revocation_ends_everything(setup: &Setup<'_>) -> Result<()> {
    let mut alice = setup.visitor("alice").await?;
    let mut bob = setup.visitor("bob").await?;
    let personal = setup.client(&alice.token(setup.url(0)).await?);
    let access = token(&personal, &["repository:payments/app:pull"]).await?;
    let access = setup.cluster.client().authorized(&format!("Bearer {access}"));
    access.manifest("payments/app", "v1").await?.expect(&[200])?;
    want(&personal, Method::POST, "/api/v1/revocations", &[], r#"{"user": "corp/bob"}"#, &[403]).await?;
    want(setup.root, Method::POST, "/api/v1/revocations", &[], r#"{"user": "corp/Alice"}"#, &[200]).await?;
    want(setup.root, Method::PUT, "/api/v1/documents?restore=true", &[], "{kind: revocations, users: []}", &[200])
        .await?;
    for node in 0..3 {
        says(personal.only(node).get("/v2/").await?, 401, "was revoked")?;
        access.only(node).manifest("payments/app", "v1").await?.expect(&[401])?;
        ensure!(!alice.has_session(setup.url(node)).await? && bob.has_session(setup.url(node)).await?);
    }
    let new = setup.visitor("alice").await?.token(setup.url(1)).await?;
    setup.client(&new).manifest("payments/app", "v1").await?.expect(&[200])?;
    Ok(())
}

async fn a_token_expires(setup: &Setup<'_>) -> Result<()> {
    let personal = setup.client(&setup.visitor("alice").await?.token(setup.url(0)).await?);
    let documents = setup.issuer.documents(REGISTRY);
    setup.root.apply(&documents.replace("7d", "1s")).await?;
    let refused = until_ok(SOON, "it expires", async || Ok(personal.get("/v2/").await?.expect(&[401])?)).await?;
    ensure!(refused.text().contains("expired") && refused.text().contains("/ui/account"), "{}", refused.text());
    setup.root.apply(&documents).await.map(drop)
}

async fn tokens_do_not_return_with_their_issuer(setup: &Setup<'_>) -> Result<()> {
    let personal = setup.client(&setup.visitor("alice").await?.token(setup.url(0)).await?);
    setup.root.delete("/api/v1/documents/issuer/corp").await?.expect(&[200])?;
    setup.root.apply(&setup.issuer.documents(REGISTRY)).await?;
    says(personal.get("/v2/").await?, 401, "was revoked")
}

async fn all_works_while_the_issuer_hangs(setup: &mut Setup<'_>) -> Result<()> {
    let mut alice = setup.visitor("alice").await?;
    setup.issuer.send(Signal::Stop)?;
    let personal = setup.client(&alice.token(setup.url(1)).await?);
    personal.push("payments/app", "v2", &Image::random(&mut rand::rng(), &[2_000]), Way::Put).await?;
    says(Visitor::default().get(setup.url(2), "/login").await?, 200, "Log in with corp")?;
    let password = add(setup.cluster, &["user", "add", "carol", "--admin"]).await?;
    says(Visitor::logged_in(setup.url(2), "carol", &password).await?.get(setup.url(0), "/").await?, 200, "payments/app")
}

#[test]
#[ignore = "needs test tools"]
fn groups_from_a_claim_only_match_rules_that_name_the_issuer() -> Result<()> {
    with_issuer(async |setup| {
        let documents = setup.issuer.documents(REGISTRY);
        let (issuer, _) = documents.split_once("groups:").context("groups")?;
        setup.root.apply(&format!("{issuer}groups_claim: groups")).await?;
        let alice = setup.client(&setup.visitor("alice").await?.token(setup.url(0)).await?);
        let push_gets = async |status| {
            until_ok(SOON, "the push", async || {
                want(&alice, Method::POST, "/v2/app/blobs/uploads/", &[], "", &[status]).await
            })
            .await
        };
        for (group, status) in [("corp/ops", 202), ("ops", 403), ("corp/ops", 202)] {
            setup
                .root
                .apply(&format!(
                    "{{kind: access, rules: [{{who: ['group:{group}'], may: push, repositories: [app]}}]}}"
                ))
                .await?;
            push_gets(status).await?;
        }
        setup.root.apply(&format!("{issuer}groups_claim: roles")).await?;
        push_gets(401).await?;
        Ok(())
    })
}
