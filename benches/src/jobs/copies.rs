//! The jobs that bring images into a new registry.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use chaos_tests::tools;
use serde_json::json;

use super::Row;
use super::link::Links;
use super::shapes::{FOLDER, Shape};
use super::site::{ROBOT, Site};
use super::timing::{TIME_MAX, Timing, time, time_one};

/// How many images or repositories the other tools may copy at a time, if they have such an option.
const PARALLEL: usize = 8;

/// How many requests regsync may send to a registry at a time. Its default is 3.
const REGSYNC_REQUESTS: usize = 32;

/// A tool is stopped once it has taken this much longer than the best of the others.
const PATIENCE: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Tool {
    Flotilla,
    Crane,
    Regsync,
    Skopeo,
}

/// Copies images from one registry into a new one, with each tool.
pub(super) async fn migrate(shape: &Shape, with_others: bool) -> Result<Vec<Row>> {
    let source = Site::start().await?;
    shape.push(&source.client()).await?;
    let mut rows = vec![Tool::Flotilla.copy(shape, &source, TIME_MAX).await?];
    if with_others {
        let mut limit = TIME_MAX;
        for tool in [Tool::Crane, Tool::Regsync, Tool::Skopeo] {
            let row = tool.copy(shape, &source, limit).await?;
            limit = limit.min(row.timing.time + PATIENCE);
            rows.push(row);
        }
    }
    Ok(rows)
}

/// Restores a backup into a new registry.
pub(super) async fn restore(shape: &Shape) -> Result<Vec<Row>> {
    let source = Site::start().await?;
    shape.push(&source.client()).await?;
    let archive = source.folder().join("archive").display().to_string();
    source.prepare(&["export", "--everything", &archive]).await?;

    let mut target = Site::start().await?;
    let mut links = Links::default();
    let command = target.command(&links.open(target.url()).await?, &["import", "--restore", &archive])?;
    let timing = time_one(command, target.folder(), &[target.pid()?], &links).await?;
    // The backup has replaced the robot.
    target.token.clone_from(&source.token);
    shape.check(&target.client()).await?;
    Ok(vec![Row { tool: "flotilla", timing, note: sent(shape, &timing) }])
}

fn sent(shape: &Shape, timing: &Timing) -> String {
    format!("sent {:.2} times the distinct data", timing.traffic.sent_bytes as f64 / shape.distinct_bytes() as f64)
}

impl Tool {
    fn name(self) -> &'static str {
        match self {
            Self::Flotilla => "flotilla",
            Self::Crane => "crane",
            Self::Regsync => "regsync",
            Self::Skopeo => "skopeo",
        }
    }

    async fn copy(self, shape: &Shape, source: &Site, limit: Duration) -> Result<Row> {
        let target = Site::start().await?;
        let home = target.folder();
        let mut links = Links::default();
        let from = links.open(source.url()).await?;
        let to = links.open(target.url()).await?;
        let login = |site: &Site| json!({"auth": BASE64_STANDARD.encode(format!("{ROBOT}:{}", site.token))});
        fs::write(home.join("config.json"), json!({"auths": {&from: login(source), &to: login(&target)}}).to_string())?;

        let commands = match self {
            Self::Flotilla => {
                vec![target.command(&to, &["import", &format!("http://{from}"), "--credentials", "config.json"])?]
            }
            Self::Crane => crane(shape, &from, &to)?,
            Self::Regsync => vec![regsync(shape, &from, &to, home)?],
            Self::Skopeo => skopeo(shape, &from, &to)?,
        };
        let timing = time(commands, home, &[source.pid()?, target.pid()?], &links, limit).await?;
        if timing.was_stopped {
            return Ok(Row { tool: self.name(), timing, note: "stopped".to_owned() });
        }
        shape.check(&target.client()).await.with_context(|| format!("the copy of {} is wrong", self.name()))?;
        Ok(Row { tool: self.name(), timing, note: sent(shape, &timing) })
    }
}

fn crane(shape: &Shape, from: &str, to: &str) -> Result<Vec<Command>> {
    let program = find("crane")?;
    let copy = |repository| {
        let mut command = Command::new(&program);
        command.args(["copy", "--all-tags", "--jobs", &PARALLEL.to_string()]);
        command.args([format!("{from}/{repository}"), format!("{to}/{repository}")]);
        command
    };
    Ok(shape.repositories().into_iter().map(copy).collect())
}

fn regsync(shape: &Shape, from: &str, to: &str, home: &Path) -> Result<Command> {
    let host = |host| json!({"registry": host, "tls": "disabled", "reqConcurrent": REGSYNC_REQUESTS});
    let entry =
        |name| json!({"source": format!("{from}/{name}"), "target": format!("{to}/{name}"), "type": "repository"});
    let entries = Vec::from_iter(shape.repositories().into_iter().map(entry));
    let config =
        json!({"version": 1, "creds": [host(from), host(to)], "defaults": {"parallel": PARALLEL}, "sync": entries});
    fs::write(home.join("regsync.yml"), config.to_string())?;
    let mut command = Command::new(find("regsync")?);
    command.args(["once", "--config", "regsync.yml"]);
    Ok(command)
}

fn skopeo(shape: &Shape, from: &str, to: &str) -> Result<Vec<Command>> {
    let program = find("skopeo")?;
    let sync = |repository| {
        let mut command = Command::new(&program);
        command.args([
            "--insecure-policy",
            "sync",
            "--all",
            "--preserve-digests",
            "--src",
            "docker",
            "--dest",
            "docker",
        ]);
        command.args(["--src-tls-verify=false", "--dest-tls-verify=false"]);
        command.args([format!("{from}/{repository}"), format!("{to}/{FOLDER}")]);
        command
    };
    Ok(shape.repositories().into_iter().map(sync).collect())
}

/// Where a program is, in the `PATH` or among the test tools.
pub(super) fn find(name: &str) -> Result<PathBuf> {
    let path = tools::search_path()?;
    let found = std::env::split_paths(&path).map(|folder| folder.join(name)).find(|program| program.is_file());
    found.with_context(|| format!("{name} is missing: run `make tools`, or add --alone"))
}
