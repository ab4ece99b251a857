kind: settings
registry_names: ["registry.example.com"]
aliases:
  - {images: "docker.io/library/**", repositories: "mirror/library/**"}
workloads:
  argoproj.io/rollouts: /spec/template
---
kind: policy
name: production
mode: enforce
namespaces: ["prod-*"]
default: deny
pin: templates
templates: enforce
rules:
  - name: ours
    images: ["registry.example.com/**"]
    verb: approve
  - name: no-latest
    images: ["**:latest"]
    verb: deny
  - images: ["registry.example.com/**", "docker.io/library/*:1.[0-9]*"]
    verb: {require: {exists: true, max_age: 90d}}
---
kind: policy
name: would-be-stricter
mode: audit
default: approve
rules:
  - {images: ["**"], verb: {require: {digest: true, immutable_tag: true}}}
