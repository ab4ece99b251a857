//! Web pages: what they show, to whom, and that nothing in an image becomes part of a page.

mod actions;
mod administration;
mod compare;
mod image;
mod lists;
mod search;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use chaos_tests::client::{Client, Method, Way};
use chaos_tests::image::{Image, OCI_MANIFEST, sha256};
use chaos_tests::wait::until_ok;
use serde_json::json;

use crate::access::on_protected_with;
use crate::fixture::{SOON, add, has, on_cluster};
use crate::tags::put_tags;

/// The text of a page.
async fn page(client: &Client, path: &str, status: u16) -> Result<String> {
    let reply = client.get(path).await?.expect(&[status])?;
    has(&reply, "content-type", "text/html; charset=utf-8")?;
    let policy = reply.header("content-security-policy").unwrap_or_default();
    ensure!(policy.starts_with("default-src 'none'; style-src 'self'; script-src 'self'"), "{path}: {policy}");
    Ok(reply.text())
}

/// The address of the `next` or the `prev` page of the first list that has one.
fn neighbour(text: &str, relation: &str) -> Result<String> {
    let (_, link) =
        text.split_once(&format!("rel=\"{relation}\" href=\"")).with_context(|| format!("{relation}: {text}"))?;
    Ok(link.split(['"', '#']).next().unwrap_or_default().replace("&amp;", "&"))
}

#[test]
fn images_are_found_and_described_on_every_node() -> Result<()> {
    on_cluster(async |cluster| {
        let config = json!({"os": "linux", "architecture": "arm64", "history": [{"created_by": "RUN <b>make</b>"}]});
        let image = Image::of(Bytes::from(config.to_string()), vec![Bytes::from("pages")]);
        let client = cluster.client();
        client.push("browser/app", "v1", &image, Way::Put).await?;
        let index = json!({
            "schemaVersion": 2, "mediaType": "application/vnd.oci.image.index.v1+json",
            "annotations": {"title": "<script>alert(1)</script>"},
            "manifests": [{
                "mediaType": OCI_MANIFEST, "digest": image.digest, "size": image.manifest.len(),
                "platform": {"os": "linux", "architecture": "arm64"},
            }],
        })
        .to_string();
        let kind = "application/vnd.oci.image.index.v1+json";
        client.put_manifest("browser/app", "latest", kind, index.clone().into()).await?.expect(&[201])?;
        for node in cluster.nodes() {
            let client = cluster.client_of(node);
            let found = page(&client, "/?search=BROWSER", 200).await?;
            ensure!(found.contains("/ui/repositories/browser/app\"") && found.contains("1 repository"), "{found}");
            let tags = page(&client, "/ui/repositories/browser/app", 200).await?;
            ensure!(tags.contains("?image=latest\"") && tags.contains("linux/arm64"), "{tags}");
            let latest = page(&client, "/ui/repositories/browser/app?image=latest&tab=configuration", 200).await?;
            ensure!(latest.contains("&lt;script&gt;alert(1)") && !latest.contains("<script>"), "{latest}");
            let latest = page(&client, "/ui/repositories/browser/app?image=latest&tab=history", 200).await?;
            ensure!(latest.contains(&sha256(index.as_bytes())) && latest.contains("History of latest"), "{latest}");
            let layers = format!("/ui/repositories/browser/app?image={}&tab=layers", image.digest);
            let image = page(&client, &layers, 200).await?;
            ensure!(image.contains("RUN &lt;b&gt;make") && image.contains("linux/arm64"), "{image}");
            let compared = page(&client, "/ui/repositories/browser/app?image=latest&with=v1", 200).await?;
            ensure!(compared.contains("linux/arm64 is the same"), "{compared}");
            let cluster = page(&client, "/ui/cluster", 200).await?;
            ensure!(cluster.contains("n1") && cluster.contains("n3") && cluster.contains("Leader"), "{cluster}");
            ensure!(cluster.contains("Manifests pushed in the last hour") && cluster.contains("<rect"), "{cluster}");
            ensure!(cluster.contains("The charts begin when a node starts: n1 ("), "{cluster}");
            for missing in ["?image=v9", "?image=v9&with=v1", "?image=%3Cb%3E"] {
                let none = page(&client, &format!("/ui/repositories/browser/app{missing}"), 404).await?;
                ensure!(none.contains("Not found") && !none.contains("<b>"), "{none}");
            }
        }
        // An index can differ in one platform only.
        let push = async |tag: &str, manifests: &[(&str, &Image)]| {
            let manifests = manifests.iter().map(|(architecture, image)| {
                json!({
                    "mediaType": OCI_MANIFEST, "digest": image.digest, "size": image.manifest.len(),
                    "platform": {"os": "linux", "architecture": architecture},
                })
            });
            let index = json!({"schemaVersion": 2, "mediaType": kind, "manifests": manifests.collect::<Vec<_>>()});
            client.put_manifest("browser/app", tag, kind, index.to_string().into()).await?.expect(&[201])
        };
        let other = Image::random(&mut rand::rng(), &[2_000]);
        client.push("browser/app", "other", &other, Way::Put).await?;
        push("two", &[("amd64", &image), ("arm64", &image)]).await?;
        push("changed", &[("amd64", &image), ("arm64", &other)]).await?;
        let compared = page(&client, "/ui/repositories/browser/app?image=two&with=changed", 200).await?;
        ensure!(compared.contains("linux/amd64 is the same") && compared.contains("</a> differs"), "{compared}");
        ensure!(compared.contains("Layers of linux/arm64"), "{compared}");

        client.delete("/v2/browser/app/manifests/changed").await?.expect(&[202])?;
        let deleted = page(&client, "/ui/repositories/browser/app?image=changed", 200).await?;
        ensure!(
            deleted.contains("was deleted") && deleted.contains("flotilla tag rollback browser/app:changed"),
            "{deleted}"
        );

        page(&client, "/ui/repositories/browser/none?deleted", 404).await?;
        let listed = page(&client, "/ui/repositories/browser/app?deleted", 200).await?;
        ensure!(listed.contains("?image=changed\"") && !listed.contains("?image=two\""), "{listed}");

        // Images for one platform each, as docker builds them.
        let arm = Image::random(&mut rand::rng(), &[1_000]);
        let amd = Image::random(&mut rand::rng(), &[3_000]);
        for (tag, architecture, image) in [("arm", "arm64", &arm), ("amd", "amd64", &amd)] {
            client.push("browser/app", tag, image, Way::Put).await?;
            push(&format!("only-{tag}"), &[(architecture, image)]).await?;
        }
        let compared = page(&client, "/ui/repositories/browser/app?image=only-arm&with=only-amd", 200).await?;
        ensure!(
            compared.contains("Layers of linux/arm64 and linux/amd64") && compared.contains("In only-arm:"),
            "{compared}"
        );

        // The newest image comes first, however many images and tags there are.
        for number in 0..50 {
            push(&format!("build-{number}"), &[(format!("arch{number}").as_str(), &arm)]).await?;
        }
        put_tags(&client, "browser/app", &arm.digest, 3000).await?;
        client.push("browser/app", "zzz", &amd, Way::Put).await?;
        let tags = page(&client, "/ui/repositories/browser/app", 200).await?;
        ensure!(tags.contains("/browser/app:v1<") && tags.contains("?image=zzz\""), "{tags}");
        ensure!(!tags.contains("Previous page"), "{tags}");
        let second = page(&client, &neighbour(&tags, "next")?, 200).await?;
        ensure!(!second.contains("Next page") && !second.contains("?image=zzz\""), "{second}");
        let first = page(&client, &neighbour(&second, "prev")?, 200).await?;
        ensure!(first.contains("?image=zzz\"") && first.contains("1 to 50 of"), "{first}");

        let start = page(&client, "/", 200).await?;
        let style =
            start.split('"').find(|part| part.starts_with("/ui/static/") && part.ends_with(".css")).unwrap_or_default();
        let style = client.get(style).await?.expect(&[200])?;
        has(&style, "content-type", "text/css; charset=utf-8")?;
        ensure!(start.len() + style.body.len() < 100_000, "{} bytes", start.len());
        let compressed =
            client.send(Method::GET, "/", &[("accept-encoding", "gzip")], "".into()).await?.expect(&[200])?;
        has(&compressed, "content-encoding", "gzip")?;
        ensure!(compressed.body.len() < start.len(), "{} bytes", compressed.body.len());
        let path = "/ui/repositories/browser/app?image=none";
        let error = client.send(Method::GET, path, &[("accept-encoding", "gzip")], "".into()).await?.expect(&[404])?;
        ensure!(error.text().contains("This repository has no image none"), "{}", error.text());
        Ok(())
    })
}

#[test]
fn pages_only_show_what_a_user_may_pull() -> Result<()> {
    on_protected_with(&[], async |cluster, root| {
        let image = Image::random(&mut rand::rng(), &[2_000]);
        for repository in ["team/app", "secret/app"] {
            root.push(repository, "v1", &image, Way::Put).await?;
        }
        let public = page(&cluster.client(), "/", 200).await?;
        ensure!(!public.contains("team/app"), "{public}");
        let reply = cluster.client().get("/ui/repositories/team/app").await?.expect(&[401])?;
        has(&reply, "www-authenticate", "Basic realm=\"Flotilla\", charset=\"UTF-8\"")?;
        for unknown in ["/ui", "/ui/secret/app"] {
            let text = page(&cluster.client(), unknown, 404).await?;
            ensure!(text.contains("There is no page at this address") && text.contains("href=\"/login\""), "{text}");
            ensure!(!text.contains("secret") && !text.contains("/ui/cluster"), "{text}");
        }
        let reader = cluster.client().logged_in("reader", &add(cluster, &["user", "add", "reader"]).await?);
        let found = page(&reader, "/", 200).await?;
        ensure!(found.contains("team/app") && !found.contains("secret") && !found.contains("/ui/cluster"), "{found}");
        let shown = page(&reader, "/ui/repositories/team/app?image=v1&tab=layers", 200).await?;
        ensure!(shown.contains("Layers") && !shown.contains(">Nodes<"), "{shown}");
        let shown = page(root, "/ui/repositories/team/app?image=v1&tab=layers", 200).await?;
        ensure!(shown.contains(">Nodes<"), "{shown}");
        page(&reader, "/ui/repositories/secret/app", 403).await?;
        page(&reader, "/ui/repositories/secret/app?image=v1", 403).await?;
        let refused = page(&reader, "/ui/cluster", 403).await?;
        ensure!(refused.contains("/login?not=user:reader"), "{refused}");
        page(&reader, "/login?not=user:reader", 401).await?;
        // A manifest of an unknown type may name any digest, but only shows what its repository has.
        let writer = cluster.client().logged_in("writer", &add(cluster, &["user", "add", "writer"]).await?);
        let config = json!({"os": "linux", "architecture": "s390x"}).to_string();
        let hidden = Image::of(Bytes::from(config.clone()), Vec::new());
        root.push("secret/app", "v2", &hidden, Way::Put).await?;
        let spy = json!({"config": {"digest": sha256(config.as_bytes()), "size": config.len()}}).to_string();
        writer.put_manifest("team/app", "spy", "application/vnd.x+json", spy.into()).await?.expect(&[201])?;
        let shown = page(&writer, "/ui/repositories/team/app?image=spy", 200).await?;
        ensure!(!shown.contains("s390x"), "{shown}");
        ensure!(page(root, "/", 200).await?.contains("secret/app"));
        for hidden in ["/ui/rules", "/ui/running", "/ui/audit"] {
            page(&reader, hidden, 403).await?;
        }
        let rules = page(root, "/ui/rules?who=user:reader&may=pull&repository=secret/app", 200).await?;
        ensure!(rules.contains("No: no rule of the document access allows it"), "{rules}");
        ensure!(rules.contains("access/default") && !rules.contains("password"), "{rules}");
        let versions = page(root, "/ui/rules?document=access/default", 200).await?;
        ensure!(versions.contains("Revision ") && versions.contains("kind: access"), "{versions}");
        page(root, "/ui/rules?document=user/reader", 403).await?;
        page(root, "/ui/rules?document=policy/none", 404).await?;
        let rules = page(root, "/ui/rules?who=reader&may=pull&repository=Team", 200).await?;
        ensure!(rules.contains(r#"class="mistake""#) && rules.contains("What may a client do?"), "{rules}");
        let rules = page(root, "/ui/rules?image=%3Cscript%3E&namespace=default", 200).await?;
        ensure!(rules.contains("&lt;script&gt;") && !rules.contains("<script>"), "{rules}");
        until_ok(SOON, "the refusal is recorded", async || {
            let refused = page(root, "/ui/audit?action=refused&who=user:reader&repository=&since=1h", 200).await?;
            ensure!(refused.contains("/ui/repositories/secret/app") && !refused.contains("user:writer"), "{refused}");
            Ok(())
        })
        .await
    })
}
