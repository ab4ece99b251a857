{{- $name := printf "%s:%s" .Release.Namespace (include "flotilla.name" .) -}}
{{- $roles := list -}}
{{- /* Without this rule, the kubelet gets no token, and pulls without a login. Only its own log says so. */ -}}
{{- if include "flotilla.credentialProvider" . -}}
{{- $rule := dict "apiGroups" (list "") "resources" (list "flotilla") "verbs" (list "request-serviceaccounts-token-audience") -}}
{{- $roles = append $roles (dict "suffix" "tokens" "group" "system:nodes" "rule" $rule) -}}
{{- end -}}
{{- if include "flotilla.nodeSetup" . -}}
{{- /* node-setup reads its machine's zone, and the versions of its kubelet and containerd. A role cannot be limited to a pod's own Node. */ -}}
{{- $rule := dict "apiGroups" (list "") "resources" (list "nodes") "verbs" (list "get") -}}
{{- $account := printf "%s-node-setup" (include "flotilla.name" .) -}}
{{- $roles = append $roles (dict "suffix" "node-setup" "account" $account "rule" $rule) -}}
{{- end -}}
{{- if .Values.podsMayPull -}}
{{- if not (include "flotilla.grants" (list . "reviewAccess")) }}{{ fail "podsMayPull needs rbac.create and rbac.reviewAccess. Use access rules for serviceaccount:NAMESPACE/* instead" }}{{ end -}}
{{- $rule := dict "apiGroups" (list "flotilla") "resources" (list "repositories") "verbs" (list "pull") -}}
{{- $roles = append $roles (dict "suffix" "pull" "group" "system:serviceaccounts" "rule" $rule) -}}
{{- end -}}
{{- if not (include "flotilla.grants" (list . "create")) }}{{ $roles = list }}{{ end -}}
{{- range $roles }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $name }}:{{ .suffix }}
  labels:
    {{- include "flotilla.labels" $ | nindent 4 }}
rules:
  {{- toYaml (list .rule) | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ $name }}:{{ .suffix }}
  labels:
    {{- include "flotilla.labels" $ | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ $name }}:{{ .suffix }}
subjects:
  {{- if .group }}
  - {apiGroup: rbac.authorization.k8s.io, kind: Group, name: {{ quote .group }}}
  {{- else }}
  - {kind: ServiceAccount, name: {{ .account }}, namespace: {{ include "flotilla.nodeSetupNamespace" $ | quote }}}
  {{- end }}
{{- end }}
