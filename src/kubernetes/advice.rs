//! Says what to correct when the API server cannot be used.

use std::error::Error;
use std::io;

use anyhow::anyhow;
use kube::client::AuthError;
use tower::BoxError;

/// The token for the user of a kubeconfig file cannot be had. Unlike kube's error, this never quotes the output of a
/// plugin, which may have a token.
#[derive(Debug, Clone, thiserror::Error)]
#[error(
    "cannot log in to Kubernetes: {0}. Provide the file or the plugin that the user in the kubeconfig needs, or give that \
     user the token of a ServiceAccount"
)]
pub(super) struct KubeconfigLoginError(String);

impl KubeconfigLoginError {
    pub(super) fn of(error: &AuthError) -> Self {
        Self(match error {
            AuthError::AuthExecRun { cmd, out } => format!("the plugin {cmd} has failed ({})", out.status),
            AuthError::AuthExecParse(_) => "the output of the plugin is not an ExecCredential".to_owned(),
            other => other.to_string(),
        })
    }
}

/// Replaces kube's error for a token that cannot be renewed, and passes all other errors of a request on.
pub(super) fn without_plugin_output(error: BoxError) -> BoxError {
    match error.downcast::<AuthError>() {
        Ok(failure) => Box::new(KubeconfigLoginError::of(&failure)),
        Err(other) => other,
    }
}

/// What to do about an error status, as a text to append to it; empty if it says nothing about the configuration.
pub(super) fn for_status(code: u16) -> &'static str {
    match code {
        401 => {
            ". The token or certificate has expired, or is for another cluster: renew it in the kubeconfig, and restart \
             flotilla. In a pod, check that its ServiceAccount exists, and restart the pod"
        }
        403 => ". Allow that in a ClusterRole of this account, as the chart does, or check the user in the kubeconfig",
        300..=400 | 404 => ". Check that `server` in the kubeconfig is the address of the API server",
        500.. => ". Check the API server, and any proxy before it",
        _ => "",
    }
}

/// Adds what to do to the error of a request that got no usable response.
pub(super) fn unanswered(error: &anyhow::Error) -> anyhow::Error {
    // If a token cannot be renewed, kube reports that as the error of a layer.
    if let Some(failure) = error.chain().find_map(|cause| cause.downcast_ref::<KubeconfigLoginError>()) {
        return failure.clone().into();
    }
    // The other causes of kube's errors only name its layers.
    let cause = match error.downcast_ref::<kube::Error>() {
        Some(_) => error.root_cause().to_string(),
        None => format!("{error:#}"),
    };
    let advice = match tls_error(error) {
        Some(rustls::Error::InvalidCertificate(_)) => {
            "Check that `server` and `certificate-authority-data` in the kubeconfig belong to the same cluster"
        }
        Some(rustls::Error::AlertReceived(_)) => {
            "Check the port of `server`, and the client certificate in the kubeconfig"
        }
        _ => {
            "Check that the API server runs, the scheme, host and port of `server` in the kubeconfig, and any firewall or \
             NetworkPolicy on the way"
        }
    };
    anyhow!("{cause}. {advice}")
}

/// The error of TLS among the causes. An `io::Error` wraps it, and does not list it as its source.
fn tls_error(error: &anyhow::Error) -> Option<&rustls::Error> {
    let mut cause: &(dyn Error + 'static) = error.root_cause();
    while let Some(wrapped) = cause.downcast_ref::<io::Error>().and_then(io::Error::get_ref) {
        cause = wrapped;
    }
    cause.downcast_ref()
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt as _;
    use std::process::{ExitStatus, Output};

    use super::*;

    #[test]
    fn the_output_of_a_failing_plugin_is_not_repeated() {
        let status = ExitStatus::from_raw(3 << 8);
        let out = Output { status, stdout: b"hunter2".to_vec(), stderr: b"hunter2".to_vec() };
        let failure = AuthError::AuthExecRun { cmd: "get-token".to_owned(), out: Box::new(out) };
        let error = kube::Error::Service(without_plugin_output(Box::new(failure)));
        let said = format!("{:#}", unanswered(&anyhow::Error::new(error)));
        assert!(
            said.starts_with("cannot log in to Kubernetes: the plugin get-token has failed (exit status: 3)"),
            "{said}"
        );
        assert!(!said.contains("hunter2"), "{said}");
    }

    #[test]
    fn a_wrong_authority_is_told_from_a_wrong_address() {
        let advice = |error: io::Error| unanswered(&kube::Error::Service(Box::new(error)).into()).to_string();
        let unknown = rustls::Error::InvalidCertificate(rustls::CertificateError::UnknownIssuer);
        let said = advice(io::Error::other(io::Error::other(unknown)));
        assert!(said.starts_with("invalid peer certificate") && said.contains("certificate-authority-data"), "{said}");
        let said = advice(io::ErrorKind::ConnectionRefused.into());
        assert!(said.starts_with("connection refused. Check that the API server runs"), "{said}");
    }
}
