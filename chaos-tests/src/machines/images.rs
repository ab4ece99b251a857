//! Images that run, made of this machine's programs and the libraries that they need.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use serde_json::{Value, json};

use crate::image::{Image, OCI_MANIFEST, descriptor, random_bytes, sha256};
use crate::namespaces::run;
use crate::tools;

const NAME: &str = "org.opencontainers.image.ref.name";

/// An image that only sleeps. Images with different notes have different digests.
///
/// # Errors
/// This machine has no `sleep`.
pub fn sleeper(note: &str) -> anyhow::Result<Image> {
    sleeper_with(note, &[])
}

/// A [`sleeper`] whose layer also has this many random bytes, so that no machine has it yet.
pub fn padded_sleeper(padding_bytes: usize) -> anyhow::Result<Image> {
    let folder = tempfile::tempdir()?;
    fs::write(folder.path().join("padding"), random_bytes(&mut rand::rng(), padding_bytes))?;
    sleeper_with("padded", &["--directory", folder.path().to_str().context("a path")?, "padding"])
}

/// A [`sleeper`] that also has these files.
pub fn sleeper_with_files(note: &str, files: &[(&str, String)]) -> anyhow::Result<Image> {
    let folder = tempfile::tempdir()?;
    let mut others = vec!["--directory", folder.path().to_str().context("a path")?];
    for (name, content) in files {
        let file = folder.path().join(name);
        fs::create_dir_all(file.parent().context("a folder")?)?;
        fs::write(file, content)?;
        others.push(name);
    }
    sleeper_with(note, &others)
}

/// An image with Trivy. It also has the libraries that a dynamic build of Flotilla needs to run there.
pub fn trivy() -> anyhow::Result<Image> {
    let [trivy] = tools::find(["trivy"])?;
    let libraries = libraries_of(&std::env::current_exe()?);
    pack(&trivy, "trivy", &Vec::from_iter(libraries.iter().map(String::as_str)), json!({"Env": ["PATH=/"]}))
}

fn sleeper_with(note: &str, others: &[&str]) -> anyhow::Result<Image> {
    let settings =
        json!({"Cmd": ["sleep", "infinity"], "Env": ["PATH=/"], "StopSignal": "SIGKILL", "Labels": {"note": note}});
    pack(Path::new("/bin/sleep"), "sleep", others, settings)
}

/// An image with a file under this name, and with `cp`.
pub fn with_file(file: &Path, name: &str) -> anyhow::Result<Image> {
    let folder = tempfile::tempdir()?;
    let copy = folder.path().join(name);
    fs::create_dir_all(copy.parent().context("a folder")?)?;
    fs::copy(file, copy)?;
    let first = name.split('/').next().unwrap_or(name);
    let others = ["--directory", folder.path().to_str().context("a path")?, first];
    pack(Path::new("/bin/cp"), "cp", &others, json!({"Env": ["PATH=/"]}))
}

/// The image of the `Dockerfile`, for a program that need not be static.
pub fn flotilla(program: &Path) -> anyhow::Result<Image> {
    let settings = json!({
        "Entrypoint": ["/flotilla"], "Cmd": ["serve"], "User": "65532:65532",
        "Env": ["FLOTILLA_DATA_DIR=/var/lib/flotilla", "FLOTILLA_LISTEN=0.0.0.0:5000"],
    });
    pack(program, "flotilla", &["/etc/ssl/certs/ca-certificates.crt"], settings)
}

fn libraries_of(program: &Path) -> Vec<String> {
    // It fails for a static program.
    let listed = run(Command::new("ldd").arg(program)).unwrap_or_default();
    listed.split_whitespace().filter(|word| word.starts_with('/')).map(str::to_owned).collect()
}

fn pack(program: &Path, name: &str, others: &[&str], settings: Value) -> anyhow::Result<Image> {
    let folder = tempfile::tempdir()?;
    symlink(program.canonicalize().with_context(|| program.display().to_string())?, folder.path().join(name))?;
    let mut tar = Command::new("tar");
    tar.args(["--create", "--dereference", "--mode=a+rX", "--directory"]).arg(folder.path());
    let packed = tar.arg(name).args(libraries_of(program)).args(others).output()?;
    ensure!(packed.status.success(), "{}", String::from_utf8_lossy(&packed.stderr));
    let layers = vec![Bytes::from(packed.stdout)];
    let mut config: Value = serde_json::from_slice(&Image::of_layers(layers.clone()).blobs[0])?;
    config["config"] = settings;
    Ok(Image::of(config.to_string().into(), layers))
}

/// Writes an OCI archive, as `make image` does.
pub fn write_archive(image: &Image, name: &str, archive: &Path) -> anyhow::Result<()> {
    let folder = tempfile::tempdir()?;
    let blobs = folder.path().join("blobs/sha256");
    fs::create_dir_all(&blobs)?;
    for blob in image.blobs.iter().chain([&image.manifest]) {
        fs::write(blobs.join(sha256(blob).trim_start_matches("sha256:")), blob)?;
    }
    let mut manifest = descriptor(OCI_MANIFEST, &image.manifest);
    manifest["annotations"] = json!({NAME: name});
    fs::write(folder.path().join("index.json"), json!({"schemaVersion": 2, "manifests": [manifest]}).to_string())?;
    fs::write(folder.path().join("oci-layout"), r#"{"imageLayoutVersion": "1.0.0"}"#)?;
    let mut tar = Command::new("tar");
    tar.arg("-cf").arg(archive).arg("-C").arg(folder.path()).args(["oci-layout", "index.json", "blobs"]);
    run(&mut tar).map(drop)
}

/// The name of the image in an OCI archive.
pub(super) fn name_in(archive: &Path) -> anyhow::Result<String> {
    let index: Value = serde_json::from_str(&run(Command::new("tar").arg("-xOf").arg(archive).arg("index.json"))?)?;
    let name = index["manifests"][0]["annotations"][NAME].as_str();
    Ok(name.with_context(|| format!("the image in {} has no name", archive.display()))?.to_owned())
}
