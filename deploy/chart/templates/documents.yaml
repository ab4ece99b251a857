{{- /* Helm has read 1.10 as 1.1, 010 as 8 and no as false, so only fields that take no text may have such values. */ -}}
{{- define "flotilla.checkTexts" -}}
{{- $place := index . 0 -}}
{{- $value := index . 1 -}}
{{- $others := list "accounts" "cache" "copies" "digest" "exists" "immutable_tag" "keep_newest" "limit" "rate" "replace_lost_nodes" "replicas" "signatures" "unresolved" -}}
{{- if kindIs "map" $value -}}
{{- range $key, $inner := $value -}}
{{- if or (kindIs "map" $inner) (kindIs "slice" $inner) (hasSuffix ".claims" $place) (not (has $key $others)) -}}
{{- include "flotilla.checkTexts" (list (printf "%s.%s" $place $key) $inner) -}}
{{- end -}}
{{- end -}}
{{- else if kindIs "slice" $value -}}
{{- range $number, $inner := $value }}{{ include "flotilla.checkTexts" (list (printf "%s[%d]" $place $number) $inner) }}{{ end -}}
{{- else if not (or (kindIs "string" $value) (kindIs "invalid" $value)) -}}
{{- fail (printf "%s: Helm reads this value as %v. Put it in quotes, or check the name of the field" $place $value) -}}
{{- end -}}
{{- end -}}
{{- if not (kindIs "invalid" .Values.documents) -}}
{{- $name := include "flotilla.name" . -}}
{{- /* With --reuse-values, an upgrade has no defaults for new values. */ -}}
{{- $job := .Values.documentsJob | default dict -}}
{{- $url := $job.url | default (printf "%s://%s.%s.svc:5000" (include "flotilla.scheme" .) $name .Release.Namespace) -}}
{{- if and (include "flotilla.certificate" .) (not $job.url) }}{{ fail "documentsJob: set url to one that the certificate is valid for" }}{{ end -}}
{{- $text := .Values.documents -}}
{{- if kindIs "slice" $text -}}
{{- include "flotilla.checkTexts" (list "documents" $text) -}}
{{- $texts := list -}}
{{- range $text }}{{ $texts = append $texts (toYaml .) }}{{ end -}}
{{- $text = join "\n---\n" $texts | default "[]" -}}
{{- end -}}
{{- /* A kubelet may have cached an earlier version of a ConfigMap with the same name. */ -}}
{{- $files := printf "%s-documents-%s" $name (sha256sum $text | trunc 8) -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $files }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "flotilla.labels" . | nindent 4 }}
data:
  documents.yaml: {{ toJson $text }}
---
# Applies the documents, and deletes those that an earlier release had. The webhooks never see this namespace, so no policy can
# deny the job that would correct it.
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
    metadata:
      labels:
        {{- include "flotilla.labelsWith" (list . (printf "%s-documents" $name) $job.podLabels) | nindent 8 }}
      {{- with $job.podAnnotations }}
      annotations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      enableServiceLinks: false
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      securityContext:
        {{- include "flotilla.podSecurityContext" . | nindent 8 }}
      containers:
        - name: apply
          image: {{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
          args: [apply, --file=/etc/flotilla/documents/documents.yaml, --prune, --source=helm, --yes, --wait=10m]
          terminationMessagePolicy: FallbackToLogsOnError
          env:
            - name: FLOTILLA_URL
              value: {{ $url }}
            - name: FLOTILLA_SECRET_FILE
              value: /etc/flotilla/secret/cluster.secret
            {{- with include "flotilla.outgoing" (list . (urlParse $url).hostname) }}
            {{- trim . | nindent 12 }}
            {{- end }}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
            limits: {memory: 256Mi}
          securityContext:
            {{- include "flotilla.securityContext" . | nindent 12 }}
          volumeMounts:
            - name: documents
              mountPath: /etc/flotilla/documents
              readOnly: true
            - name: secret
              mountPath: /etc/flotilla/secret
              readOnly: true
            {{- if include "flotilla.caBundle" . }}
            - name: ca-bundle
              mountPath: /etc/flotilla/ca-bundle
              readOnly: true
            {{- end }}
      volumes:
        - name: documents
          configMap:
            name: {{ $files }}
        - name: secret
          secret:
            secretName: {{ include "flotilla.secret" . }}
            defaultMode: 288
        {{- with include "flotilla.caBundle" . }}
        - name: ca-bundle
          {{ . }}
        {{- end }}
{{- end }}
