{{- if and (include "flotilla.isRegistry" .) (ne (toString (.Values.podDisruptionBudget).enabled) "false") -}}
# When machines are drained, only one node may be down at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "flotilla.name" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "flotilla.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  # Otherwise, two nodes that are not ready would keep their machines from ever being drained.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{- include "flotilla.selector" . | nindent 6 }}
{{- end }}
