//! What a kubelet reads from a pod to start its container: names, users, environment and arguments.

use std::collections::BTreeMap;
use std::fs;

use anyhow::{Context, bail, ensure};
use serde_json::Value;

const DOCKERFILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/Dockerfile");

pub(super) type Environment = BTreeMap<String, String>;

/// A pod, as the API server returned it. Only its first container is run.
#[derive(Clone, Debug)]
pub(super) struct Pod {
    pub(super) name: String,
    pub(super) namespace: String,
    /// Differs from that of the previous pod of this name.
    pub(super) uid: String,
    pub(super) object: Value,
}

impl Pod {
    pub(super) fn new(object: Value) -> anyhow::Result<Self> {
        let field = |name: &str| anyhow::Ok(text(&object["metadata"][name])?.to_owned());
        Ok(Self { name: field("name")?, namespace: field("namespace")?, uid: field("uid")?, object })
    }

    pub(super) fn container(&self) -> &Value {
        &self.object["spec"]["containers"][0]
    }

    /// The machine that a DaemonSet created it for.
    pub(super) fn wanted_machine(&self) -> Option<&str> {
        let required =
            &self.object["spec"]["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"];
        required["nodeSelectorTerms"][0]["matchFields"][0]["values"][0].as_str()
    }

    /// The path of an object in the pod's namespace.
    pub(super) fn path(&self, kind: &str, name: &str) -> String {
        format!("/api/v1/namespaces/{}/{kind}/{name}", self.namespace)
    }

    /// The names under which others find it, if a Service without an address gives it some.
    pub(super) fn host_names(&self) -> Vec<String> {
        let Some(service) = self.object["spec"]["subdomain"].as_str() else { return vec![self.name.clone()] };
        let short = format!("{}.{service}", self.name);
        ["", &format!(".{}", self.namespace), &format!(".{}.svc", self.namespace)]
            .map(|end| short.clone() + end)
            .to_vec()
    }

    /// The user and group of the process, and the group of its volumes.
    pub(super) fn ids(&self) -> anyhow::Result<[u64; 3]> {
        let contexts = [&self.container()["securityContext"], &self.object["spec"]["securityContext"]];
        let id = |name: &str| contexts.iter().find_map(|context| context[name].as_u64());
        Ok([id("runAsUser").context("runAsUser")?, id("runAsGroup").unwrap_or(0), id("fsGroup").unwrap_or(0)])
    }

    /// The value that a `fieldRef` names.
    pub(super) fn field(&self, reference: &Value) -> anyhow::Result<String> {
        let pointer = format!("/{}", text(&reference["fieldPath"])?.replace('.', "/"));
        Ok(text(self.object.pointer(&pointer).context(pointer)?)?.to_owned())
    }

    /// The image's environment, then the ConfigMaps, then one variable after the other, which can use those before it.
    pub(super) fn environment(&self, maps: &BTreeMap<String, Value>) -> anyhow::Result<Environment> {
        let mut environment = image_environment()?;
        for source in list(&self.container()["envFrom"]) {
            let name = text(&source["configMapRef"]["name"])?;
            let data = maps.get(name).and_then(|map| map["data"].as_object());
            for (key, value) in data.with_context(|| format!("there is no ConfigMap {name}"))? {
                environment.insert(key.clone(), text(value)?.to_owned());
            }
        }
        for variable in list(&self.container()["env"]) {
            let value = match (&variable["value"], &variable["valueFrom"]["fieldRef"]) {
                (Value::String(value), _) => expanded(value, &environment),
                (_, Value::Null) => bail!("this variable is not supported: {variable}"),
                (_, reference) => self.field(reference)?,
            };
            environment.insert(text(&variable["name"])?.to_owned(), value);
        }
        Ok(environment)
    }

    /// What follows the image's entrypoint.
    pub(super) fn arguments(&self, environment: &Environment) -> anyhow::Result<Vec<String>> {
        ensure!(self.container()["command"].is_null(), "only the image's entrypoint is supported");
        list(&self.container()["args"]).map(|argument| Ok(expanded(text(argument)?, environment))).collect()
    }
}

/// What the image sets by itself.
fn image_environment() -> anyhow::Result<Environment> {
    let dockerfile = fs::read_to_string(DOCKERFILE).context(DOCKERFILE)?.replace("\\\n", " ");
    let settings = dockerfile.lines().filter_map(|line| line.strip_prefix("ENV ")).flat_map(str::split_whitespace);
    Ok(settings.filter_map(|text| text.split_once('=')).map(|(key, value)| (key.into(), value.into())).collect())
}

pub(super) fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

pub(super) fn text(value: &Value) -> anyhow::Result<&str> {
    value.as_str().with_context(|| format!("{value} is not a string"))
}

/// `$(NAME)` becomes the variable's value where there is one; `$$` stands for `$`.
fn expanded(template: &str, environment: &BTreeMap<String, String>) -> String {
    let mut result = String::new();
    let mut rest = template;
    while let Some(at) = rest.find('$') {
        result.push_str(&rest[..at]);
        rest = &rest[at..];
        let reference = rest.strip_prefix("$(").and_then(|after| after.split_once(')'));
        let known = reference.and_then(|(name, after)| Some((environment.get(name)?, after)));
        match known {
            Some((value, after)) => {
                result.push_str(value);
                rest = after;
            }
            None => {
                result.push('$');
                rest = rest.strip_prefix("$$").unwrap_or(&rest[1..]);
            }
        }
    }
    result + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_are_filled_in_as_a_kubelet_does() {
        let environment = BTreeMap::from([("A".to_owned(), "one".to_owned()), ("B".to_owned(), "$(A)".to_owned())]);
        let cases =
            [("$(A).b:$(B)", "one.b:$(A)"), ("$(C) $", "$(C) $"), ("$$(A) $A", "$(A) $A"), ("$(A", "$(A"), ("", "")];
        for (template, wanted) in cases {
            assert_eq!(expanded(template, &environment), wanted, "{template}");
        }
    }
}
