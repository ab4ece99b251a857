//! What `flotilla node-setup` needs to know about its installation: the Service and the zone of each node, and the
//! certificate authority.
//!
//! These objects are watched. That is immediate, unlike DNS and volumes. And the API server only authorizes a watch when it
//! begins, so it still reports that a Service was deleted while `helm uninstall` deletes the ServiceAccount and its roles.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::pin::pin;
use std::time::Duration;

use anyhow::{Context as _, bail};
use futures::TryStreamExt as _;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace};
use kube::api::{ListParams, WatchEvent, WatchParams};
use kube::{Api, Client, Config};
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};

use super::ANSWER_TIMEOUT;
use super::excerpts::Service;
use super::installation::AUTHORITY_KEY;
use super::zones::ZONE_ANNOTATION;
use crate::process::backoff::Backoff;

/// After this time, the API server ends a watch, and the object is read again.
const WATCH_SECONDS: u32 = 120;

/// The shortest time between two reads of an object. It doubles with each failure.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(16);

/// What the API server last said about an object. A failure never replaces an answer.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) enum Seen {
    #[default]
    Pending,
    /// Why it has never answered.
    Unknown(String),
    Absent,
    /// The field of the object that matters; empty if it has none.
    Present(String),
}

/// An object, `None` if it does not exist, or why the API server has not answered.
type Answer<K> = Result<Option<K>, String>;

impl Seen {
    fn update<K>(&mut self, answer: Answer<K>, field: impl FnOnce(K) -> Option<String>) {
        match answer {
            Ok(Some(object)) => *self = Self::Present(field(object).unwrap_or_default()),
            Ok(None) => *self = Self::Absent,
            Err(reason) if *self == Self::Pending => *self = Self::Unknown(reason),
            Err(_) => {}
        }
    }
}

/// The objects of an installation.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct MirrorObjects {
    /// The IP address of each Service, by its name.
    pub(crate) services: BTreeMap<String, Seen>,
    /// The certificate authority, in PEM format.
    pub(crate) authority: Seen,
    /// The zones that nodes have published, by the names of their Services. They are in the ConfigMap of the authority.
    pub(crate) zones: BTreeMap<String, String>,
}

impl MirrorObjects {
    fn update_service(&mut self, name: &str, answer: Answer<Service>) {
        self.services.entry(name.to_owned()).or_default().update(answer, |service| service.spec?.cluster_ip);
    }

    fn update_map(&mut self, release: &str, answer: Answer<ConfigMap>) {
        if let Ok(map) = &answer {
            self.zones.clear();
            let annotations = map.as_ref().and_then(|map| map.metadata.annotations.as_ref());
            for (key, zone) in annotations.into_iter().flatten() {
                if let Some(ordinal) = key.strip_prefix(ZONE_ANNOTATION) {
                    self.zones.insert(format!("{release}-{ordinal}"), zone.clone());
                }
            }
        }
        self.authority.update(answer, |map| map.data?.remove(AUTHORITY_KEY));
    }
}

/// Follows the objects of an installation, as the ServiceAccount of this pod.
pub(crate) struct MirrorWatch {
    client: Client,
    objects: watch::Receiver<MirrorObjects>,
}

impl MirrorWatch {
    /// Starts to watch, and waits for the first answers or failures. `hosts` are those of the nodes; of these, the Services
    /// of the release are watched. Their names say in which namespace it is.
    pub(crate) async fn start(release: &str, hosts: impl Iterator<Item = &str>) -> anyhow::Result<Self> {
        let mut config = Config::incluster().context("this is not a pod with the token of a ServiceAccount")?;
        config.connect_timeout = Some(ANSWER_TIMEOUT);
        config.read_timeout = Some(Duration::from_secs(WATCH_SECONDS.into()) + ANSWER_TIMEOUT);
        let of_release = |host: &str| {
            let (service, namespace) = host.strip_suffix(".svc")?.split_once('.')?;
            service.starts_with(release).then(|| (service.to_owned(), namespace.to_owned()))
        };
        let found: Vec<(String, String)> = hosts.filter_map(of_release).collect();
        if let Some((_, namespace)) = found.first() {
            config.default_namespace.clone_from(namespace);
        }
        let client = Client::try_from(config)?;
        let own = found.into_iter().filter(|(_, namespace)| namespace == client.default_namespace());
        let names: Vec<String> = own.map(|(service, _)| service).collect();
        let services = names.iter().map(|name| (name.clone(), Seen::Pending)).collect();
        let (sender, mut objects) = watch::channel(MirrorObjects { services, ..MirrorObjects::default() });
        for name in names {
            tokio::spawn(follow(
                Api::<Service>::default_namespaced(client.clone()),
                name.clone(),
                move |objects, answer| objects.update_service(&name, answer),
                sender.clone(),
            ));
        }
        let release = release.to_owned();
        tokio::spawn(follow(
            Api::<ConfigMap>::default_namespaced(client.clone()),
            format!("{release}-cluster"),
            move |objects, answer| objects.update_map(&release, answer),
            sender,
        ));
        let is_answered = |objects: &MirrorObjects| {
            objects.services.values().chain([&objects.authority]).all(|seen| *seen != Seen::Pending)
        };
        objects.wait_for(is_answered).await?;
        Ok(Self { client, objects })
    }

    /// What is known now.
    pub(crate) fn objects(&mut self) -> MirrorObjects {
        self.objects.borrow_and_update().clone()
    }

    /// Waits for a change since the last call of [`Self::objects`].
    pub(crate) async fn changed(&mut self) {
        if self.objects.changed().await.is_err() {
            std::future::pending().await
        }
    }

    /// Whether the API server says, within this time, that all Services are deleted or about to be. Silence and refusals
    /// say nothing: an API server that is starting refuses, too.
    pub(crate) async fn is_uninstalled(&mut self, within: Duration) -> bool {
        let are_deleted = |objects: &MirrorObjects| {
            !objects.services.is_empty() && objects.services.values().all(|seen| *seen == Seen::Absent)
        };
        // The Services of a namespace are only deleted after its pods have ended.
        let namespaces = Api::<Namespace>::all(self.client.clone());
        let is_ending = |namespace: Namespace| namespace.metadata.deletion_timestamp.is_some();
        let evidence = async {
            tokio::select! {
                true = async { self.objects.wait_for(are_deleted).await.is_ok() } => true,
                true = async { namespaces.get(self.client.default_namespace()).await.is_ok_and(is_ending) } => true,
                else => false,
            }
        };
        timeout(within, evidence).await.unwrap_or(false)
    }
}

/// Calls `update` with each answer about one object, and wakes the receiver if that changes anything.
async fn follow<K: Clone + Debug + DeserializeOwned>(
    api: Api<K>,
    name: String,
    update: impl Fn(&mut MirrorObjects, Answer<K>),
    sender: watch::Sender<MirrorObjects>,
) {
    let report = |answer: Answer<K>| {
        sender.send_if_modified(|objects| {
            let before = objects.clone();
            update(objects, answer);
            *objects != before
        });
    };
    let found = |object: Option<K>| report(Ok(object));
    let mut backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX);
    while !sender.is_closed() {
        let began = Instant::now();
        match read_and_watch(&api, &name, &found).await {
            Ok(()) => backoff.reset(),
            Err(error) => report(Err(format!("{error:#}"))),
        }
        sleep_until(began + backoff.advance()).await;
    }
}

/// Reports an object, and its changes until the watch ends.
async fn read_and_watch<K: Clone + Debug + DeserializeOwned>(
    api: &Api<K>,
    name: &str,
    found: &impl Fn(Option<K>),
) -> anyhow::Result<()> {
    // With this selector, a role may be limited to the name.
    let selector = format!("metadata.name={name}");
    let list = timeout(ANSWER_TIMEOUT, api.list(&ListParams::default().fields(&selector))).await;
    let mut list = list.context("the API server does not answer")??;
    found(list.items.pop());
    let version = list.metadata.resource_version.unwrap_or_default();
    let parameters = WatchParams::default().fields(&selector).timeout(WATCH_SECONDS);
    let mut events = pin!(api.watch(&parameters, &version).await?);
    while let Some(event) = events.try_next().await? {
        match event {
            WatchEvent::Added(object) | WatchEvent::Modified(object) => found(Some(object)),
            WatchEvent::Deleted(_) => found(None),
            WatchEvent::Bookmark(_) => {}
            WatchEvent::Error(status) => bail!("{}", status.message),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn annotated(annotations: &[(&str, &str)]) -> Answer<ConfigMap> {
        let mut map = ConfigMap::default();
        let annotations = annotations.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
        map.metadata.annotations = Some(annotations.collect());
        Ok(Some(map))
    }

    #[test]
    fn zones_follow_the_config_map_and_outlast_a_failure() {
        let mut objects = MirrorObjects::default();
        objects.update_map("images", Err("no answer".to_owned()));
        assert_eq!(objects.authority, Seen::Unknown("no answer".to_owned()));

        objects.update_map("images", annotated(&[("flotilla.dev/zone-10", "b"), ("example.com/zone-1", "c")]));
        assert_eq!(objects.zones, BTreeMap::from([("images-10".to_owned(), "b".to_owned())]));

        let known = objects.clone();
        objects.update_map("images", Err("no answer".to_owned()));
        assert_eq!(objects, known);

        objects.update_map("images", annotated(&[]));
        assert!(objects.zones.is_empty());
    }
}
