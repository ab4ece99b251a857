{{- if .Values.ingress.enabled -}}
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ include "flotilla.name" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "flotilla.labels" . | nindent 4 }}
  {{- with .Values.ingress.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- with .Values.ingress.className }}
  ingressClassName: {{ . }}
  {{- end }}
  {{- $names := (include "flotilla.hostNames" . | fromJson).names | default "" | required "ingress: set hosts to the names of the registry" }}
  {{- with .Values.ingress.tlsSecret | default (include "flotilla.certificate" .) }}
  tls:
    - secretName: {{ . }}
      hosts: {{ toJson $names }}
  {{- end }}
  rules:
    {{- range $names }}
    - host: {{ . | quote }}
      http:
        paths:
          - path: /
            pathType: Prefix
            backend:
              service:
                name: {{ include "flotilla.name" $ }}
                port:
                  name: http
    {{- end }}
{{- if include "flotilla.configuresTraefik" . }}
---
# Traefik connects to the addresses of the pods, for which their certificate is not valid.
apiVersion: traefik.io/v1alpha1
kind: ServersTransport
metadata:
  name: {{ include "flotilla.name" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "flotilla.labels" . | nindent 4 }}
spec:
  {{- with include "flotilla.certificate" . }}
  serverName: {{ first $names | quote }}
  {{- if eq (get $.Values.settings "FLOTILLA_CA") "/etc/flotilla/tls/ca.crt" }}
  rootCAs:
    - secret: {{ . }}
  {{- end }}
  {{- else }}
  serverName: {{ include "flotilla.name" . }}.{{ .Release.Namespace }}.svc
  rootCAs:
    - configMap: {{ include "flotilla.name" . }}-cluster
  {{- end }}
{{- end }}
{{- end }}
