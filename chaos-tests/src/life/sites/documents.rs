//! The documents that travel between sites: a team's retention rules, and the scanner's keys.

use std::path::Path;

use anyhow::{Result, ensure};
use reqwest::Method;

use super::site::PairedSite;

/// How often the other site may change the scanner's document under a command.
const CONFLICTS_MAX: usize = 2;

impl PairedSite {
    /// The text of a document without its comments; `None` if it does not exist.
    pub(super) async fn document(&self, name: &str) -> Result<Option<String>> {
        let reply = self.client.get(&format!("/api/v1/documents/{name}")).await?.expect(&[200, 404])?;
        let text = reply.text();
        let lines = text.lines().filter(|line| !line.starts_with('#') && !line.trim().is_empty());
        Ok(if reply.status == 200 { Some(Vec::from_iter(lines).join("\n")) } else { None })
    }

    /// Retires the scanner's key, and registers a new one. Returns the document in which that key can log in.
    pub(super) async fn rotate_scanner_key(&self, folder: &Path) -> Result<String> {
        let file = folder.join(format!("scanner-{}.key", rand::random::<u64>()));
        self.change_scanner("scanner retire-key").await?;
        self.change_scanner(&format!("scanner init --key-file {}", file.display())).await?;
        Ok(self.document("scanner/default").await?.unwrap_or_default())
    }

    /// Runs a command, and repeats it if it asks for that because keys have just arrived from the other site.
    async fn change_scanner(&self, words: &str) -> Result<()> {
        for _ in 0..CONFLICTS_MAX {
            let (status, said) = self.attempt(words).await?;
            if !said.contains("you expected another revision of scanner/default") {
                ensure!(status == Some(0), "`flotilla {words}` fails at {}: {said}", self.name);
                return Ok(());
            }
        }
        self.run(words).await.map(drop)
    }

    /// For each of these versions of the scanner's document, whether this site knows its key as retired.
    pub(super) async fn retired_keys(&self, versions: &[String]) -> Result<Vec<bool>> {
        let mut retired = Vec::new();
        for text in versions {
            let reply = self.client.send(Method::POST, "/api/v1/documents/preview", &[], text.clone().into()).await?;
            retired.push(reply.expect(&[200, 400])?.text().contains("its key has been retired"));
        }
        Ok(retired)
    }
}
