{{- if include "flotilla.isRegistry" . -}}
{{- $name := include "flotilla.name" . -}}
{{- if and .Values.service.externalTrafficPolicy (eq .Values.service.type "ClusterIP") }}{{ fail "service.externalTrafficPolicy needs the type NodePort or LoadBalancer" }}{{ end -}}
# For clients: sends requests to any node that is ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "flotilla.labels" . | nindent 4 }}
  {{- $defaults := dict }}
  {{- if include "flotilla.configuresTraefik" . }}
  {{- $_ := set $defaults "traefik.ingress.kubernetes.io/service.serversscheme" "https" }}
  {{- $_ = set $defaults "traefik.ingress.kubernetes.io/service.serverstransport" (printf "%s-%s@kubernetescrd" .Release.Namespace $name) }}
  {{- end }}
  {{- with merge (dict) (.Values.service.annotations | default dict) $defaults }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- if ne .Values.service.type "ClusterIP" }}
  type: {{ .Values.service.type }}
  {{- end }}
  {{- range $field := list "externalTrafficPolicy" "internalTrafficPolicy" "loadBalancerClass" "loadBalancerSourceRanges" "sessionAffinity" "trafficDistribution" }}
  {{- with get $.Values.service $field }}
  {{- dict $field . | toYaml | nindent 2 }}
  {{- end }}
  {{- end }}
  {{- if and (include "flotilla.prefersOwnZone" .) (not .Values.service.trafficDistribution) }}
  {{- /* Both mean the same. Before 1.35, the first depends on a feature gate; from then on, the second is deprecated. */}}
  trafficDistribution: {{ semverCompare ">=1.35.0-0" .Capabilities.KubeVersion.Version | ternary "PreferSameZone" "PreferClose" }}
  {{- end }}
  {{- with .Values.service.ipFamilyPolicy }}
  ipFamilyPolicy: {{ . }}
  {{- end }}
  {{- with .Values.service.ipFamilies }}
  ipFamilies:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  selector:
    {{- include "flotilla.selector" . | nindent 4 }}
  ports:
    - name: http
      port: {{ include "flotilla.port" . }}
      targetPort: http
      appProtocol: {{ include "flotilla.scheme" $ }}
      {{- with .Values.service.nodePort }}
      nodePort: {{ int . }}
      {{- end }}
---
# For the nodes: gives each pod a stable name, such as flotilla-0.flotilla-peers.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-peers
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "flotilla.labels" . | nindent 4 }}
    app.kubernetes.io/component: peers
spec:
  clusterIP: None
  # Nodes must find each other before any of them can be ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "flotilla.selector" . | nindent 4 }}
  ports:
    - name: http
      port: 5000
      targetPort: http
      appProtocol: {{ include "flotilla.scheme" $ }}
    - name: peer
      port: 7000
      targetPort: peer
{{- end }}
