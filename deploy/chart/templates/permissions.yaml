{{- if include "flotilla.isRegistry" . -}}
{{- $name := include "flotilla.name" . -}}
{{- $account := include "flotilla.serviceAccount" . -}}
{{- $subject := printf "- {kind: ServiceAccount, name: %s, namespace: %s}" $account .Release.Namespace -}}
{{- if ne (toString (.Values.serviceAccount).create) "false" }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $account }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "flotilla.labels" . | nindent 4 }}
  {{- with (.Values.serviceAccount).annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
# Only the nodes get a token: the StatefulSet asks for it.
automountServiceAccountToken: false
{{- end }}
{{- if include "flotilla.grants" (list . "create") }}
---
# The nodes create the cluster secret if it is missing. Kubernetes cannot limit `create` to a name.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "flotilla.labels" . | nindent 4 }}
rules:
  {{- $own_secret := empty .Values.secret.existing | ternary (include "flotilla.secret" .) "" }}
  {{- with list $own_secret (include "flotilla.scannerSecret" .) | compact }}
  - apiGroups: [""]
    resources: [secrets]
    verbs: [create]
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [{{ join ", " . }}]
    verbs: [get]
  {{- end }}
  - apiGroups: [""]
    resources: [configmaps]
    verbs: [create]
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [{{ $name }}-cluster]
    verbs: [get, patch]
  {{- if include "flotilla.nodesReadDocuments" . }}
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [{{ $name }}-documents]
    verbs: [get]
  {{- end }}
  - apiGroups: [""]
    resources: [events]
    verbs: [create]
  # Machines connect to the addresses of the Services, so the nodes' certificates must name them.
  - apiGroups: [""]
    resources: [services]
    resourceNames:
      - {{ $name }}
      {{- range $ordinal := until 21 }}
      - {{ $name }}-{{ $ordinal }}
      {{- end }}
    verbs: [get]
  # Nodes find each other before DNS has their addresses, and take the pod of a dead node out of the Services.
  {{- range $resource, $verb := dict "pods" "get" "pods/status" "patch" }}
  - apiGroups: [""]
    resources: [{{ $resource }}]
    resourceNames:
      {{- range $ordinal := until 21 }}
      - {{ $name }}-{{ $ordinal }}
      {{- end }}
    verbs: [{{ $verb }}]
  {{- end }}
  # The members follow `replicas`.
  - apiGroups: [apps]
    resources: [statefulsets]
    resourceNames: [{{ $name }}]
    verbs: [get]
  {{- if include "flotilla.grants" (list . "resize") }}
  # `flotilla cluster resize` scales the StatefulSet, and deletes the volumes of removed nodes.
  - apiGroups: [apps]
    resources: [statefulsets/scale]
    resourceNames: [{{ $name }}]
    verbs: [patch]
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    resourceNames:
      {{- range $ordinal := untilStep 1 21 1 }}
      - data-{{ $name }}-{{ $ordinal }}
      {{- end }}
    verbs: [delete]
  {{- end }}
  # A node keeps its blobs within the size of its claim, which may have been expanded.
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    resourceNames:
      {{- range $ordinal := until 21 }}
      - data-{{ $name }}-{{ $ordinal }}
      {{- end }}
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "flotilla.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name }}
subjects:
  {{ $subject }}
{{- $reviews := include "flotilla.grants" (list . "reviewAccess") }}
{{- $lists := include "flotilla.grants" (list . "listWorkloads") }}
{{- if or $reviews $lists (include "flotilla.hasWebhooks" .) }}
---
# Its name contains the namespace, so that two namespaces can have a release of the same name.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ .Release.Namespace }}:{{ $name }}
  labels:
    {{- include "flotilla.labels" . | nindent 4 }}
rules:
  {{- if $reviews }}
  # Logins with the tokens of ServiceAccounts, and permissions from roles in Kubernetes.
  - nonResourceURLs: [/openid/v1/jwks]
    verbs: [get]
  - apiGroups: [authorization.k8s.io]
    resources: [subjectaccessreviews]
    verbs: [create]
  {{- end }}
  {{- if $lists }}
  # Retention rules never delete images that run in the cluster.
  - apiGroups: [""]
    resources: [pods, podtemplates, replicationcontrollers]
    verbs: [list]
  - apiGroups: [apps]
    resources: [deployments, statefulsets, daemonsets, replicasets, controllerrevisions]
    verbs: [list]
  - apiGroups: [batch]
    resources: [jobs, cronjobs]
    verbs: [list]
  # `flotilla running` checks the platforms of the machines, and each node reads the zone of its own.
  - apiGroups: [""]
    resources: [nodes]
    verbs: [list]
  {{- end }}
  {{- if include "flotilla.hasWebhooks" . }}
  # The API server must trust the webhooks, whose certificate and key come from the cluster secret.
  - apiGroups: [admissionregistration.k8s.io]
    resources: [mutatingwebhookconfigurations, validatingwebhookconfigurations]
    resourceNames: [{{ $name }}]
    verbs: [get{{ if not .Values.admission.caBundle }}, patch{{ end }}]
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ .Release.Namespace }}:{{ $name }}
  labels:
    {{- include "flotilla.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ .Release.Namespace }}:{{ $name }}
subjects:
  {{ $subject }}
{{- end }}
{{- end }}
{{- end }}
