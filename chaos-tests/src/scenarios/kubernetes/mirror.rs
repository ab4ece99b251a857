//! Worker nodes that use the registry as a mirror, and can reach the origin, do not get what the mirror withholds.

use std::net::SocketAddr;

use anyhow::{Context as _, ensure};
use serde_json::json;

use super::installation::{Installation, REGISTRY};
use super::models::restart_with_containerd_2;
use super::{SOON, webhooks};
use crate::client::Way;
use crate::distribution::Distribution;
use crate::machines::{Machine, images};
use crate::scenarios::say;
use crate::tools;
use crate::wait::with_retries;

/// A namespace that the webhooks leave out.
const UNCHECKED: &str = "kube-system";

const ACCESS: &str = "kind: access\nrules: [{who: [anonymous], may: pull, repositories: ['hub/**']}]";

pub(super) async fn mirror(on: &Installation) -> anyhow::Result<()> {
    let [distribution] = tools::find(["docker-registry"])?;
    let [second_version, first_version, spare] = [0, 1, 2].map(|number| &on.cluster.all[number]);
    say("a machine gets containerd 2", restart_with_containerd_2(second_version)).await?;
    let mut origin =
        Distribution::at(&distribution, &on.cluster.path("origin"), SocketAddr::new(on.cluster.address, 5001))?;
    origin.start().await?;
    let mut digest = String::new();
    for tag in ["runs", "good", "bad", "late", "new"] {
        let image = images::sleeper(tag)?;
        origin.client().push("app", tag, &image, Way::Put).await?;
        digest = image.digest;
    }
    let login = on.install("admission.enabled=true").await?;
    webhooks::enforce(on, &login).await?;
    for machine in &on.cluster.all {
        add_mirror(machine, &origin.url).await?;
    }
    let run =
        async |machine: &Machine, tag: &str| on.run_image(UNCHECKED, machine, &format!("hub.example/app:{tag}")).await;
    let starts = async |machine: &Machine, tag: &str| run(machine, tag).await?.map_err(anyhow::Error::msg);
    say("without an upstream, a machine asks the origin", starts(spare, "runs")).await?;

    let configure = async |min_age: &str| {
        let upstream =
            json!({"images": "hub.example/**", "repositories": "hub/**", "url": origin.url, "min_age": min_age});
        login.client.apply(&json!({"kind": "settings", "upstreams": [upstream]}).to_string()).await
    };
    login.client.apply(ACCESS).await?;
    configure("0s").await?;
    starts(spare, "good").await?;
    on.flotilla(&["block", "hub.example/app:bad", "--reason=malware", "--yes"]).await?;
    // The tag moves on while its first version still runs.
    origin.client().push("app", "runs", &images::sleeper("moved")?, Way::Put).await?;
    configure("7d").await?;
    for machine in [first_version, second_version] {
        for (tag, reason) in [("bad", "malware"), ("new", "min_age is")] {
            let said = run(machine, tag).await?.err().with_context(|| format!("{tag} runs on {}", machine.name))?;
            println!("{} does not start {tag}: {said}", machine.name);
            ensure!(said.contains(reason), "the reason is missing");
        }
        say("what is cached still starts", starts(machine, "good")).await?;
        say("what runs elsewhere still starts", starts(machine, "runs")).await?;
    }
    let by_digest = on.run_image("default", spare, &format!("hub.example/app@{digest}")).await;
    ensure!(by_digest.as_ref().is_err_and(|error| error.to_string().contains("too new")), "{by_digest:?}");

    on.kubectl(&["delete", "statefulset/flotilla"]).await?;
    with_retries(SOON, "the nodes are gone", async || on.has_no_pods("flotilla").await).await?;
    for machine in [first_version, second_version] {
        say("while the registry is down, a machine asks the origin", starts(machine, "late")).await?;
    }
    Ok(())
}

/// Gives `hub.example` the hosts that `node-setup` has written for the registry itself. It would expect HTTPS at the origin.
async fn add_mirror(machine: &Machine, origin: &str) -> anyhow::Result<()> {
    let script = format!(
        "cd /etc/containerd/certs.d && cp -r '{REGISTRY}' new && \
         sed -i -e '/^#/d' -e 's|^server = .*|server = \"{origin}\"|' new/hosts.toml && mv new hub.example"
    );
    machine.run(&script).await.map(drop)
}
