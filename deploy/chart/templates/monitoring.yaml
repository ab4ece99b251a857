{{- if .Values.monitoring.enabled -}}
{{- $name := include "flotilla.name" . -}}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "flotilla.labels" . | nindent 4 }}
    {{- with .Values.monitoring.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  # The alerts select the metrics by this label.
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels:
      {{- include "flotilla.labels" . | nindent 6 }}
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
