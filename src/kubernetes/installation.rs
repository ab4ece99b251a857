//! The installation that a node belongs to: its Secret with the cluster secret, and its ConfigMap with the cluster's id.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Context as _, bail, ensure};
use futures::future::try_join;
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::api::{ObjectMeta, Patch, PatchParams, PostParams};
use kube::{Api, Client, Resource};
use serde_json::{Value, json};
use tokio::time::timeout;
use uuid::Uuid;

use super::excerpts::Service;
use super::{ANSWER_TIMEOUT, client};

/// The key in the Secret. The chart mounts it as a file of this name.
const SECRET_KEY: &str = "cluster.secret";

/// The key in the scanner's Secret.
const SCANNER_KEY: &str = "scanner.key";

/// The keys in the ConfigMap: the id of the cluster, and its certificate authority.
const CLUSTER_KEY: &str = "id";
pub(super) const AUTHORITY_KEY: &str = "ca.crt";

/// An installation by the chart. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Installation {
    pub(super) client: Client,
    /// The name of its StatefulSet. The names of its other objects begin with it.
    pub(super) name: String,
    /// Whether this account may lack its Role. Otherwise, a refusal may only mean that the API server is starting.
    is_role_optional: bool,
}

impl Installation {
    /// Connects to the API server. `None` outside of a pod.
    pub(crate) async fn connect(name: &str, kubeconfig: Option<&Path>) -> anyhow::Result<Option<Self>> {
        let Some(client) = client(kubeconfig).await? else {
            tracing::warn!("kubernetes_release is set, but this is not a pod with a ServiceAccount");
            return Ok(None);
        };
        Ok(Some(Self { client, name: name.to_owned(), is_role_optional: false }))
    }

    /// Does without whatever the API server refuses, if that is wanted.
    pub(crate) fn with_optional_role(self, is_role_optional: bool) -> Self {
        Self { is_role_optional, ..self }
    }

    /// Whether an error only says that this account lacks a permission that it need not have.
    pub(super) fn can_do_without(&self, error: &kube::Error) -> bool {
        self.is_role_optional && matches!(error, kube::Error::Api(refused) if refused.code == 403)
    }

    /// The name of the ConfigMap that the nodes write.
    pub(super) fn cluster_map(&self) -> String {
        format!("{}-cluster", self.name)
    }

    /// The objects of one kind in the namespace of the installation.
    pub(super) fn api<K: Resource<Scope = NamespaceResourceScope, DynamicType: Default>>(&self) -> Api<K> {
        Api::default_namespaced(self.client.clone())
    }

    /// Reads a ConfigMap. The outer error means that there was no answer.
    pub(super) async fn read_map(&self, name: &str) -> anyhow::Result<kube::Result<Option<ConfigMap>>> {
        let found = timeout(ANSWER_TIMEOUT, self.api::<ConfigMap>().get_opt(name)).await;
        found.with_context(|| format!("cannot read the ConfigMap {name}: no answer"))
    }

    /// An annotation of the ConfigMap that the nodes write.
    pub(super) async fn annotation(&self, key: &str) -> anyhow::Result<Option<String>> {
        let name = self.cluster_map();
        let found = self.read_map(&name).await?.with_context(|| format!("cannot read the ConfigMap {name}"))?;
        Ok(found.and_then(|found| found.metadata.annotations?.remove(key)))
    }

    /// Sets annotations of that ConfigMap, and deletes those whose value is null.
    pub(super) async fn annotate(&self, annotations: Value) -> anyhow::Result<()> {
        let name = self.cluster_map();
        let patch = Patch::Merge(json!({"metadata": {"annotations": annotations}}));
        let patched =
            timeout(ANSWER_TIMEOUT, self.api::<ConfigMap>().patch(&name, &PatchParams::default(), &patch)).await;
        match patched.with_context(|| format!("cannot write the ConfigMap {name}: no answer"))? {
            Err(error) if self.can_do_without(&error) => Ok(()),
            patched => patched.map(drop).with_context(|| format!("cannot write the ConfigMap {name}")),
        }
    }

    fn meta(&self, name: String) -> ObjectMeta {
        let labels = BTreeMap::from([("app.kubernetes.io/name".to_owned(), "flotilla".to_owned())]);
        ObjectMeta { name: Some(name), labels: Some(labels), ..ObjectMeta::default() }
    }

    /// Creates the Secret with the cluster secret, unless it exists. If several pods try, exactly one succeeds.
    ///
    /// # Errors
    /// The API server does not answer or refuses, or the cluster exists already: then another secret would not fit.
    pub(crate) async fn provide_secret(&self, new: impl FnOnce() -> anyhow::Result<String>) -> anyhow::Result<()> {
        let name = format!("{}-secret", self.name);
        let secrets = self.api::<Secret>();
        let found = match secrets.get_opt(&name).await {
            Err(kube::Error::Api(refused)) if refused.code == 403 => bail!(
                "there is no cluster secret, and this account may not read the Secret {name}: give it the chart's Role, or \
                 create the secret yourself and name it in the chart's value secret.existing"
            ),
            found => found.with_context(|| format!("cannot read the Secret {name}"))?,
        };
        if let Some(found) = found {
            let has_key = found.data.is_some_and(|data| data.contains_key(SECRET_KEY));
            ensure!(has_key, "the Secret {name} has no key `{SECRET_KEY}`: create it again from your copy");
            return Ok(());
        }
        if let Some(cluster) = self.cluster().await? {
            bail!(
                "the Secret {name} is missing, but the cluster {cluster} exists: create it again from your copy of the \
                 cluster secret"
            );
        }
        let string_data = Some(BTreeMap::from([(SECRET_KEY.to_owned(), new()?)]));
        let secret = Secret { metadata: self.meta(name.clone()), string_data, ..Secret::default() };
        match secrets.create(&PostParams::default(), &secret).await {
            Ok(_) => tracing::info!(name, "created the Secret with the cluster secret"),
            Err(kube::Error::Api(refused)) if refused.code == 409 => {}
            Err(error) => return Err(error).with_context(|| format!("cannot create the Secret {name}")),
        }
        Ok(())
    }

    /// The scanner's key in the Secret with this name; `None` if there is no such Secret.
    pub(crate) async fn scanner_key(&self, name: &str) -> anyhow::Result<Option<Vec<u8>>> {
        let secrets = self.api::<Secret>();
        let Some(found) = timeout(ANSWER_TIMEOUT, secrets.get_opt(name)).await?? else { return Ok(None) };
        let key = found.data.unwrap_or_default().remove(SCANNER_KEY);
        Ok(Some(key.with_context(|| format!("it has no key `{SCANNER_KEY}`"))?.0))
    }

    /// Creates the Secret with the scanner's key. It never replaces one.
    pub(crate) async fn store_scanner_key(&self, name: &str, key: String) -> anyhow::Result<()> {
        let secrets = self.api::<Secret>();
        let string_data = Some(BTreeMap::from([(SCANNER_KEY.to_owned(), key)]));
        let secret = Secret { metadata: self.meta(name.to_owned()), string_data, ..Secret::default() };
        timeout(ANSWER_TIMEOUT, secrets.create(&PostParams::default(), &secret)).await??;
        tracing::info!(name, "created the Secret with the scanner's key");
        Ok(())
    }

    /// The id of the cluster that this installation formed; `None` before that.
    pub(crate) async fn cluster(&self) -> anyhow::Result<Option<String>> {
        let name = self.cluster_map();
        let found = match self.api::<ConfigMap>().get_opt(&name).await {
            Err(error) if self.can_do_without(&error) => None,
            found => found.with_context(|| format!("cannot read the ConfigMap {name}"))?,
        };
        Ok(found.map(|found| found.data.unwrap_or_default().remove(CLUSTER_KEY).unwrap_or_default()))
    }

    /// The IP addresses of the Service for clients, and of the one for this pod alone if it has one. DNS may
    /// still have those of an earlier installation.
    pub(crate) async fn service_addresses(&self, pod: &str) -> anyhow::Result<BTreeSet<String>> {
        let services = self.api::<Service>();
        let both = try_join(services.get_opt(&self.name), services.get_opt(pod));
        let (shared, own) = timeout(ANSWER_TIMEOUT, both).await??;
        Ok([shared, own].into_iter().filter_map(|service| service?.spec?.cluster_ips).flatten().collect())
    }

    /// Records the id of the cluster, so that empty nodes never form another one, and the certificate authority, for
    /// clients to trust.
    pub(super) async fn keep_cluster(&self, cluster_id: Uuid, authority: &str) -> anyhow::Result<()> {
        let name = self.cluster_map();
        let data = BTreeMap::from([
            (CLUSTER_KEY.to_owned(), cluster_id.to_string()),
            // With a line end, so that the files of two clusters can be joined.
            (AUTHORITY_KEY.to_owned(), format!("{authority}\n")),
        ]);
        let maps = self.api::<ConfigMap>();
        let found = match maps.get_opt(&name).await {
            Err(error) if self.can_do_without(&error) => return Ok(()),
            found => found.with_context(|| format!("cannot read the ConfigMap {name}"))?,
        };
        let written = match found {
            Some(found) if found.data.as_ref() == Some(&data) => return Ok(()),
            Some(_) => maps.patch(&name, &PatchParams::default(), &Patch::Merge(json!({"data": data}))).await,
            None => {
                let new = ConfigMap { metadata: self.meta(name.clone()), data: Some(data), ..ConfigMap::default() };
                maps.create(&PostParams::default(), &new).await
            }
        };
        written.map(drop).with_context(|| format!("cannot write the ConfigMap {name}"))
    }
}
