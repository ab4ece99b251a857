# Three nodes in their own namespace. docs/install/helm.md explains how to install them, docs/install/operate.md how to scale them.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: flotilla
resources:
  - namespace.yaml
  - manifests.yaml

# The name includes a hash of the content, so a changed setting restarts the pods one by one.
configMapGenerator:
  - name: flotilla
    envs: [settings.env]
