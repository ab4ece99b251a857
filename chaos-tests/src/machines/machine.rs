//! One machine of the cluster, and what can go wrong with it.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, ensure};
use parking_lot::Mutex;

use super::{PATH, SOON};
use crate::namespaces::run;
use crate::process::{self, Signal};
use crate::wait::with_retries;

const BOOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/machines/boot");

/// A machine. It loses power when it is dropped.
#[derive(Debug)]
pub struct Machine {
    /// The name of its Node, and of its port in the switch.
    pub name: String,
    number: u8,
    /// That of the cluster.
    folder: PathBuf,
    /// What `boot` needs to know.
    variables: Vec<(&'static str, String)>,
    boot: Mutex<Option<Child>>,
}

impl Machine {
    pub(super) fn new(number: u8, folder: PathBuf, variables: Vec<(&'static str, String)>) -> Self {
        Self { name: Self::name_of(number), number, folder, variables, boot: Mutex::default() }
    }

    pub(super) fn name_of(number: u8) -> String {
        format!("m{number}")
    }

    /// Boots it with the disk that it had, and waits until containerd answers.
    pub async fn power_on(&self) -> anyhow::Result<()> {
        ensure!(self.boot.lock().is_none(), "{} runs already", self.name);
        let path = self.folder.join(format!("{}.log", self.name));
        let log = File::create(&path)?;
        let mut command = Command::new("unshare");
        command.args(["--net", BOOT, &self.number.to_string()]).env_clear().envs(self.variables.clone());
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        *self.boot.lock() = Some(process::spawn(command)?);
        let has_ended = with_retries(SOON, "the machine boots", async || {
            if self.boot.lock().as_mut().context("it is off")?.try_wait()?.is_some() {
                return Ok(true);
            }
            // Until this file exists, commands would still see the root of the real machine.
            ensure!(self.file("/run/kubelet.pid")?.exists(), "no kubelet");
            self.run("ctr version").await.map(|_| false)
        });
        ensure!(!has_ended.await?, "{} does not boot: {}", self.name, fs::read_to_string(path)?);
        Ok(())
    }

    /// Ends all its processes at once. Their connections are not closed: all packets vanish. What they have written stays,
    /// whether they have synced it or not.
    pub async fn power_off(&self) -> anyhow::Result<()> {
        let mut boot = self.boot.lock().take().with_context(|| format!("{} is off", self.name))?;
        let unplugged = run(Command::new("ip").args(["link", "delete", &self.name]));
        process::send(&mut boot, Signal::Terminate)?;
        tokio::task::spawn_blocking(move || boot.wait()).await??;
        unplugged.map(drop)
    }

    /// All packets to and from it vanish. It keeps running, and its link stays up.
    pub fn cut_network(&self) -> anyhow::Result<()> {
        run(Command::new("ip").args(["link", "set", &self.name, "nomaster"])).map(drop)
    }

    /// Undoes [`Machine::cut_network`].
    pub fn heal_network(&self) -> anyhow::Result<()> {
        run(Command::new("ip").args(["link", "set", &self.name, "master", "lan"])).map(drop)
    }

    /// All packets to and from the pod with this IPv4 address vanish. The machine and its other pods keep their network.
    pub async fn cut_pod_network(&self, address: &str) -> anyhow::Result<()> {
        let rules = ["INPUT --source", "OUTPUT --destination", "FORWARD --source", "FORWARD --destination"];
        let commands = rules.map(|rule| format!("iptables --wait --insert {rule} {address} --jump DROP"));
        self.run(&commands.join("\n")).await.map(drop)
    }

    /// Restarts the kubelet with the flags in `/etc/default/kubelet`, and waits until it has accepted its configuration.
    pub async fn restart_kubelet(&self) -> anyhow::Result<()> {
        let id = || anyhow::Ok(fs::read_to_string(self.file("/run/kubelet.pid")?)?);
        let old = id()?;
        self.run(&format!("kill {old}")).await?;
        with_retries(SOON, "the kubelet starts", async || {
            ensure!(id()? != old, "the old one still runs");
            // The port of its health check.
            self.run(": </dev/tcp/127.0.0.1/10248").await.map(drop)
        })
        .await
    }

    /// Where this process finds a file of the machine.
    pub fn file(&self, path: &str) -> anyhow::Result<PathBuf> {
        Ok(format!("/proc/{}/root{path}", self.init()?).into())
    }

    /// Runs a line of bash on the machine, and returns what it prints.
    pub async fn run(&self, line: &str) -> anyhow::Result<String> {
        self.run_with(line, Stdio::null()).await
    }

    pub(super) async fn run_with(&self, line: &str, input: Stdio) -> anyhow::Result<String> {
        let mut command = tokio::process::Command::new("nsenter");
        command.args(["--target", &self.init()?, "--mount", "--net", "--pid", "--uts", "--root", "--wd"]);
        command.args(["bash", "-ec", line]).env_clear().env("PATH", PATH).stdin(input);
        let output = command.output().await?;
        ensure!(output.status.success(), "{}: {line}: {}", self.name, String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// The id of its process 1: the child of `unshare`, which is the child of `own-cgroup`.
    fn init(&self) -> anyhow::Result<String> {
        let child_of = |parent: String| {
            let children = fs::read_to_string(format!("/proc/{parent}/task/{parent}/children"))?;
            anyhow::Ok(children.split_whitespace().next().context("it is still booting")?.to_owned())
        };
        let boot = self.boot.lock().as_ref().map(Child::id).with_context(|| format!("{} is off", self.name))?;
        child_of(child_of(boot.to_string())?)
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        if let Some(boot) = self.boot.get_mut() {
            // If this fails, the end of the enclosure ends the machine.
            let _ = process::send(boot, Signal::Terminate).and_then(|()| boot.wait());
        }
    }
}
