//! Logins with tokens of others: a real OpenID Connect issuer, and ServiceAccounts of a real API server.

use std::fs;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use chaos_tests::client::{Client, Method, Way};
use chaos_tests::cluster::Cluster;
use chaos_tests::image::{Image, sha256};
use chaos_tests::issuer::{self, Issuer};
use chaos_tests::kubernetes::Kubernetes;
use chaos_tests::process::Signal;
use chaos_tests::tools;
use chaos_tests::webhooks::Files;
use futures::StreamExt as _;
use serde_json::{Value, json};

use crate::access::{on_protected_with, token};
use crate::fixture::{block_on, want};

const AUDIENCE: &str = "https://registry.example";

/// How many tokens with an invented key are tried.
const FORGED: usize = 10_000;

/// Replaces the header and the claims of a token, and keeps its signature.
fn forged(token: &str, header: &Value, change: impl FnOnce(&mut Value)) -> Result<String> {
    let parts: Vec<&str> = token.split('.').collect();
    let mut claims: Value = serde_json::from_slice(&BASE64_URL_SAFE_NO_PAD.decode(parts[1])?)?;
    change(&mut claims);
    let encode = |part: &Value| BASE64_URL_SAFE_NO_PAD.encode(part.to_string());
    Ok(format!("{}.{}.{}", encode(header), encode(&claims), parts[2]))
}

#[test]
#[ignore = "needs test tools"]
fn tokens_of_an_issuer_are_passwords() -> Result<()> {
    let [program] = tools::find([issuer::PROGRAM])?;
    on_protected_with(&[], async |cluster, root| {
        let mut issuer = Issuer::start(program, None).await?;
        let documents = format!(
            "kind: issuer
name: corp
# Its tokens have no slash at the end.
url: {}/
audience: {AUDIENCE}
groups: [{{name: payments, claims: {{teams: payments}}}}]
---
kind: access
rules:
- {{who: ['group:payments'], may: push, repositories: ['payments/**']}}
- {{who: ['user:corp/alice'], may: pull, repositories: ['team/**']}}
",
            issuer.url
        );
        root.apply(&documents).await?;
        let password = issuer.token(AUDIENCE).await?;
        let alice = cluster.client().logged_in("anything", &password);
        let image = Image::random(&mut rand::rng(), &[2_000]);
        alice.push("payments/app", "v1", &image, Way::Put).await?;
        let history = root.get("/api/v1/repositories/payments/app/tags/v1/history").await?.expect(&[200])?.json();
        ensure!(history["history"][0]["actor"] == "user:corp/alice", "{history}");
        alice.post("/v2/team/app/blobs/uploads/").await?.expect(&[403])?;

        let access = token(&alice, &["repository:team/app:pull,push"]).await?;
        let with_access = cluster.client().authorized(&format!("Bearer {access}"));
        let refused = with_access.post("/v2/team/app/blobs/uploads/").await?.expect(&[403])?;
        ensure!(refused.text().contains("gives it the group payments"), "{}", refused.text());

        refuses_forged_tokens(cluster, &issuer, &password).await?;
        // Only the token for another audience is genuine.
        let metrics = root.only(0).get("/metrics").await?.expect(&[200])?.text();
        ensure!(metrics.contains("flotilla_access_logins_refused_total 1\n"), "forged tokens cause a problem");
        // Known keys are enough for further logins.
        issuer.send(Signal::Stop)?;
        let pull = token(&alice, &["repository:payments/app:pull"]).await?;
        let bearer = cluster.client().authorized(&format!("Bearer {pull}"));
        bearer.manifest("payments/app", "v1").await?.expect(&[200])?;
        // Another group of the issuer does not concern her. What made her a member of this one does.
        let others = documents.replace("groups: [{", "groups: [{name: others, claims: {teams: others}}, {");
        root.apply(&others).await?;
        bearer.manifest("payments/app", "v1").await?.expect(&[200])?;
        root.apply(&others.replace("teams: payments", "teams: none")).await?;
        bearer.manifest("payments/app", "v1").await?.expect(&[401])?;
        root.apply(&others).await?;
        bearer.manifest("payments/app", "v1").await?.expect(&[200])?;
        let said = root.delete("/api/v1/documents/issuer/corp").await?.expect(&[200])?.text();
        ensure!(said.contains("access/default: rules[1].who: this rule names users of the issuer corp"), "{said}");
        bearer.manifest("payments/app", "v1").await?.expect(&[401])?;
        alice.get("/v2/").await?.expect(&[401, 429])?;

        root.apply(&others).await?;
        alice.get("/v2/").await?.expect(&[200])?;
        want(root, Method::POST, "/api/v1/revocations", &[], r#"{"user": "corp/alice"}"#, &[200]).await?;
        let refused = alice.get("/v2/").await?.expect(&[401])?;
        ensure!(refused.text().contains("was revoked"), "{}", refused.text());

        // This is an access token of the client `alice`, which an issuer for people must not take for the person.
        root.apply(&others.replace("groups: [{", "login: {}\ngroups: [{")).await?;
        let refused = alice.get("/v2/").await?.expect(&[401])?;
        ensure!(refused.text().contains("another client"), "{}", refused.text());
        Ok(())
    })
}

#[test]
#[ignore = "needs test tools"]
fn an_issuer_may_have_a_private_authority() -> Result<()> {
    let [program] = tools::find([issuer::PROGRAM])?;
    on_protected_with(&[], async |cluster, root| {
        let folder = tempfile::tempdir()?;
        let own = Files::make(&folder.path().join("own"))?;
        let other = Files::make(&folder.path().join("other"))?;
        let issuer = Issuer::start(program, Some(&own)).await?;
        // The last step shows that keys are no longer trusted once their authority is removed.
        for (authority, status) in [(Some(&other), 503), (Some(&own), 200), (None, 503)] {
            let mut document = json!({"kind": "issuer", "name": "corp", "url": issuer.url, "audience": AUDIENCE});
            if let Some(files) = authority {
                document["ca"] = fs::read_to_string(&files.authority)?.into();
            }
            root.apply(&document.to_string()).await?;
            let alice = cluster.client().logged_in("anything", &issuer.token(AUDIENCE).await?);
            let said = alice.get("/token?service=x").await?.expect(&[status])?.text();
            ensure!(status == 200 || said.contains("certificate") || said.contains("TLS"), "{said}");
        }
        ensure!(issuer.fetches()? > 0, "the nodes sent no User-Agent");
        Ok(())
    })
}

async fn refuses_forged_tokens(cluster: &Cluster, issuer: &Issuer, valid: &str) -> Result<()> {
    let header = |algorithm: &str, key: &str| json!({"alg": algorithm, "kid": key});
    let head: Value =
        serde_json::from_slice(&BASE64_URL_SAFE_NO_PAD.decode(valid.split('.').next().context("a header")?)?)?;
    let key = head["kid"].as_str().context("a key")?;
    let other_audience = issuer.token("https://other.example").await?;
    for (number, (password, said)) in [
        (other_audience, "not issued for the audience"),
        (forged(valid, &header("none", key), |_| {})?, "is invalid"),
        (forged(valid, &header("HS256", key), |_| {})?, "HS256, which is not supported"),
        (forged(valid, &header("ES256", key), |_| {})?, "is invalid"),
        (forged(valid, &header("PS256", key), |_| {})?, "is invalid"),
        (forged(valid, &head, |claims| claims["sub"] = json!("root"))?, "is invalid"),
        (
            forged(valid, &head, |claims| claims["iss"] = json!("https://evil.example"))?,
            "issuer is unknown here: https://evil.example",
        ),
    ]
    .into_iter()
    .enumerate()
    {
        // Failures are counted for each name.
        let client = cluster.client().only(0).logged_in(&format!("client-{number}"), &password);
        let refused = client.get("/v2/").await?.expect(&[401])?;
        ensure!(refused.text().contains(said), "{said}: {}", refused.text());
    }
    let before = issuer.fetches()?;
    let began = Instant::now();
    let forged = forged(valid, &header("RS256", "invented"), |_| {})?;
    let mallory: Client = cluster.client().only(1).logged_in("mallory", &forged);
    let tries = futures::stream::iter(0..FORGED).map(|_| mallory.get("/v2/")).buffer_unordered(32);
    let statuses = tries.map(|tried| tried.map(|reply| reply.status)).collect::<Vec<_>>().await;
    for status in statuses {
        ensure!([401, 429].contains(&status?), "an invented key was accepted");
    }
    let fetches = issuer.fetches()? - before;
    // A node fetches them at most every ten seconds.
    ensure!(fetches as u64 <= 2 + began.elapsed().as_secs() / 10, "the keys were fetched {fetches} times");
    Ok(())
}

const ROLE: &str = "
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: pusher, namespace: payments}
rules: [{apiGroups: [flotilla], resources: [repositories], verbs: [pull, push]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: pusher, namespace: payments}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: pusher}
subjects: [{kind: ServiceAccount, name: deployer, namespace: prod}]
";

/// An operator that may do everything in `payments`, and what the chart's `podsMayPull` grants for `shared`.
const WILDCARD: &str = "
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: operator, namespace: payments}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cluster-admin}
subjects: [{kind: ServiceAccount, name: operator, namespace: prod}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: pods, namespace: payments}
rules: [{apiGroups: [flotilla], resources: [repositories], resourceNames: [shared], verbs: [pull]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: pods, namespace: payments}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: pods}
subjects: [{kind: Group, name: 'system:serviceaccounts'}]
";

#[test]
#[ignore = "needs test tools"]
fn service_accounts_log_in_and_get_permissions_from_roles() -> Result<()> {
    let programs = tools::find(["etcd", "kube-apiserver", "kubectl"])?;
    let mut kubernetes = block_on(Kubernetes::start(programs))?;
    let kubeconfig = kubernetes.kubeconfig().display().to_string();
    on_protected_with(&["--kubeconfig", &kubeconfig], async |cluster, root| {
        let kubectl = async |arguments: &[&str], input: &str| {
            let said = kubernetes.kubectl_with(arguments, input).await?;
            ensure!(said.done, "{arguments:?}: {}", said.err);
            Ok(said.out)
        };
        for namespace in ["prod", "payments"] {
            kubectl(&["create", "namespace", namespace], "").await?;
        }
        kubectl(&["create", "serviceaccount", "deployer", "-n", "prod"], "").await?;
        kubectl(&["apply", "-f", "-"], ROLE).await?;
        let create = ["create", "token", "deployer", "-n", "prod"];
        let password = kubectl(&[&create[..], &["--audience", "flotilla"]].concat(), "").await?;
        let for_the_api_server = kubectl(&create, "").await?;
        let deployer = cluster.client().logged_in("x", &password);

        let image = Image::random(&mut rand::rng(), &[2_000]);
        deployer.push("payments/app", "v1", &image, Way::Put).await?;
        let history = root.get("/api/v1/repositories/payments/app/tags/v1/history").await?.expect(&[200])?.json();
        ensure!(history["history"][0]["actor"] == "serviceaccount:prod/deployer", "{history}");
        deployer.delete(&format!("/v2/payments/app/manifests/{}", image.digest)).await?.expect(&[403])?;
        root.push("team/app", "v1", &image, Way::Put).await?;
        deployer.manifest("team/app", "v1").await?.expect(&[403])?;
        let rules = "kind: access\nrules: [{who: ['serviceaccount:prod/*'], may: pull, repositories: ['team/**']}]";
        root.apply(rules).await?;
        deployer.manifest("team/app", "v1").await?.expect(&[200])?;
        let refused = cluster.client().logged_in("y", &for_the_api_server).get("/v2/").await?.expect(&[401])?;
        ensure!(refused.text().contains("audience"), "{}", refused.text());

        kubectl(&["create", "serviceaccount", "operator", "-n", "prod"], "").await?;
        kubectl(&["apply", "-f", "-"], WILDCARD).await?;
        let password = kubectl(&["create", "token", "operator", "-n", "prod", "--audience", "flotilla"], "").await?;
        let operator = cluster.client().logged_in("x", &password);
        root.push("payments/shared", "v1", &image, Way::Put).await?;
        operator.manifest("payments/shared", "v1").await?.expect(&[200])?;
        operator.manifest("team/app", "v1").await?.expect(&[200])?;
        operator.manifest("payments/app", "v1").await?.expect(&[403])?;
        operator.post("/v2/payments/shared/blobs/uploads/").await?.expect(&[403])?;
        operator.delete("/v2/payments/shared/manifests/v1").await?.expect(&[403])?;

        // docker checks each layer after its upload, also one that only a deleted image has.
        let deleted = Image::random(&mut rand::rng(), &[2_000]);
        root.push("payments/shared", "deleted", &deleted, Way::Put).await?;
        root.delete(&format!("/v2/payments/shared/manifests/{}", deleted.digest)).await?.expect(&[202])?;
        deployer.push_blob("payments/shared", &deleted.blobs[1], Way::Put).await?;
        let layer = format!("/v2/payments/shared/blobs/{}", sha256(&deleted.blobs[1]));
        deployer.head(&layer).await?.expect(&[200])?;
        operator.head(&layer).await?.expect(&[404])?;

        // A rollout causes one question and its check for wildcards, and does not use up those of its account.
        let questions = || Ok::<_, anyhow::Error>(kubernetes.audit_log()?.matches("/subjectaccessreviews").count());
        root.push("payments/new", "v1", &image, Way::Put).await?;
        let before = questions()?;
        let machine = deployer.only(0);
        for pulled in futures::future::join_all((0..60).map(|_| machine.manifest("payments/new", "v1"))).await {
            pulled?.expect(&[200])?;
        }
        ensure!(questions()? - before <= 2, "{} questions", questions()? - before);

        // Logins and access rules need no answer from the API server, and nobody else waits for it.
        kubernetes.hang()?;
        deployer.manifest("team/app", "v1").await?.expect(&[200])?;
        let refused = deployer.manifest("other/app", "v1").await?.expect(&[503])?;
        ensure!(refused.text().contains("Kubernetes") && refused.header("retry-after").is_some(), "{}", refused.text());
        root.manifest("team/app", "v1").await?.expect(&[200])?;
        Ok(())
    })
}
