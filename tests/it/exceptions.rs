//! Exceptions to the rules of a policy, and what operators are told before pods are denied, under a real API server.

use std::time::{Duration, SystemTime};

use anyhow::{Result, ensure};
use chaos_tests::cluster::Options;
use chaos_tests::kubernetes::Kubernetes;
use chaos_tests::signing::{BUNDLE, Key, attach};
use chaos_tests::tools;
use chaos_tests::wait::until_ok;
use serde_json::json;

use crate::cosign::call_node;
use crate::fixture::{SOON, block_on, on_cluster_with, push_small, succeeds};
use crate::problems::Views;

const SCAN: &str = "https://cosign.sigstore.dev/attestation/vuln/v1";
const OPERATOR: &str = "--as=system:serviceaccount:db:operator";

fn in_days(days: i32) -> String {
    let now = SystemTime::now();
    let span = Duration::from_hours(24) * days.unsigned_abs();
    humantime::format_rfc3339_seconds(if days < 0 { now - span } else { now + span }).to_string()
}

fn policy(exceptions: &str) -> String {
    format!(
        "kind: policy\nname: all\nmode: enforce\ndefault: approve\nunpinned: [db/operator]\nrules:\n\
         - name: scanned\n  images: ['**']\n  verb: {{require: {{attested: {{type: vuln, by: [ci], max_age: 8d}}}}}}\n  \
         except: [{exceptions}]\n"
    )
}

#[test]
#[ignore = "needs test tools"]
fn exceptions_apply_until_they_end_and_are_reported_like_expiring_attestations() -> Result<()> {
    let programs = tools::find(["etcd", "kube-apiserver", "kubectl"])?;
    let kubernetes = block_on(Kubernetes::start(programs))?;
    let kubectl = async |arguments: &str| kubernetes.kubectl(&arguments.split(' ').collect::<Vec<_>>()).await;
    let kubeconfig = kubernetes.kubeconfig().display().to_string();
    on_cluster_with(
        Options { nodes: 1, webhooks: true, ..Options::with_args(["--kubeconfig", &kubeconfig]) },
        async |cluster| {
            let client = cluster.client();
            let views = Views::of(cluster);
            let key = Key::new()?;
            let app = push_small(cluster, "app", "v1").await?.0.digest;
            let sidecar = push_small(cluster, "mesh", "v1").await?.0.digest;
            let other = push_small(cluster, "mesh", "dev").await?.0.digest;
            let scan = async |days| {
                let bundle = key.bundle(&app, SCAN, &json!({"metadata": {"scanFinishedOn": in_days(days)}}))?;
                attach(&client, "app", Some(&app), BUNDLE, &bundle).await
            };
            scan(-7).await?;
            let mesh = |days| {
                format!("{{images: ['reg.example/mesh:v*'], reason: not scanned yet, until: {}}}", in_days(days))
            };
            let first = policy(&format!("{}, {{namespaces: [gone]}}", mesh(3)));
            client
                .apply(&format!("kind: settings\nregistry_names: [reg.example]\n---\n{}---\n{first}", key.signer("ci")))
                .await?;
            call_node(&kubernetes, cluster, 0).await?;
            let run = async |name: &str, image: &str| {
                kubectl(&format!("run {name} --image=reg.example/{image} -o=jsonpath={{.spec.containers[0].image}}"))
                    .await
            };
            until_ok(SOON, "both webhooks are called", async || {
                ensure!(run("a --dry-run=server", "mesh:dev").await?.err.contains("denied"));
                ensure!(run("a --dry-run=server", "mesh:v1").await?.out.contains('@'));
                Ok(())
            })
            .await?;
            ensure!(run("app", "app:v1").await?.done && run("sidecar", "mesh:v1").await?.done);
            ensure!(!run("liar", &format!("mesh:v1@{other}")).await?.done, "the tag has never named this digest");

            ensure!(
                kubectl("create clusterrolebinding operator --clusterrole=cluster-admin --serviceaccount=db:operator")
                    .await?
                    .done
            );
            until_ok(SOON, "the operator creates a pod", async || {
                let said = run(&format!("db --dry-run=server {OPERATOR}"), "app:v1").await?;
                ensure!(said.out == "reg.example/app:v1", "{} {}", said.out, said.err);
                Ok(())
            })
            .await?;
            let explain = ["policy", "explain", "reg.example/app:v1", "-n", "default", "--created-by", "db/operator"];
            ensure!(succeeds(cluster, &explain).await?.contains("exception: policy all, unpinned for db/operator"));

            until_ok(SOON, "the pods are listed", async || {
                let said = succeeds(cluster, &["running"]).await?;
                let marks =
                    ["(not scanned yet)", "expires within 2d", "No image needs policy all, rule scanned, except[1]."];
                ensure!(marks.iter().all(|mark| said.contains(mark)), "{said}");
                Ok(())
            })
            .await?;
            views.show(cluster, "exception_ending", "ends soon").await?;
            views.show(cluster, "exception_unused", "except[1]").await?;
            views.show(cluster, "attestation_expiring", "reg.example/app:v1").await?;

            scan(0).await?;
            client.apply(&policy(&mesh(30))).await?;
            succeeds(cluster, &["running"]).await?;
            for problem in ["exception_ending", "exception_unused", "attestation_expiring"] {
                views.lose(cluster, problem).await?;
            }

            client
                .apply(&format!(
                    "{{kind: block, name: mesh, image: 'reg.example/mesh:v1', reason: bad, digests: ['{sidecar}']}}"
                ))
                .await?;
            ensure!(run("blocked", "mesh:v1").await?.err.contains("it is blocked"), "no exception lifts a block");
            succeeds(cluster, &["delete", "block/mesh", "--yes"]).await?;
            client.apply(&policy(&mesh(-1))).await?;
            ensure!(run("late", "mesh:v1").await?.err.contains("it has no attestation"));
            let said = succeeds(cluster, &["policy", "explain", "reg.example/mesh:v1", "-n", "default"]).await?;
            ensure!(said.contains("ended exception: policy all, rule scanned, except[0]"), "{said}");
            views.show(cluster, "exception_ending", "has ended").await
        },
    )
}
