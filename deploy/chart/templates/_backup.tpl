{{/* The pod of a job that uses the archive. Takes the chart, the name of the task, and the arguments before the archive. */}}
{{- define "flotilla.archivePod" -}}
{{- $chart := first . -}}
{{- $backup := $chart.Values.backup -}}
{{- $pod := dict "chart" $chart "name" (printf "%s-%s" (include "flotilla.name" $chart) (index . 1)) "values" $backup -}}
{{- $_ := set $pod "args" (append (last .) ($backup.bucket | default "/backup")) -}}
{{- $_ = set $pod "url" ($backup.url | default (include "flotilla.url" $chart)) -}}
{{- $_ = set $pod "account" $backup.serviceAccountName -}}
{{- $_ = set $pod "variables" $backup.credentials -}}
{{- /* No limit, because the memory grows with the registry, and a restore must not be killed. */ -}}
{{- $_ = set $pod "resources" ($backup.resources | default (dict "requests" (dict "cpu" "50m" "memory" "128Mi"))) -}}
{{- with $backup.claim -}}
{{- $_ = set $pod "volume" (dict "name" "backup" "path" "/backup" "source" (dict "persistentVolumeClaim" (dict "claimName" .))) -}}
{{- end -}}
{{- /* The claim may be bound to a worker node that the nodes' selector excludes. */ -}}
{{- if or $backup.nodeSelector $backup.claim }}{{ $_ = set $pod "placement" (dict "nodeSelector" $backup.nodeSelector) }}{{ end -}}
template:
  {{- include "flotilla.commandPod" $pod | nindent 2 }}
    {{- with $backup.serviceAccountName }}
    # The API server copies the name into this old field, and back. Unless Helm owns both, the name outlives the value.
    serviceAccount: {{ . }}
    {{- end }}
{{- end }}
