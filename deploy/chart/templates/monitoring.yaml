{{- if .Values.monitoring.enabled -}}
{{- $name := include "flotilla.name" . -}}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "flotilla.labelsWith" (list . $name .Values.monitoring.labels) | nindent 4 }}
spec:
  # The alerts select the metrics by this label.
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels:
      {{- include "flotilla.selector" . | nindent 6 }}
      app.kubernetes.io/component: peers
  endpoints:
    - port: http
      scheme: {{ include "flotilla.scheme" . }}
      {{- if eq (include "flotilla.scheme" .) "https" }}
      # Metrics name no repositories or accounts, and Prometheus sends no password.
      tlsConfig:
        insecureSkipVerify: true
      {{- end }}
{{- end }}
