{{- if include "flotilla.isRegistry" . -}}
{{- $name := include "flotilla.name" . -}}
{{- $names := (include "flotilla.hostNames" . | fromJson).names -}}
{{- $peers := list -}}
{{- range until (min 3 (int .Values.replicas) | int) -}}
{{- $peers = append $peers (printf "%s-%d.%s-peers:7000" $name . $name) -}}
{{- end -}}
# Settings for all nodes. The addresses of each node are set in the StatefulSet. A node has the same name as its pod.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "flotilla.labels" . | nindent 4 }}
data:
  # The first three nodes. Later nodes find the cluster through them.
  FLOTILLA_PEERS: {{ join "," $peers }}
  FLOTILLA_DATA_DIR: /var/lib/flotilla
  FLOTILLA_SECRET_FILE: /etc/flotilla/secret/cluster.secret
  # Where commands in a pod reach its node, as in `kubectl exec -n flotilla flotilla-0 -- /flotilla cluster status`.
  {{- if include "flotilla.certificate" . }}
  FLOTILLA_URL: https://{{ $names | default (list "") | first | required "certificate: set hosts to the names that it is valid for" }}:5000
  FLOTILLA_TLS_CERT: /etc/flotilla/tls/tls.crt
  FLOTILLA_TLS_KEY: /etc/flotilla/tls/tls.key
  {{- else }}
  FLOTILLA_URL: {{ include "flotilla.scheme" . }}://localhost:5000
  {{- end }}
  {{- if include "flotilla.hasWebhooks" . }}
  FLOTILLA_ADMISSION_LISTEN: 0.0.0.0:8443
  {{- with .Values.admission.callers }}
  FLOTILLA_ADMISSION_CALLERS: {{ join "," . | quote }}
  {{- end }}
  {{- end }}
  {{- with .Values.trustedProxies }}
  {{- if hasKey $.Values.settings "FLOTILLA_TRUSTED_PROXIES" }}{{ fail "set either trustedProxies or settings.FLOTILLA_TRUSTED_PROXIES" }}{{ end }}
  FLOTILLA_TRUSTED_PROXIES: {{ join "," . | quote }}
  {{- end }}
  {{- if eq (toString (.Values.rbac).create) "false" }}
  FLOTILLA_KUBERNETES_ROLE_OPTIONAL: "true"
  {{- end }}
  {{- if eq (toString (.Values.rbac).reviewAccess) "false" }}
  FLOTILLA_KUBERNETES_ACCESS_REVIEWS: "false"
  {{- end }}
  {{- if or .Values.backup.restore .Values.backup.rehearsal }}
  FLOTILLA_AWAIT_RESTORE: "true"
  {{- end }}
  {{- if and (.Values.scanner).enabled (include "flotilla.grants" (list . "create")) }}
  FLOTILLA_KUBERNETES_SCANNER_SECRET: {{ include "flotilla.scannerSecret" . }}
  {{- end }}
  {{- with (.Values.retention).reporter }}
  FLOTILLA_KUBERNETES_REPORTER: {{ quote . }}
  {{- end }}
  {{- if (.Values.retention).deleteUnlisted }}
  FLOTILLA_KUBERNETES_DELETE_UNLISTED: "true"
  {{- end }}
  {{- range $key, $value := .Values.settings }}
  {{- /* Helm reads numbers as floats, and would write 1000000 as 1e+06. */}}
  {{ $key }}: {{ kindIs "float64" $value | ternary (int64 $value | toString) (toString $value) | quote }}
  {{- end }}
{{- end }}
