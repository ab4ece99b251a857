{{- /* With --reuse-values, an upgrade has no defaults for new values. */ -}}
{{- $reporter := .Values.reporter | default dict -}}
{{- $name := include "flotilla.reporterName" . -}}
{{- if not $reporter.cluster -}}
{{- if or $reporter.url $reporter.credentials $reporter.authority }}{{ fail "reporter: set cluster to the name under which the registry expects this cluster" }}{{ end -}}
{{- if include "flotilla.releaseHas" (list . "apps/v1" "Deployment" $name) -}}
{{- fail "this release is a reporter, and would become a registry without reporter.cluster. Pass its values again, or use --reuse-values" -}}
{{- end -}}
{{- else -}}
{{- /* The StatefulSet is deleted for a moment when volumes are enlarged, but its Service is always there. */ -}}
{{- if include "flotilla.releaseHas" (list . "v1" "Service" (printf "%s-peers" (include "flotilla.name" .))) -}}
{{- fail "this release is a registry, which reporter.cluster would remove. Install the reporter as a release of its own" -}}
{{- end -}}
{{- /* `helm template` cannot see what is installed, so these values are its only sign of that mistake. */ -}}
{{- $of_registry := dict "hosts" .Values.hosts "podsMayPull" .Values.podsMayPull "documents" (not (kindIs "invalid" .Values.documents)) "certificate" (or .Values.certificate.secret .Values.certificate.issuer) "secret" .Values.secret.existing -}}
{{- range list "admission" "backup" "httpRoute" "ingress" "monitoring" }}{{ $_ := set $of_registry . (get $.Values .).enabled }}{{ end -}}
{{- $_ := set $of_registry "backup.restore" (or .Values.backup.restore .Values.backup.rehearsal) -}}
{{- $_ = set $of_registry "scanner" (.Values.scanner).enabled -}}
{{- range $value, $is_set := $of_registry -}}
{{- if $is_set }}{{ fail (printf "%s is a value of a registry, but reporter.cluster installs only a reporter. Install the reporter as a release of its own" $value) }}{{ end -}}
{{- end -}}
{{- $labels := include "flotilla.labelsWith" (list . $name dict) -}}
{{- $bundle := include "flotilla.caBundle" . -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- $labels | nindent 4 }}
automountServiceAccountToken: false
{{- if include "flotilla.grants" (list . "create") }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ .Release.Namespace }}:{{ $name }}
  labels:
    {{- $labels | nindent 4 }}
rules:
  # The images in use, and the platforms of the machines.
  - apiGroups: [""]
    resources: [nodes, pods, podtemplates, replicationcontrollers]
    verbs: [list]
  - apiGroups: [apps]
    resources: [deployments, statefulsets, daemonsets, replicasets, controllerrevisions]
    verbs: [list]
  - apiGroups: [batch]
    resources: [jobs, cronjobs]
    verbs: [list]
  # This namespace identifies the cluster.
  - apiGroups: [""]
    resources: [namespaces]
    resourceNames: [kube-system]
    verbs: [get]
  # Whether the cluster calls the registry's webhooks.
  - apiGroups: [admissionregistration.k8s.io]
    resources: [validatingwebhookconfigurations]
    resourceNames: [flotilla]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ .Release.Namespace }}:{{ $name }}
  labels:
    {{- $labels | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ .Release.Namespace }}:{{ $name }}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace }}}
{{- end }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- $labels | nindent 4 }}
spec:
  replicas: 1
  strategy:
    type: Recreate
  selector:
    matchLabels:
      app.kubernetes.io/name: {{ $name }}
  template:
    {{- $pod := dict "chart" . "name" $name "values" .Values "account" $name "hasToken" true }}
    {{- include "flotilla.pod" (set $pod "placement" (pick .Values "affinity")) | nindent 4 }}
      containers:
        - name: reporter
          {{- include "flotilla.image" . | nindent 10 }}
          args: [reporter, run]
          terminationMessagePolicy: FallbackToLogsOnError
          env:
            {{- /* One line each, so that sed can delete them from deploy/reporter.yaml. */}}
            - {name: FLOTILLA_CLUSTER, value: {{ quote $reporter.cluster }}}
            - {name: FLOTILLA_URL, value: {{ required "reporter: set url to the address of the registry" $reporter.url | quote }}}
            {{- with $reporter.credentials }}
            - {name: FLOTILLA_USER, valueFrom: {secretKeyRef: {name: {{ quote . }}, key: user}}}
            {{- end }}
            {{- if $reporter.authority }}
            - {name: FLOTILLA_CA, value: /etc/flotilla/authority/ca.crt}
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
            {{- /* The registry is outside of this cluster, so it is not exempt from the proxy. */}}
            {{- with include "flotilla.outgoing" (list . "") }}
            {{- trim . | nindent 12 }}
            {{- end }}
          resources:
            {{- $reporter.resources | default (dict "requests" (dict "cpu" "10m" "memory" "64Mi")) | toYaml | nindent 12 }}
          securityContext:
            {{- include "flotilla.securityContext" . | nindent 12 }}
      {{- if or $reporter.authority $bundle }}
          volumeMounts:
            {{- if $reporter.authority }}
            - name: authority
              mountPath: /etc/flotilla/authority
              readOnly: true
            {{- end }}
            {{- if $bundle }}
            - name: ca-bundle
              mountPath: /etc/flotilla/ca-bundle
              readOnly: true
            {{- end }}
      volumes:
        {{- with $reporter.authority }}
        - name: authority
          configMap:
            name: {{ quote . }}
            optional: true
        {{- end }}
        {{- with $bundle }}
        - name: ca-bundle
          {{ . }}
        {{- end }}
      {{- end }}
{{- end }}
