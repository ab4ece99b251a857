//! `deploy/kustomize`, applied to a real API server. How its pods behave is the scenario `kubernetes manual` of `chaos-tests`.

use anyhow::{Result, ensure};
use chaos_tests::kubernetes::Kubernetes;
use chaos_tests::tools;

const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/kustomize");

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs test tools"]
async fn a_real_api_server_takes_the_manifests() -> Result<()> {
    let programs = tools::find(["etcd", "kube-apiserver", "kubectl"])?;
    let kubernetes = Kubernetes::start(programs).await?;
    let namespace = format!("{FOLDER}/namespace.yaml");
    for apply in [&["-f", &namespace][..], &["--dry-run=server", "-k", FOLDER], &["-k", FOLDER]] {
        let said = kubernetes.kubectl(&[&["apply"], apply].concat()).await?;
        ensure!(said.done && !said.err.contains("Warning"), "{}", said.err);
    }
    // What the nodes may do is tested by what they do.
    for (verb, resource, namespace) in [
        ("get", "secrets/another", "flotilla"),
        ("list", "secrets", "flotilla"),
        ("create", "secrets", "default"),
        ("get", "configmaps/flotilla", "flotilla"),
        ("delete", "pods", "flotilla"),
    ] {
        let account = "--as=system:serviceaccount:flotilla:flotilla";
        let said = kubernetes.kubectl(&["auth", "can-i", verb, resource, "-n", namespace, account]).await?;
        ensure!(!said.done && said.out.trim() == "no", "{verb} {resource} in {namespace}: {said:?}");
    }
    Ok(())
}
