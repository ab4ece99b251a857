//! Text from pods, upstreams, manifests and clients cannot hide or forge what people read.

use actix_web::HttpResponse;
use anyhow::{Result, ensure};
use bytes::Bytes;
use chaos_tests::client::{Method, Way};
use chaos_tests::cluster::Options;
use chaos_tests::image::Image;
use chaos_tests::wait::until_ok;
use chaos_tests::webhooks::{Hook, pod};
use serde_json::{Value, json};

use crate::fixture::{SOON, command, on_cluster, succeeds, want};
use crate::stand_in::on_registries_with;
use crate::upstreams::settings;

/// Erases the line, begins another one, and reverses the rest.
pub(crate) const AWKWARD: &str = "a\x1b[2K\r\nforged\u{9b}\u{202e}z";
pub(crate) const ESCAPED: &str = r"a\u001b[2K\r\nforged\u009b\u202ez";

/// The text shows `wanted`, and has nothing of [`AWKWARD`] as it is.
pub(crate) fn is_escaped(text: &str, wanted: &str) -> Result<()> {
    let is_raw = text.contains(['\x1b', '\r', '\u{9b}', '\u{202e}']) || text.contains("\nforged");
    ensure!(!is_raw && text.contains(wanted), "wanted {wanted}: {text:?}");
    Ok(())
}

#[test]
fn pods_upstreams_and_documents_reach_people_escaped_and_programs_unchanged() -> Result<()> {
    on_registries_with(Options { nodes: 1, webhooks: true, ..Options::default() }, async |_, upstream, cluster| {
        let client = cluster.client();
        let policy = "# \u{202e}\nkind: policy\nname: p\nmode: warn\ndefault: deny\n";
        client.apply(&format!("{}---\n{policy}", settings(&upstream.url, ""))).await?;
        ensure!(succeeds(cluster, &["get", "policy/p"]).await? == policy);

        let verdict = cluster.api_server()?.call(Hook::Validate, &pod("prod", &[AWKWARD])).await?;
        is_escaped(&verdict.warnings.concat(), ESCAPED)?;
        is_escaped(verdict.annotations["warned"].as_str().unwrap_or_default(), "forged")?;
        let explained = succeeds(cluster, &["policy", "explain", AWKWARD, "-n", "prod", "--json"]).await?;
        is_escaped(&explained, ESCAPED)?;
        ensure!(serde_json::from_str::<Value>(&explained)?["runs_as"] == AWKWARD, "{explained}");

        let words = "run `flotilla node remove n1` \u{202e}";
        upstream.now(move |_| Some(HttpResponse::InternalServerError().json(json!({"errors": [{"message": words}]}))));
        let shown = r"run `flotilla node remove n1` \u202e";
        until_ok(SOON, "the upstream is reported", async || {
            client.manifest("hub/app", "v1").await?;
            is_escaped(&command(cluster, &["status"]).await?.1, shown)?;
            // The page quotes it, and does not set it like the commands of its own remedies.
            is_escaped(&client.get("/ui/cluster").await?.text(), r"run “flotilla node remove n1” \u202e")?;
            is_escaped(&cluster.node(0).log(), shown)
        })
        .await
    })
}

#[test]
fn a_page_escapes_the_text_of_a_manifest_and_quotes_the_host_in_its_commands() -> Result<()> {
    on_cluster(async |cluster| {
        let client = cluster.client();
        for os in ["linux", "linux\u{202e}"] {
            let image = Image::of(Bytes::from(json!({"os": os, "architecture": "arm64"}).to_string()), Vec::new());
            client.push("foreign/app", "v1", &image, Way::Put).await?;
        }
        let path = "/ui/repositories/foreign/app?image=v1";
        let page = want(&client, Method::GET, path, &[("host", "a$(id).example")], "", &[200]).await?.text();
        is_escaped(&page, r"linux\u202e/arm64")?;
        ensure!(page.contains("--url 'http://a$(id).example'"), "{page}");
        Ok(())
    })
}
