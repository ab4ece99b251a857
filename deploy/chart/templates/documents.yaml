{{- /* Helm has read 1.10 as 1.1, 010 as 8 and no as false, so only fields that take no text may have such values. */ -}}
{{- define "flotilla.checkTexts" -}}
{{- $place := index . 0 -}}
{{- $value := index . 1 -}}
{{- $others := list "accounts" "awaits_key" "cache" "copies" "digest" "exists" "fixable" "immutable_tag" "keep_newest" "limit" "page_actions" "public" "rate" "replace_lost_nodes" "replicas" "share_private" "signatures" "unresolved" -}}
{{- if kindIs "map" $value -}}
{{- range $key, $inner := $value -}}
{{- if or (kindIs "map" $inner) (kindIs "slice" $inner) (hasSuffix ".claims" $place) (not (has $key $others)) -}}
{{- include "flotilla.checkTexts" (list (printf "%s.%s" $place $key) $inner) -}}
{{- end -}}
{{- end -}}
{{- else if kindIs "slice" $value -}}
{{- range $number, $inner := $value }}{{ include "flotilla.checkTexts" (list (printf "%s[%d]" $place $number) $inner) }}{{ end -}}
{{- else if not (or (kindIs "string" $value) (kindIs "invalid" $value)) -}}
{{- fail (printf "%s: Helm reads this value as %v. Check the name of the field, or put the value in quotes if it is a text" $place $value) -}}
{{- end -}}
{{- end -}}
{{- if not (kindIs "invalid" .Values.documents) -}}
{{- $name := include "flotilla.name" . -}}
{{- /* With --reuse-values, an upgrade has no defaults for new values. */ -}}
{{- $job := .Values.documentsJob | default dict -}}
{{- $text := .Values.documents -}}
{{- if kindIs "slice" $text -}}
{{- range $number, $document := $text -}}
{{- $place := printf "documents[%d]" $number -}}
{{- if and (kindIs "map" $document) $document.kind }}{{ $place = printf "%v/%v: %s" $document.kind ($document.name | default "default") $place }}{{ end -}}
{{- include "flotilla.checkTexts" (list $place $document) -}}
{{- end -}}
{{- $texts := list -}}
{{- range $text }}{{ $texts = append $texts (toYaml .) }}{{ end -}}
{{- $text = join "\n---\n" $texts | default "[]" -}}
{{- end -}}
{{- $files := printf "%s-documents" $name -}}
{{- $pod := dict "chart" . "name" $files "values" $job "url" ($job.url | default (include "flotilla.url" .)) -}}
{{- $has_job := ne (toString $job.enabled) "false" -}}
{{- if include "flotilla.nodesReadDocuments" . -}}
{{- $_ := set $pod "args" (list "apply" "--config-map" "--if-changed" "--wait=10m") -}}
{{- else -}}
{{- if not $has_job }}{{ fail "documentsJob.enabled: only the job can apply the documents without rbac.create" }}{{ end -}}
{{- /* A kubelet may have cached an earlier version of a ConfigMap with the same name. */ -}}
{{- $files = printf "%s-%s" $files (sha256sum $text | trunc 8) -}}
{{- $_ := set $pod "volume" (dict "name" "documents" "path" "/etc/flotilla/documents" "source" (dict "configMap" (dict "name" $files))) -}}
{{- $_ = set $pod "args" (list "apply" "--file=/etc/flotilla/documents/documents.yaml" "--prune" "--source=helm" "--yes" "--wait=10m") -}}
{{- end -}}
# Whoever can change this is an administrator of the registry.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $files }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "flotilla.labels" . | nindent 4 }}
data:
  documents.yaml: {{ toJson $text }}
{{- if $has_job }}
{{- if and (include "flotilla.certificate" .) (not $job.url) }}{{ fail "documentsJob: set url to one that the certificate is valid for, or enabled to false" }}{{ end }}
---
# Ends once the documents are in force, and fails the release if they have a mistake. The webhooks never see this namespace, so
# no policy can deny it.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-documents
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "flotilla.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: post-install,post-upgrade,post-rollback
    # It stays, so that its log can be read.
    helm.sh/hook-delete-policy: before-hook-creation
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 2
  # A mistake in a document would be the same the next time.
  podFailurePolicy:
    rules:
      - action: FailJob
        onExitCodes:
          operator: In
          values: [1, 2]
  template:
    {{- include "flotilla.commandPod" $pod | nindent 4 }}
{{- end }}
{{- end }}
