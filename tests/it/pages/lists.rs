//! The list of repositories, and the page of one.

use anyhow::{Result, ensure};
use chaos_tests::client::{Client, Method, Way};
use chaos_tests::cluster::Options;
use chaos_tests::image::{Image, OCI_INDEX, OCI_MANIFEST, descriptor};
use serde_json::json;

use super::search::shows;
use super::{neighbour, page};
use crate::fixture::{has, on_cluster, on_cluster_with};
use crate::tags::put_tags;

#[test]
fn the_release_follows_every_change_of_the_tags() -> Result<()> {
    on_cluster(async |cluster| {
        let client = cluster.client();
        let image = Image::random(&mut rand::rng(), &[100]);
        let release_is = async |tag: &str| {
            let list = page(&client, "/?path=lists/deep&sort=pulls", 200).await?;
            ensure!(list.contains(&format!("/lists/deep/app?image={tag}\"")), "{tag}: {list}");
            let own = page(&client, "/ui/repositories/lists/deep/app", 200).await?;
            ensure!(own.contains(&format!("/lists/deep/app:{tag}<")) && own.contains(">1 image<"), "{tag}: {own}");
            anyhow::Ok(())
        };
        // All tags are for one image, so none of these changes the size of the repository.
        for (pushed, release) in
            [("7e41a2b", "7e41a2b"), ("v2.0.0-rc.1", "v2.0.0-rc.1"), ("v1.12.0", "v1.12.0"), ("1234567", "v1.12.0")]
        {
            client.push("lists/deep/app", pushed, &image, Way::Put).await?;
            release_is(release).await?;
        }
        for (pushed, release) in [("1.13.0-login", "v1.12.0"), ("2026.12.10", "v1.12.0"), ("2026.12.9", "2026.12.10")] {
            client.push("lists/deep/app", pushed, &image, Way::Put).await?;
            release_is(release).await?;
        }
        for tag in ["1.13.0-login", "2026.12.9", "2026.12.10"] {
            client.delete(&format!("/v2/lists/deep/app/manifests/{tag}")).await?.expect(&[202])?;
        }
        client.delete("/v2/lists/deep/app/manifests/v1.12.0").await?.expect(&[202])?;
        release_is("v2.0.0-rc.1").await?;
        let own = page(&client, "/ui/repositories/lists/deep/app", 200).await?;
        ensure!(own.contains("?image=1234567\"") && !own.contains("?image=v1.12.0\""), "{own}");

        client.delete("/api/v1/repositories/lists/deep/app").await?.expect(&[200])?;
        let deleted = page(&client, "/ui/repositories/lists/deep/app", 200).await?;
        ensure!(deleted.contains("This repository was deleted"), "{deleted}");
        let listed = page(&client, "/?deleted", 200).await?;
        ensure!(listed.contains(">lists/deep/app<"), "{listed}");
        Ok(())
    })
}

#[test]
fn a_path_has_the_repository_with_its_name() -> Result<()> {
    on_cluster(async |cluster| {
        let client = cluster.client();
        let image = Image::random(&mut rand::rng(), &[100]);
        for repository in ["namesake", "namesake/app", "namesakes/app"] {
            client.push(repository, "v1", &image, Way::Put).await?;
        }
        let list = page(&client, "/?path=namesake", 200).await?;
        ensure!(list.contains(">namesake</a>") && list.contains(">namesake (2)<"), "{list}");
        ensure!(list.contains("2 repositories") && !list.contains("namesakes/app"), "{list}");

        let found = page(&client, &format!("/?path=namesakes&search={}", image.digest), 200).await?;
        ensure!(found.contains(&format!("/namesakes/app?image={}", image.digest)), "{found}");
        ensure!(found.contains("1 repository") && !found.contains("Not all"), "{found}");
        Ok(())
    })
}

async fn next_page(client: &Client, path: &str) -> Result<String> {
    neighbour(&page(client, path, 200).await?, "next")
}

#[test]
fn pages_do_not_shift_when_somebody_pushes_or_deletes() -> Result<()> {
    on_cluster_with(Options { nodes: 1, ..Options::default() }, async |cluster| {
        let client = cluster.client();
        let image = Image::random(&mut rand::rng(), &[100]);
        client.push("app", "1.0", &image, Way::Put).await?;
        let push = async |minor: u32| {
            let tag = format!("1.{minor}");
            client.put_manifest("app", &tag, OCI_MANIFEST, image.variant(&tag).manifest).await?.expect(&[201])
        };
        for minor in 1..52 {
            push(minor).await?;
            client.push_blob(&format!("other/{minor:02}"), &image.blobs[1], Way::Put).await?;
        }
        let by_push = next_page(&client, "/ui/repositories/app").await?;
        let by_version = next_page(&client, "/ui/repositories/app?sort=version").await?;
        let second = ["?image=1.1\"", "?image=1.0\"", "!?image=1.2\""];
        push(52).await?;
        for next in [&by_push, &by_version] {
            shows(&client, next, &second).await?;
        }
        for tag in ["1.52", "1.30", "1.2"] {
            client.delete(&format!("/v2/app/manifests/{tag}")).await?.expect(&[202])?;
        }
        for next in [&by_push, &by_version] {
            shows(&client, next, &[&second[..], &["49 to 50 of 50"]].concat()).await?;
        }

        let by_name = next_page(&client, "/").await?;
        client.push("another", "1", &image, Way::Put).await?;
        shows(&client, &by_name, &["52 to 53 of 53", ">other/50<", "!>other/49<"]).await?;
        shows(&client, "/?after=nonsense", &["1 to 50 of 53"]).await
    })
}

#[test]
fn every_tag_platform_and_untagged_image_can_be_reached() -> Result<()> {
    on_cluster(async |cluster| {
        let client = cluster.client();
        let own = "/ui/repositories/reached/app";
        let deletion = |image: &Image| format!("delete-images/reached/app?images={}", image.digest.replace(':', "%3A"));
        let command = format!("RUN {} --the-end", "make ".repeat(100));
        let config = json!({"os": "linux", "architecture": "amd64", "history": [{"created_by": command}]});
        let image = Image::of(config.to_string().into(), vec!["reached".into()]);
        let replaced = Image::random(&mut rand::rng(), &[5 << 10]);
        for pushed in [&replaced, &image] {
            client.push("reached/app", "latest", pushed, Way::Put).await?;
        }
        let delete = deletion(&replaced);
        let wanted =
            [delete.as_str(), "Last tagged latest", " KiB<", ">1 image<", &format!("!?image={}", image.digest)];
        shows(&client, &format!("{own}?untagged"), &wanted).await?;
        shows(&client, &format!("{own}?image={}", replaced.digest), &[&delete]).await?;
        shows(&client, &format!("{own}?image=latest&tab=layers"), &["Show all", "--the-end"]).await?;
        let name = format!("reached/app@{:.19}", replaced.digest);
        shows(&client, &format!("{own}?image=latest&with={name}"), &["What differs between"]).await?;

        put_tags(&client, "reached/app", &image.digest, 60).await?;
        let tags = format!("{own}?image={}&tab=tags", image.digest);
        let delete = deletion(&image);
        shows(&client, own, &[&format!("{}\">51 other tags<", tags.replace('&', "&amp;")), "Filter by tag", &delete])
            .await?;
        shows(&client, &format!("{own}?image=latest"), &["All tags"]).await?;
        shows(&client, &next_page(&client, &tags).await?, &["51 to 61 of 61 tags", "?image=latest\""]).await?;
        shows(&client, &format!("{tags}&tags=t0005"), &[">10 tags<", "?image=t00059\""]).await?;

        let entry = |number: u32| {
            let mut entry = descriptor(OCI_MANIFEST, &image.manifest);
            entry["platform"] = json!({"os": "linux", "architecture": format!("arch{number}")});
            entry
        };
        let index =
            json!({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": Vec::from_iter((0..52).map(entry))});
        client.put_manifest("reached/app", "all", OCI_INDEX, index.to_string().into()).await?.expect(&[201])?;
        let next = next_page(&client, &format!("{own}?image=all&tab=layers")).await?;
        shows(&client, &next, &["51 to 52 of 52", ">linux/arch51<", "!>linux/arch49<"]).await
    })
}

#[test]
fn a_name_may_begin_like_a_host_or_like_a_route() -> Result<()> {
    on_cluster(async |cluster| {
        let client = cluster.client();
        let image = Image::random(&mut rand::rng(), &[100]);
        for repository in ["my.team/dotted", "other/dotted"] {
            client.push(repository, "v1", &image, Way::Put).await?;
        }
        for form in ["/?search", "/ui/search?only=repositories&q"] {
            let found = page(&client, &format!("{form}=my.team/dotted"), 200).await?;
            ensure!(found.contains(">my.team/dotted</a>") && !found.contains("other/dotted"), "{found}");
            let found = page(&client, &format!("{form}=r.example/other/dotted"), 200).await?;
            ensure!(found.contains(">other/dotted</a>"), "{found}");
        }
        let open = async |path: &str| client.send(Method::GET, path, &[("accept", "text/html")], "".into()).await;
        for name in ["api/gateway", "ui/kit", "login/service"] {
            let reply = open(&format!("/{name}:v1")).await?.expect(&[303])?;
            has(&reply, "location", &format!("/ui/repositories/{name}?image=v1"))?;
        }
        open("/api/v1/none").await?.expect(&[404])?;
        Ok(())
    })
}
