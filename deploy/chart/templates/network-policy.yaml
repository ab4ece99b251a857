{{- if and (include "flotilla.isRegistry" .) .Values.networkPolicy.enabled -}}
# Clients may come from anywhere, but only nodes may use the port between the nodes.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "flotilla.name" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "flotilla.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "flotilla.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - port: 5000
        {{- if include "flotilla.hasWebhooks" . }}
        # The API server has no pod that could be selected.
        - port: 8443
        {{- end }}
    - from:
        - podSelector:
            matchLabels:
              {{- include "flotilla.selector" . | nindent 14 }}
      ports:
        - port: 7000
{{- end }}
