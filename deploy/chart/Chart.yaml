apiVersion: v2
name: flotilla
description: A highly available OCI registry for Kubernetes
type: application
version: 0.18.0
appVersion: 0.18.0
kubeVersion: ">=1.33.0-0"
