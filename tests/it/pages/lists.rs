//! The list of repositories, and the page of one.

use anyhow::{Result, ensure};
use chaos_tests::client::Way;
use chaos_tests::image::Image;

use super::page;
use crate::fixture::on_cluster;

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
