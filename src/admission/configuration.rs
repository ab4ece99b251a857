//! The webhook configurations for the API server of a Kubernetes cluster.

use std::collections::BTreeMap;

use k8s_openapi::ByteString;
use k8s_openapi::api::admissionregistration::v1::{
    MutatingWebhook, MutatingWebhookConfiguration, RuleWithOperations, ServiceReference, ValidatingWebhook,
    ValidatingWebhookConfiguration, WebhookClientConfig,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, LabelSelectorRequirement, ObjectMeta};

use super::review::{POD_RESOURCES, TEMPLATES};
use crate::kubernetes::{KEYED_PIN_WEBHOOK, PIN_WEBHOOK};

/// The name of both configurations.
const NAME: &str = "flotilla";

/// How long the API server waits for a response, in seconds. This is short because it can delay every pod.
const TIMEOUT_SECONDS: i32 = 5;

/// Where the API server finds the webhooks, and which namespaces are excluded.
pub(crate) struct Target {
    /// The namespace of the registry. It is excluded, so that the registry can start while no node is running.
    pub(crate) namespace: String,
    /// More namespaces to exclude, such as those of network and storage drivers, which the registry needs to start.
    pub(crate) excluded: Vec<String>,
    /// Whether the namespaces that AKS manages are excluded. Elsewhere, anybody who may label a namespace could use that.
    pub(crate) excludes_aks: bool,
    pub(crate) service: String,
    pub(crate) port: u16,
    /// Used instead of the Service if it is set.
    pub(crate) url: Option<String>,
    /// The certificate authority of the webhooks, in PEM format.
    pub(crate) authority: Vec<u8>,
    /// The key of the mutating webhook, if it needs one.
    pub(crate) key: Option<String>,
}

/// The configurations for built-in kinds and for custom `workloads`, each written as `GROUP/RESOURCE`.
pub(crate) fn configurations<'a>(
    target: &Target,
    workloads: impl Iterator<Item = &'a str>,
) -> (MutatingWebhookConfiguration, ValidatingWebhookConfiguration) {
    let rules = rules(workloads);
    // Otherwise, AKS edits the selectors, and the next server-side apply fails with a conflict.
    let annotations = BTreeMap::from([("admissions.enforcer/disabled".to_owned(), "true".to_owned())]);
    let metadata =
        || ObjectMeta { name: Some(NAME.into()), annotations: Some(annotations.clone()), ..ObjectMeta::default() };
    let mutate = MutatingWebhook {
        name: PIN_WEBHOOK.into(),
        admission_review_versions: vec!["v1".into()],
        side_effects: "None".into(),
        // If this webhook does not answer, the other one still checks the object.
        failure_policy: Some("Ignore".into()),
        match_policy: Some("Equivalent".into()),
        reinvocation_policy: Some("IfNeeded".into()),
        timeout_seconds: Some(TIMEOUT_SECONDS),
        client_config: target.client_config("/admission/mutate"),
        namespace_selector: Some(target.namespaces()),
        rules: Some(rules.clone()),
        ..MutatingWebhook::default()
    };
    let mut mutating = Vec::new();
    if let Some(key) = &target.key {
        let client_config = target.client_config(&format!("/admission/mutate/{key}"));
        mutating.push(MutatingWebhook { name: KEYED_PIN_WEBHOOK.into(), client_config, ..mutate.clone() });
    }
    // During an upgrade or after a rollback, this one reaches the nodes of the previous release.
    mutating.push(mutate);
    let validate = ValidatingWebhook {
        name: "judge.flotilla.dev".into(),
        admission_review_versions: vec!["v1".into()],
        side_effects: "None".into(),
        failure_policy: Some("Fail".into()),
        match_policy: Some("Equivalent".into()),
        timeout_seconds: Some(TIMEOUT_SECONDS),
        client_config: target.client_config("/admission/validate"),
        namespace_selector: Some(target.namespaces()),
        rules: Some(rules),
        ..ValidatingWebhook::default()
    };
    (
        MutatingWebhookConfiguration { metadata: metadata(), webhooks: Some(mutating) },
        ValidatingWebhookConfiguration { metadata: metadata(), webhooks: Some(vec![validate]) },
    )
}

impl Target {
    fn client_config(&self, path: &str) -> WebhookClientConfig {
        let service = ServiceReference {
            namespace: self.namespace.clone(),
            name: self.service.clone(),
            path: Some(path.to_owned()),
            port: Some(self.port.into()),
        };
        WebhookClientConfig {
            ca_bundle: Some(ByteString(self.authority.clone())),
            url: self.url.as_ref().map(|url| format!("{}{path}", url.trim_end_matches('/'))),
            service: self.url.is_none().then_some(service),
        }
    }

    fn namespaces(&self) -> LabelSelector {
        let own = [self.namespace.clone(), "kube-system".into()];
        let not_in = |key: &str, values: Vec<String>| LabelSelectorRequirement {
            key: key.into(),
            operator: "NotIn".into(),
            values: Some(values),
        };
        let mut expressions = vec![not_in("kubernetes.io/metadata.name", [&own, &self.excluded[..]].concat())];
        if self.excludes_aks {
            expressions.push(not_in("kubernetes.azure.com/managedby", vec!["aks".into()]));
        }
        LabelSelector { match_expressions: Some(expressions), match_labels: None }
    }
}

/// One rule for each API group.
fn rules<'a>(workloads: impl Iterator<Item = &'a str>) -> Vec<RuleWithOperations> {
    let mut groups: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for resource in POD_RESOURCES {
        groups.entry("").or_default().push(resource.into());
    }
    for (group, resource, _) in TEMPLATES {
        groups.entry(group).or_default().push(resource.into());
    }
    for (group, resource) in workloads.filter_map(|workload| workload.split_once('/')) {
        groups.entry(group).or_default().push(resource.into());
    }
    let is_known = |group: &str| group.is_empty() || TEMPLATES.iter().any(|(known, ..)| *known == group);
    let rule = |(group, resources): (&str, Vec<String>)| RuleWithOperations {
        operations: Some(vec!["CREATE".into(), "UPDATE".into()]),
        // Kubernetes converts its own kinds to this version. Custom resources may have any version.
        api_versions: Some(vec![if is_known(group) { "v1" } else { "*" }.into()]),
        api_groups: Some(vec![group.into()]),
        resources: Some(resources),
        scope: Some("Namespaced".into()),
    };
    groups.into_iter().map(rule).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    fn target() -> Target {
        let namespace = "flotilla".to_owned();
        let service = "flotilla".to_owned();
        Target {
            namespace,
            excluded: Vec::new(),
            excludes_aks: false,
            service,
            port: 8443,
            url: None,
            authority: Vec::new(),
            key: None,
        }
    }

    fn written(workloads: &[&str]) -> [Value; 2] {
        let (mutating, validating) = configurations(&target(), workloads.iter().copied());
        [serde_json::to_value(mutating), serde_json::to_value(validating)].map(|written| written.expect("JSON"))
    }

    #[test]
    fn the_file_in_deploy_is_what_is_made() {
        let text = std::fs::read_to_string("deploy/admission/webhooks.yaml").expect("a file");
        let documents: Vec<Value> = serde_saphyr::from_multiple(&text).expect("YAML");
        assert_eq!(documents, written(&[]));
    }

    /// The registry must be able to start while no node is running.
    #[test]
    fn what_the_registry_needs_is_left_out_by_the_configuration_itself() {
        for (configuration, policy) in written(&["argoproj.io/rollouts"]).iter().zip(["Ignore", "Fail"]) {
            let webhook = &configuration["webhooks"][0];
            assert_eq!(webhook["failurePolicy"], policy);
            assert!(webhook["timeoutSeconds"].as_i64().is_some_and(|seconds| seconds <= 5));
            let selector = &webhook["namespaceSelector"]["matchExpressions"][0];
            assert_eq!(selector["key"], "kubernetes.io/metadata.name");
            assert_eq!(selector["operator"], "NotIn");
            assert_eq!(selector["values"], serde_json::json!(["flotilla", "kube-system"]));
        }
        // The command that removes the webhook must be documented.
        let documented = std::fs::read_to_string("docs/admission.md").expect("a file");
        assert!(documented.contains("kubectl delete validatingwebhookconfiguration"));
    }

    #[test]
    fn a_cold_start_does_not_wait_for_the_webhooks_in_excluded_namespaces() {
        let target = Target { excluded: vec!["calico-system".into(), "longhorn-system".into()], ..target() };
        let (mutating, validating) = configurations(&target, std::iter::empty());
        for selector in
            [&mutating.webhooks.unwrap()[0].namespace_selector, &validating.webhooks.unwrap()[0].namespace_selector]
        {
            let excluded =
                selector.as_ref().and_then(|selector| selector.match_expressions.as_ref()?[0].values.as_ref());
            assert_eq!(excluded.unwrap(), &["flotilla", "kube-system", "calico-system", "longhorn-system"]);
        }
    }

    #[test]
    fn further_kinds_are_sent_too() {
        let [mutating, _] = written(&["argoproj.io/rollouts", "apps/others"]);
        let rules = mutating["webhooks"][0]["rules"].as_array().expect("rules").clone();
        let of = |group: &str| rules.iter().find(|rule| rule["apiGroups"][0] == group).cloned().expect("a group");
        assert_eq!(of("argoproj.io")["resources"], serde_json::json!(["rollouts"]));
        assert_eq!(of("argoproj.io")["apiVersions"], serde_json::json!(["*"]));
        assert!(of("apps")["resources"].as_array().is_some_and(|all| all.iter().any(|one| one == "others")));
        assert!(
            of("")["resources"].as_array().is_some_and(|all| all.iter().any(|one| one == "pods/ephemeralcontainers"))
        );
    }
}
