{{- if .Values.monitoring.enabled -}}
{{- $name := include "flotilla.name" . -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-dashboard
  namespace: {{ .Release.Namespace }}
  labels:
    {{- /* Grafana's sidecar looks for this label. */}}
    {{- include "flotilla.labelsWith" (list . $name (merge (dict) .Values.monitoring.labels (dict "grafana_dashboard" "1"))) | nindent 4 }}
data:
  flotilla.json: |
    {{- .Files.Get "dashboard.json" | trim | nindent 4 }}
{{- end }}
