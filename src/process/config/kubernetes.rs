//! The settings of a node that belongs to a StatefulSet.

use std::time::Duration;

use serde::Serialize;

use super::values;

/// What a node may ask the API server of Kubernetes, and what it does without.
#[derive(Clone, Debug, PartialEq, clap::Args, Serialize)]
pub(crate) struct KubernetesConfig {
    /// How long a node stays a member after `replicas` of the StatefulSet was lowered, even if all its blobs have been copied
    #[arg(id = "kubernetes.remove_after", long = "kubernetes-remove-after", value_name = "DURATION")]
    #[arg(default_value = "1h", value_parser = values::duration)]
    #[serde(serialize_with = "values::write_duration")]
    pub(crate) remove_after: Duration,

    /// Whether the node also runs without a Role in its namespace. Empty nodes then form a new cluster even if there was one
    #[arg(id = "kubernetes.role_optional", long = "kubernetes-role-optional", value_name = "BOOL")]
    #[arg(action = clap::ArgAction::Set, default_value = "false")]
    pub(crate) role_optional: bool,

    /// Whether roles in Kubernetes can give ServiceAccounts access to repositories. Otherwise, only access rules can
    #[arg(id = "kubernetes.access_reviews", long = "kubernetes-access-reviews", value_name = "BOOL")]
    #[arg(action = clap::ArgAction::Set, default_value = "true")]
    pub(crate) access_reviews: bool,

    /// Name under which a reporter covers this Kubernetes cluster. Retention then works although the node may not list all pods
    #[arg(id = "kubernetes.reporter", long = "kubernetes-reporter", value_name = "NAME")]
    pub(crate) reporter: Option<String>,

    /// Whether retention and eviction delete images although the node may not list all pods. They may then delete images that run
    #[arg(id = "kubernetes.delete_unlisted", long = "kubernetes-delete-unlisted", value_name = "BOOL")]
    #[arg(action = clap::ArgAction::Set, default_value = "false")]
    pub(crate) delete_unlisted: bool,

    /// Name of the Secret with the scanner's key. The leader creates it and registers the key, unless the registry has one
    #[arg(id = "kubernetes.scanner_secret", long = "kubernetes-scanner-secret", value_name = "NAME")]
    pub(crate) scanner_secret: Option<String>,
}
