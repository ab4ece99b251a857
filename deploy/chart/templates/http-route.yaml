{{- if .Values.httpRoute.enabled -}}
{{- $name := include "flotilla.name" . -}}
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "flotilla.labels" . | nindent 4 }}
spec:
  parentRefs:
    {{- .Values.httpRoute.parentRefs | default "" | required "httpRoute: set parentRefs to your Gateway" | toYaml | nindent 4 }}
  hostnames: {{ (include "flotilla.hostNames" . | fromJson).names | default "" | required "httpRoute: set hosts to the names of the registry" | toJson }}
  rules:
    - backendRefs:
        - name: {{ $name }}
          port: {{ include "flotilla.port" . }}
      # A push of a large layer takes as long as it takes.
      timeouts:
        request: 0s
{{- if eq (include "flotilla.scheme" .) "https" }}
---
# The Gateway uses HTTPS to reach the nodes.
apiVersion: gateway.networking.k8s.io/v1
kind: BackendTLSPolicy
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "flotilla.labels" . | nindent 4 }}
spec:
  targetRefs:
    - group: ""
      kind: Service
      name: {{ $name }}
  validation:
    {{- if include "flotilla.certificate" . }}
    hostname: {{ (include "flotilla.hostNames" . | fromJson).names | first }}
    {{- else }}
    hostname: {{ $name }}.{{ .Release.Namespace }}.svc
    {{- end }}
    {{- if and (include "flotilla.certificate" .) (not .Values.httpRoute.authority) }}
    wellKnownCACertificates: System
    {{- else }}
    caCertificateRefs:
      - group: ""
        kind: ConfigMap
        name: {{ .Values.httpRoute.authority | default (printf "%s-cluster" $name) }}
    {{- end }}
{{- end }}
{{- end }}
