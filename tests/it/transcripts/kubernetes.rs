//! Policies, and the commands that work with Kubernetes.

use anyhow::Result;

use super::transcript::Transcript;

#[test]
fn a_decision_is_explained() -> Result<()> {
    Transcript::with_node()
        .push("app:v1", "first")
        .file(
            "rules.yaml",
            "kind: settings\n\
                 registry_names: [registry.example]\n\
                 ---\n\
                 kind: policy\n\
                 name: production\n\
                 mode: enforce\n\
                 default: deny\n\
                 rules:\n\
                 - {name: no-latest, images: ['**:latest'], verb: deny}\n\
                 - {name: ours, images: ['registry.example/**'], verb: approve}\n",
        )
        .record(&[
            "flotilla apply -f rules.yaml",
            "flotilla policy explain registry.example/app:v1 -n default",
            "flotilla policy explain registry.example/app -n default",
            "flotilla policy explain nginx:1 -n default",
        ])
}

#[test]
fn an_explanation_needs_a_namespace_and_an_image() -> Result<()> {
    Transcript::with_node().record(&[
        "flotilla policy explain nginx:1",
        "flotilla policy explain 'not an image' -n default",
        "flotilla policy explain nginx:1 -n default",
    ])
}

#[test]
fn commands_for_kubernetes_say_what_is_missing() -> Result<()> {
    Transcript::with_node().record(&["flotilla running", "flotilla reporter list", "flotilla cluster resize 3"])
}

#[test]
fn the_setup_of_a_machine_needs_a_registry_unless_it_is_a_check() -> Result<()> {
    Transcript::offline().record(&[
        "mkdir machine",
        "flotilla node-setup --root machine",
        "flotilla node-setup --root machine --registry registry.example --mirror https://mirror.example --check",
    ])
}

#[test]
fn files_for_kubernetes_must_exist() -> Result<()> {
    Transcript::offline().record(&[
        "flotilla policy test cases",
        "flotilla policy webhooks --webhook-ca ca.crt",
        "flotilla reporter run --cluster prod-eu --kubeconfig config --once",
        "echo '{}' | flotilla credential-provider",
    ])
}
