//! The volumes of a pod, each as a directory of this machine.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::container::{Pod, list, text};
use super::{HOST, Machine, PACE};
use crate::client::{Method, RequestError};

type Files = BTreeMap<String, Vec<u8>>;

impl Machine {
    /// Creates or updates all volumes of a pod: their directories, by name.
    ///
    /// # Errors
    /// An object is missing, or the API server does not answer. A kubelet tries again then.
    pub(super) async fn volumes(&self, pod: &Pod) -> anyhow::Result<BTreeMap<String, PathBuf>> {
        let mut directories = BTreeMap::new();
        for volume in list(&pod.object["spec"]["volumes"]) {
            let name = text(&volume["name"])?;
            if let Some(path) = volume["hostPath"]["path"].as_str() {
                let directory = self.folder.join(HOST).join(path.trim_start_matches('/'));
                fs::create_dir_all(&directory)?;
                directories.insert(name.to_owned(), directory);
                continue;
            }
            let directory = match volume["persistentVolumeClaim"]["claimName"].as_str() {
                // A new claim of the same name is an empty disk.
                Some(claim) => self.folder.join(text(&self.claim(pod, claim).await?["metadata"]["uid"])?),
                None => self.folder.join(&pod.uid).join(name),
            };
            let group = u32::try_from(pod.ids()?[2])?;
            if !directory.exists() {
                fs::create_dir_all(&directory)?;
                chown(&directory, Some(0), Some(group))?;
                fs::set_permissions(&directory, Permissions::from_mode(0o2775))?;
            }
            if volume["persistentVolumeClaim"].is_null() {
                let (mode, files) = self.files(pod, volume).await.with_context(|| format!("volume {name}"))?;
                for (name, content) in files {
                    // As a kubelet does for `fsGroup`.
                    replace(&directory.join(name), &content, mode | 0o440, group)?;
                }
            }
            directories.insert(name.to_owned(), directory);
        }
        Ok(directories)
    }

    /// The claim, if a pod may use it.
    pub(super) async fn claim(&self, pod: &Pod, name: &str) -> anyhow::Result<Value> {
        let claim = self.object(&pod.path("persistentvolumeclaims", name)).await?;
        let claim = claim.with_context(|| format!("there is no claim {name}"))?;
        ensure!(claim["metadata"]["deletionTimestamp"].is_null(), "the claim {name} is being deleted");
        Ok(claim)
    }

    async fn files(&self, pod: &Pod, volume: &Value) -> anyhow::Result<(u32, Files)> {
        let sources = match &volume["projected"]["sources"] {
            Value::Null => vec![volume.clone()],
            sources => list(sources).cloned().collect(),
        };
        let mut files = Files::new();
        for source in sources {
            files.extend(self.source(pod, &source).await?);
        }
        let kinds = ["secret", "configMap", "projected"].map(|kind| volume[kind]["defaultMode"].as_u64());
        let mode = kinds.into_iter().flatten().next().unwrap_or(0o644);
        Ok((u32::try_from(mode)?, files))
    }

    async fn source(&self, pod: &Pod, source: &Value) -> anyhow::Result<Files> {
        let (secret, map, token) = (&source["secret"], &source["configMap"], &source["serviceAccountToken"]);
        if !secret.is_null() {
            let name = secret["secretName"].as_str().or(secret["name"].as_str()).context("a name")?;
            let decode = |value: &str| Ok(BASE64_STANDARD.decode(value)?);
            return self.data(&pod.path("secrets", name), secret, decode).await;
        }
        if !map.is_null() {
            let path = pod.path("configmaps", text(&map["name"])?);
            return self.data(&path, map, |value| Ok(value.as_bytes().to_vec())).await;
        }
        if !token.is_null() {
            return Ok(Files::from([(text(&token["path"])?.to_owned(), self.token(pod, token).await?)]));
        }
        if !source["downwardAPI"].is_null() {
            let file = |item: &Value| Ok((text(&item["path"])?.to_owned(), pod.field(&item["fieldRef"])?.into_bytes()));
            return list(&source["downwardAPI"]["items"]).map(file).collect();
        }
        match source["emptyDir"].is_null() {
            true => bail!("this kind of volume is not supported: {source}"),
            false => Ok(Files::new()),
        }
    }

    /// The entries of a Secret or ConfigMap: those in `items`, or all.
    async fn data(
        &self,
        path: &str,
        source: &Value,
        decode: impl Fn(&str) -> anyhow::Result<Vec<u8>>,
    ) -> anyhow::Result<Files> {
        let Some(object) = self.object(path).await? else {
            return if source["optional"] == true { Ok(Files::new()) } else { bail!("there is no {path}") };
        };
        let entries = object["data"].as_object().into_iter().flatten();
        let named = entries.filter_map(|(key, value)| {
            let file = match &source["items"] {
                Value::Null => key.as_str(),
                items => list(items).find(|item| item["key"] == **key)?["path"].as_str()?,
            };
            Some((file.to_owned(), value))
        });
        named.map(|(file, value)| Ok((file, decode(text(value)?)?))).collect()
    }

    /// A token of the pod's ServiceAccount, valid as long as the pod exists.
    async fn token(&self, pod: &Pod, source: &Value) -> anyhow::Result<Vec<u8>> {
        let account = text(&pod.object["spec"]["serviceAccountName"])?;
        let request = json!({
            "apiVersion": "authentication.k8s.io/v1",
            "kind": "TokenRequest",
            "spec": {
                "audiences": source["audience"].as_str().into_iter().collect::<Vec<_>>(),
                "expirationSeconds": source["expirationSeconds"],
                "boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": pod.name, "uid": pod.uid},
            },
        });
        let path = pod.path("serviceaccounts", &format!("{account}/token"));
        Ok(text(&self.send(Method::POST, &path, &request).await?["status"]["token"])?.into())
    }

    /// Deletes an object, however long the API server does not answer.
    pub(super) async fn delete(&self, path: &str) {
        while self.api.delete(path).await.is_err() {
            sleep(PACE).await;
        }
    }

    /// An object, if it exists.
    pub(super) async fn object(&self, path: &str) -> Result<Option<Value>, RequestError> {
        let reply = self.api.get(path).await?.expect(&[200, 404])?;
        Ok((reply.status == 200).then(|| reply.json()))
    }

    /// Sends an object, or a merge patch.
    pub(super) async fn send(&self, method: Method, path: &str, object: &Value) -> Result<Value, RequestError> {
        let kind = if method == Method::PATCH { "application/merge-patch+json" } else { "application/json" };
        let reply = self.api.send(method, path, &[("content-type", kind)], Bytes::from(object.to_string())).await?;
        Ok(reply.expect(&[200, 201])?.json())
    }
}

/// Replaces a file at once, so that nobody reads half of it.
fn replace(file: &Path, content: &[u8], mode: u32, group: u32) -> anyhow::Result<()> {
    if fs::read(file).is_ok_and(|found| found == content) {
        return Ok(());
    }
    let new = file.with_extension("new");
    fs::write(&new, content)?;
    chown(&new, Some(0), Some(group))?;
    fs::set_permissions(&new, Permissions::from_mode(mode))?;
    Ok(fs::rename(&new, file)?)
}
