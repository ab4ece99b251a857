//! The few fields that Flotilla reads of large Kubernetes objects. The complete types take long to compile.

use std::collections::BTreeMap;
use std::marker::PhantomData;

use k8s_openapi::api::{apps, core};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::{Metadata, Resource};
use kube::api::ObjectMeta;
use serde::Deserialize;
use serde::de::IgnoredAny;

pub(super) type Node = Excerpt<core::v1::Node, MachineSpec, MachineStatus>;
pub(super) type PersistentVolumeClaim = Excerpt<core::v1::PersistentVolumeClaim, ClaimSpec, IgnoredAny>;
pub(super) type Pod = Excerpt<core::v1::Pod, PodPlacement, PodStatus>;
pub(super) type Service = Excerpt<core::v1::Service, ServiceSpec, IgnoredAny>;
pub(super) type StatefulSet = Excerpt<apps::v1::StatefulSet, StatefulSetSpec, StatefulSetStatus>;

/// Parts of an object of the kind `K`. It cannot be serialized, so it can never replace the whole object.
#[derive(Debug, Clone, Deserialize)]
pub(super) struct Excerpt<K, Spec, Status> {
    #[serde(default)]
    pub(super) metadata: ObjectMeta,
    pub(super) spec: Option<Spec>,
    pub(super) status: Option<Status>,
    #[serde(skip)]
    kind: PhantomData<fn() -> K>,
}

impl<K: Resource, Spec, Status> Resource for Excerpt<K, Spec, Status> {
    const API_VERSION: &'static str = K::API_VERSION;
    const GROUP: &'static str = K::GROUP;
    const KIND: &'static str = K::KIND;
    const VERSION: &'static str = K::VERSION;
    const URL_PATH_SEGMENT: &'static str = K::URL_PATH_SEGMENT;
    type Scope = K::Scope;
}

impl<K: Resource, Spec, Status> Metadata for Excerpt<K, Spec, Status> {
    type Ty = ObjectMeta;

    fn metadata(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn metadata_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct MachineStatus {
    pub(super) node_info: Option<MachineVersions>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct MachineVersions {
    pub(super) kubelet_version: String,
    pub(super) container_runtime_version: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ClaimSpec {
    pub(super) resources: Option<ClaimResources>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ClaimResources {
    pub(super) requests: Option<BTreeMap<String, Quantity>>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct PodPlacement {
    pub(super) node_name: Option<String>,
    pub(super) node_selector: BTreeMap<String, String>,
    pub(super) tolerations: Vec<Taint>,
    pub(super) affinity: Affinity,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Affinity {
    pub(super) node_affinity: core::v1::NodeAffinity,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct MachineSpec {
    pub(super) taints: Vec<Taint>,
}

/// A taint or a toleration.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Taint {
    pub(super) key: String,
    pub(super) value: String,
    pub(super) effect: String,
    /// Only tolerations have one.
    pub(super) operator: String,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct PodStatus {
    pub(super) conditions: Option<Vec<core::v1::PodCondition>>,
    #[serde(rename = "podIP")]
    pub(super) pod_ip: Option<String>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ServiceSpec {
    #[serde(rename = "clusterIP")]
    pub(super) cluster_ip: Option<String>,
    #[serde(rename = "clusterIPs")]
    pub(super) cluster_ips: Option<Vec<String>>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct StatefulSetSpec {
    pub(super) replicas: Option<i32>,
    pub(super) volume_claim_templates: Option<Vec<PersistentVolumeClaim>>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct StatefulSetStatus {
    pub(super) replicas: i32,
}
