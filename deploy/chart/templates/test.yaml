{{- if include "flotilla.isRegistry" . -}}
{{- $name := include "flotilla.name" . -}}
{{- $job := .Values.documentsJob | default dict -}}
{{- $url := include "flotilla.url" . -}}
{{- if include "flotilla.certificate" . -}}
{{- $host := (include "flotilla.hostNames" . | fromJson).names | default (list "") | first -}}
{{- $url = .Values.backup.url | default (printf "https://%s:%s" $host (include "flotilla.port" .)) -}}
{{- end -}}
# `helm test`: a pod reaches the registry, which is healthy.
apiVersion: v1
kind: Pod
metadata:
  name: {{ $name }}-test
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "flotilla.labelsWith" (list . (printf "%s-test" $name) $job.podLabels) | nindent 4 }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation
    {{- with $job.podAnnotations }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  {{- include "flotilla.commandPod" (dict "chart" . "name" "status" "args" (list "status" "--wait=2m") "url" ($job.url | default $url)) | nindent 2 }}
{{- end }}
