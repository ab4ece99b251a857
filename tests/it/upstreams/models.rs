//! AI models: ollama, oras, and ranges of a layer that is still being fetched.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::process::Command;

use actix_web::HttpResponse;
use actix_web::body::SizedStream;
use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use chaos_tests::client::Method;
use chaos_tests::cluster::Options;
use chaos_tests::image::{Image, random_bytes, sha256};
use chaos_tests::process::Process;
use chaos_tests::wait::until_ok;
use chaos_tests::{ports, tools};
use futures::future::try_join_all;
use futures::{StreamExt as _, stream};
use tokio::sync::watch;

use super::served::{header, serve, with_server};
use super::settings;
use crate::fixture::{SOON, succeeds};
use crate::stand_in::on_registries;

const MIB: usize = 1 << 20;

#[test]
fn ranges_far_into_a_layer_do_not_wait_for_its_download() -> Result<()> {
    with_server(Options::default(), async |server, cluster| {
        let client = cluster.client();
        client.apply(&settings(&server.url, "")).await?;
        for (repository, has_ranges) in [("hub/ranges", true), ("hub/whole", false)] {
            let image = Image::random(&mut rand::rng(), &[16 * MIB]);
            let layer = image.blobs[1].clone();
            let path = format!("/v2/{repository}/blobs/{}", sha256(&image.blobs[1]));
            // The download stands still after its first MiB until this is set.
            let (go_on, waits) = watch::channel(false);
            let whole = layer.clone();
            let release = go_on.clone();
            server.now(move |request| {
                let range = header(request, "range").strip_prefix("bytes=").and_then(|range| range.split_once('-'));
                if !request.path().contains("/blobs/") {
                    return Some(serve(&image, request));
                } else if let Some((first, last)) = range.filter(|_| has_ranges) {
                    let place = ("content-range", format!("bytes {first}-{last}/{}", whole.len()));
                    let part = whole.slice(first.parse::<usize>().ok()?..=last.parse::<usize>().ok()?);
                    return Some(HttpResponse::PartialContent().insert_header(place).body(part));
                } else if range.is_some() {
                    release.send_replace(true);
                }
                let mut waits = waits.clone();
                let rest = whole.slice(MIB..);
                let rest = async move { waits.wait_for(|go| *go).await.map(|_| rest).map_err(io::Error::other) };
                let body = stream::iter([Ok(whole.slice(..MIB))]).chain(stream::once(rest));
                Some(HttpResponse::Ok().body(SizedStream::new(whole.len() as u64, body)))
            });
            client.manifest(repository, "v1").await?.expect(&[200])?;
            let part = async |first: usize, end: usize| {
                let range = format!("bytes={first}-{}", end - 1);
                let part = client.send(Method::GET, &path, &[("range", &range)], Bytes::new()).await?.expect(&[206])?;
                ensure!(part.body == layer[first..end], "other bytes from {first} on");
                Ok(())
            };
            try_join_all((2..16).map(|number| part(number * MIB, (number + 1) * MIB))).await?;
            go_on.send_replace(true);
            part(100, 16 * MIB).await?;
        }
        Ok(())
    })
}

/// A model with one tensor of this many bytes.
fn gguf(bytes: usize) -> Vec<u8> {
    let text = |text: &str| [&(text.len() as u64).to_le_bytes()[..], text.as_bytes()].concat();
    let word = |number: u32| number.to_le_bytes().to_vec();
    let long = |number: u64| number.to_le_bytes().to_vec();
    let head = [b"GGUF".to_vec(), word(3), long(1), long(1), text("general.architecture"), word(8), text("test")];
    let tensor = [text("output.weight"), word(1), long(bytes as u64 / 4), word(0), long(0)];
    let mut file = [head.concat(), tensor.concat()].concat();
    file.resize(file.len().next_multiple_of(32), 0);
    file.extend_from_slice(&random_bytes(&mut rand::rng(), bytes));
    file
}

async fn run(command: Command) -> Result<()> {
    let described = format!("{command:?}");
    let output = tokio::process::Command::from(command).output().await?;
    ensure!(output.status.success(), "{described}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

#[test]
#[ignore = "slow"]
fn ollama_and_oras_push_a_model_and_pull_it_through_the_cache() -> Result<()> {
    let [ollama, oras] = tools::find(["ollama", "oras"])?;
    on_registries(async |origin, proxy, cache| {
        let folder = tempfile::tempdir()?;
        let ports = ports::free(2)?;
        let place = |name: &str| folder.path().join(name);
        let command = |program: &Path, line: &str| {
            let mut command = Command::new(program);
            command.args(line.split(' ')).current_dir(folder.path()).env_clear().env("HOME", folder.path());
            // Nothing listens there, so ollama cannot call its makers.
            command.env("HTTPS_PROXY", format!("http://127.0.0.1:{}", ports[1])).env("OLLAMA_NO_CLOUD", "1");
            command.env("OLLAMA_HOST", format!("127.0.0.1:{}", ports[0]));
            command
        };
        let mut server = command(&ollama, "serve");
        server.stdout(File::create(place("out"))?).stderr(File::create(place("log"))?);
        let _server = Process::start(server)?;
        until_ok(SOON, "ollama answers", async || run(command(&ollama, "list")).await).await?;
        // ollama transfers parts of 100 MB.
        let model = gguf(100 * MIB);
        fs::write(place("model.gguf"), &model)?;
        fs::write(place("Modelfile"), "FROM ./model.gguf\n")?;
        let [own, cached] = [origin, cache].map(|cluster| cluster.node(0).url.replace("http://", ""));
        let stored = place(&format!(".ollama/models/blobs/{}", sha256(&model).replace(':', "-")));
        run(command(&ollama, &format!("create {own}/library/tiny:v1"))).await?;
        run(command(&ollama, &format!("push --insecure {own}/library/tiny:v1"))).await?;

        // As ollama's own registry.
        let manifest = origin.client().manifest("library/tiny", "v1").await?.expect(&[200])?.body;
        let direct = origin.node(0).url.clone();
        proxy.now(move |request| {
            Some(match request.path() {
                "/v2/library/tiny/manifests/v1" => HttpResponse::Ok().content_type("text/plain").body(manifest.clone()),
                path => {
                    HttpResponse::TemporaryRedirect().insert_header(("location", format!("{direct}{path}"))).finish()
                }
            })
        });
        let upstream = format!("url: '{}', storage_hosts: ['{own}']", proxy.url);
        let upstream = format!("{{images: registry.ollama.ai/library/**, repositories: ollama/**, {upstream}}}");
        cache.client().apply(&format!("kind: settings\nupstreams: [{upstream}]")).await?;
        run(command(&ollama, &format!("rm {own}/library/tiny:v1"))).await?;
        for name in [format!("{own}/library/tiny:v1"), format!("{cached}/ollama/tiny:v1")] {
            ensure!(!stored.exists(), "ollama still has the model");
            run(command(&ollama, &format!("pull --insecure {name}"))).await?;
            ensure!(fs::read(&stored).context("the model")? == model, "another model");
            run(command(&ollama, &format!("rm {name}"))).await?;
        }
        ensure!(succeeds(cache, &["inspect", "ollama/tiny:v1"]).await?.contains("model,"));

        let artifact = "--artifact-type application/vnd.cncf.model.manifest.v1+json";
        let weights = "model.gguf:application/vnd.cncf.model.weight.v1.raw";
        run(command(&oras, &format!("push --plain-http {own}/library/raw:v1 {artifact} {weights}"))).await?;
        run(command(&oras, &format!("pull --plain-http {cached}/ollama/raw:v1 --output pulled"))).await?;
        ensure!(fs::read(place("pulled/model.gguf"))? == model, "another file");
        Ok(())
    })
}
