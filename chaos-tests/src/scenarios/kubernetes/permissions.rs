//! What the pods asked the API server for, compared with the permissions that they have.

use std::collections::BTreeSet;
use std::ops::Range;

use serde_json::Value;

use super::installation::Installation;
use crate::checkers::none_of;

const ACCOUNT: &str = "system:serviceaccount:flotilla:flotilla";
const WEBHOOKS: &str = "validatingwebhookconfigurations";

/// How many lines the audit log has.
pub(super) fn position(on: &Installation) -> anyhow::Result<usize> {
    Ok(on.cluster.kubernetes.audit_log()?.lines().count())
}

/// No request of the nodes was denied, outside of these lines of the audit log. Prints the permissions that they did not use.
pub(super) async fn check(on: &Installation, except: Range<usize>) -> anyhow::Result<()> {
    let roles = "/apis/rbac.authorization.k8s.io/v1";
    let role = on.get(&format!("{roles}/namespaces/flotilla/roles/flotilla")).await?;
    let cluster_role = on.get(&format!("{roles}/clusterroles/flotilla:flotilla")).await?;
    let log = on.cluster.kubernetes.audit_log()?;
    // The last line may be incomplete.
    let lines = log.split_inclusive('\n').enumerate();
    let lines = lines.filter(|(number, line)| !except.contains(number) && line.ends_with('\n'));
    // Without the webhooks, the chart does not let the nodes look for them, and they take the denial as the answer.
    let has_webhooks = cluster_role.to_string().contains(WEBHOOKS);
    let log: String = lines.map(|(_, line)| line).filter(|line| has_webhooks || !line.contains(WEBHOOKS)).collect();
    println!("permissions that the pods did not use: {:?}", unused(&log, ACCOUNT, &[role, cluster_role])?);
    Ok(())
}

/// No request of the reporter in this namespace was denied. Prints the permissions that it did not use.
pub(super) async fn check_reporter(on: &Installation, namespace: &str) -> anyhow::Result<()> {
    let name = format!("{namespace}:flotilla-reporter");
    let role = on.get(&format!("/apis/rbac.authorization.k8s.io/v1/clusterroles/{name}")).await?;
    let log = on.cluster.kubernetes.audit_log()?;
    let (complete, _) = log.rsplit_once('\n').unwrap_or_default();
    let unused = unused(complete, &format!("system:serviceaccount:{name}"), &[role])?;
    println!("permissions that {name} did not use: {unused:?}");
    Ok(())
}

/// Permissions in these roles that the account has not used.
///
/// # Errors
/// A request of the account was denied, or the log cannot be read.
fn unused(audit_log: &str, account: &str, roles: &[Value]) -> anyhow::Result<BTreeSet<String>> {
    let events: Vec<Value> = audit_log.lines().map(serde_json::from_str).collect::<Result<_, _>>()?;
    let own = || events.iter().filter(|event| event["user"]["username"] == account);
    let denied = own().filter(|event| event["responseStatus"]["code"] == 403);
    let denied: BTreeSet<String> = denied.map(|event| format!("{} {}", event["verb"], event["requestURI"])).collect();
    none_of("request denied", &Vec::from_iter(denied))?;
    let used: BTreeSet<String> = own().map(requested).collect();
    let given = roles.iter().flat_map(|role| strings(&role["rules"])).flat_map(permissions);
    Ok(given.filter(|permission| !used.contains(permission)).collect())
}

/// The permission that a request needed, as in `list deployments.apps`.
fn requested(event: &Value) -> String {
    let verb = text(&event["verb"]);
    let object = &event["objectRef"];
    match object {
        Value::Null => format!("{verb} {}", text(&event["requestURI"])),
        _ => {
            let name = text(&object["resource"]);
            let part = text(&object["subresource"]);
            let name = if part.is_empty() { name.to_owned() } else { format!("{name}/{part}") };
            format!("{verb} {}", resource(text(&object["apiGroup"]), &name))
        }
    }
}

fn permissions(rule: &Value) -> Vec<String> {
    let groups = strings(&rule["apiGroups"]).map(text);
    let resources = groups.flat_map(|group| strings(&rule["resources"]).map(move |name| resource(group, text(name))));
    let paths = strings(&rule["nonResourceURLs"]).map(|path| text(path).to_owned());
    let objects: Vec<String> = resources.chain(paths).collect();
    let verbs = strings(&rule["verbs"]).map(text);
    verbs.flat_map(|verb| objects.iter().map(move |object| format!("{verb} {object}"))).collect()
}

fn resource(group: &str, name: &str) -> String {
    if group.is_empty() { name.to_owned() } else { format!("{name}.{group}") }
}

fn strings(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_denied_request_is_an_error_and_an_unused_permission_is_listed() {
        let role = json!({"rules": [
            {"apiGroups": ["apps"], "resources": ["deployments", "daemonsets"], "verbs": ["list"]},
            {"nonResourceURLs": ["/keys"], "verbs": ["get"]},
        ]});
        let event = |code: u16| {
            let object = json!({"apiGroup": "apps", "resource": "deployments"});
            json!({"user": {"username": "a"}, "verb": "list", "objectRef": object, "responseStatus": {"code": code}})
        };
        let unused_after = |code| unused(&event(code).to_string(), "a", std::slice::from_ref(&role));
        let left = unused_after(200).expect("everything was allowed");
        assert_eq!(Vec::from_iter(left), ["get /keys", "list daemonsets.apps"]);
        assert!(unused_after(403).is_err());
    }
}
