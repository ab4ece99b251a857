//! `flotilla credential-provider`: the kubelet's plugin, with which pods log in as their ServiceAccounts.

use anyhow::{Context as _, anyhow, ensure};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::values::{registry_host, syntax};

/// The only version of the protocol that has tokens.
pub(crate) const API_VERSION: &str = "credentialprovider.kubelet.k8s.io/v1";

/// The argument with which the kubelet runs the program.
pub(crate) const SUBCOMMAND: &str = "credential-provider";

/// The token in [`trial_request`], which the response repeats.
pub(crate) const TRIAL_TOKEN: &str = "not-a-token";

const REQUEST_KIND: &str = "CredentialProviderRequest";

/// A request with which a copy of this program can be tried.
pub(crate) fn trial_request() -> String {
    let image = "trial.invalid/image";
    json!({"apiVersion": API_VERSION, "kind": REQUEST_KIND, "image": image, "serviceAccountToken": TRIAL_TOKEN})
        .to_string()
}

/// Not `Debug`, because it contains a token.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Request {
    api_version: String,
    kind: String,
    image: String,
    service_account_token: String,
}

/// Answers a request. The kubelet logs errors, so they never contain the token.
pub(crate) fn respond(request: &str) -> anyhow::Result<Value> {
    let request: Request = syntax::json(request).map_err(|reason| anyhow!("cannot read the request: {reason}"))?;
    ensure!(request.kind == REQUEST_KIND, "expected a {REQUEST_KIND} on standard input");
    ensure!(
        request.api_version == API_VERSION,
        "set apiVersion to {API_VERSION} in the configuration of this provider"
    );
    ensure!(
        !request.service_account_token.is_empty(),
        "the kubelet sent no token: the configuration of this provider needs tokenAttributes, and the pod a ServiceAccount"
    );
    let registry = registry_of(&request.image).context(
        "the image has an invalid name or is on Docker Hub, which gets no tokens: correct matchImages of this provider",
    )?;
    Ok(json!({
        "apiVersion": API_VERSION,
        "kind": "CredentialProviderResponse",
        "cacheKeyType": "Registry",
        // The kubelet caches and renews the token itself.
        "cacheDuration": "0s",
        "auth": {registry: {"username": "token", "password": request.service_account_token}},
    }))
}

/// The registry as the image writes it, unless that is Docker Hub, which must never get a token.
fn registry_of(image: &str) -> Option<&str> {
    let (first, _) = image.split_once('/')?;
    let is_host = first.contains(['.', ':']) || first == "localhost";
    let is_other = registry_host::registry_of(first).is_ok_and(|name| name != registry_host::DOCKER_HUB);
    (is_host && is_other).then_some(first)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request() -> Value {
        json!({
            "kind": "CredentialProviderRequest",
            "apiVersion": "credentialprovider.kubelet.k8s.io/v1",
            "image": "flotilla.flotilla.svc:5000/team/app",
            "serviceAccountToken": "a.secret.token",
            "serviceAccountAnnotations": {},
        })
    }

    #[test]
    fn the_token_is_the_password_for_the_registry_of_the_image() {
        let wanted = json!({
            "kind": "CredentialProviderResponse",
            "apiVersion": "credentialprovider.kubelet.k8s.io/v1",
            "cacheKeyType": "Registry",
            "cacheDuration": "0s",
            "auth": {"flotilla.flotilla.svc:5000": {"username": "token", "password": "a.secret.token"}},
        });
        assert_eq!(respond(&request().to_string()).expect("a response"), wanted);
    }

    #[test]
    fn errors_say_what_to_change_and_never_repeat_the_token() {
        for (field, value, said) in [
            ("kind", json!("Pod"), "expected a CredentialProviderRequest"),
            ("apiVersion", json!("credentialprovider.kubelet.k8s.io/v1beta1"), "set apiVersion"),
            ("serviceAccountToken", json!(""), "tokenAttributes"),
            ("serviceAccountToken", json!(["a.secret.token"]), "wrong type"),
            ("image", json!("alpine"), "matchImages"),
            ("image", json!("library/alpine"), "matchImages"),
            ("image", json!("docker.io/library/alpine"), "matchImages"),
            ("image", json!("index.docker.io/library/alpine"), "matchImages"),
        ] {
            let mut request = request();
            request[field] = value;
            let error = format!("{:#}", respond(&request.to_string()).expect_err(said));
            assert!(error.contains(said) && !error.contains("secret"), "{request}: {error}");
        }
    }
}
