//! A cluster of etcd with its defaults, to compare with.

use std::fs::File;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result};
use tempfile::TempDir;

use crate::client::{Client, Method};
use crate::fixture::SOON;
use crate::process::{Process, Signal};
use crate::wait::until;
use crate::{ports, tools};

/// Running members. Dropping this kills them.
pub(crate) struct Etcd {
    members: Vec<Process>,
    pub(crate) urls: Vec<String>,
    peer_urls: Vec<String>,
    folder: TempDir,
}

impl Etcd {
    pub(crate) fn start(count: usize) -> Result<Self> {
        let mut urls: Vec<String> =
            ports::free(2 * count)?.iter().map(|port| format!("http://127.0.0.1:{port}")).collect();
        let peer_urls = urls.split_off(count);
        let mut etcd = Self { members: Vec::new(), urls, peer_urls, folder: tempfile::tempdir()? };
        for index in 0..count {
            let member = etcd.start_member(index)?;
            etcd.members.push(member);
        }
        Ok(etcd)
    }

    /// The index of the member that leads, once all know it.
    pub(crate) async fn leader(&self) -> Result<usize> {
        until(SOON, "etcd has a leader", async || {
            let mut leader = None;
            for (index, url) in self.urls.iter().enumerate() {
                let client = Client::new(vec![url.clone()]);
                let status = client.send(Method::POST, "/v3/maintenance/status", &[], "{}".into()).await.ok()?.json();
                if status["header"]["member_id"].as_str()? == status["leader"].as_str()? {
                    leader = Some(index);
                }
            }
            leader
        })
        .await
    }

    pub(crate) fn send(&mut self, index: usize, signal: Signal) -> Result<()> {
        Ok(self.members[index].send(signal)?)
    }

    /// Kills a member, and starts it again.
    pub(crate) fn restart(&mut self, index: usize) -> Result<()> {
        self.members.remove(index);
        let member = self.start_member(index)?;
        self.members.insert(index, member);
        Ok(())
    }

    fn start_member(&self, index: usize) -> Result<Process> {
        let [program] = tools::find(["etcd"])?;
        let name = format!("e{index}");
        let all: Vec<String> =
            self.peer_urls.iter().enumerate().map(|(index, url)| format!("e{index}={url}")).collect();
        let url = &self.urls[index];
        let peer_url = &self.peer_urls[index];
        let mut command = Command::new(program);
        command
            .current_dir(self.folder.path())
            .args(["--name", &name, "--initial-cluster", &all.join(",")])
            .args(["--listen-client-urls", url, "--advertise-client-urls", url])
            .args(["--listen-peer-urls", peer_url, "--initial-advertise-peer-urls", peer_url])
            .stdin(Stdio::null())
            .stderr(File::create(self.folder.path().join(format!("{name}.log")))?);
        Process::start(command).context("etcd")
    }
}
