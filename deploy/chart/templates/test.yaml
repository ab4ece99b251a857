{{- if include "flotilla.isRegistry" . -}}
{{- $name := include "flotilla.name" . -}}
{{- $job := .Values.documentsJob | default dict -}}
{{- $url := include "flotilla.url" . -}}
{{- if include "flotilla.certificate" . -}}
{{- $host := (include "flotilla.hostNames" . | fromJson).names | default (list "") | first -}}
{{- $url = .Values.backup.url | default (printf "https://%s:%s" $host (include "flotilla.port" .)) -}}
{{- end -}}
{{- $pod := dict "chart" . "name" (printf "%s-test" $name) "values" $job "isObject" true "url" ($job.url | default $url) -}}
{{- $_ := set $pod "args" (list "status" "--wait=2m") -}}
{{- $_ = set $pod "annotations" (dict "helm.sh/hook" "test" "helm.sh/hook-delete-policy" "before-hook-creation") -}}
# `helm test`: a pod reaches the registry, which is healthy.
apiVersion: v1
kind: Pod
{{ include "flotilla.commandPod" $pod }}
{{- end }}
