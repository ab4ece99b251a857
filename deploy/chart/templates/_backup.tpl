{{/* The pod of a job that uses the archive. Takes the chart, the name of the task, and the arguments before the archive. */}}
{{- define "flotilla.archivePod" -}}
{{- $task := index . 1 -}}
{{- $args := index . 2 -}}
{{- with first . -}}
{{- $url := .Values.backup.url | default (include "flotilla.url" .) -}}
template:
  metadata:
    labels:
      {{- include "flotilla.labelsWith" (list . (printf "%s-%s" (include "flotilla.name" .) $task) .Values.backup.podLabels) | nindent 6 }}
    {{- with .Values.backup.podAnnotations }}
    annotations:
      {{- toYaml . | nindent 6 }}
    {{- end }}
  spec:
    restartPolicy: Never
    automountServiceAccountToken: false
    enableServiceLinks: false
    {{- with .Values.image.pullSecrets }}
    imagePullSecrets:
      {{- toYaml . | nindent 6 }}
    {{- end }}
    securityContext:
      {{- include "flotilla.podSecurityContext" . | nindent 6 }}
    containers:
      - name: {{ first $args }}
        {{- include "flotilla.image" . | nindent 8 }}
        args: {{ append $args (.Values.backup.bucket | default "/backup") | toJson }}
        env:
          - name: FLOTILLA_URL
            value: {{ $url }}
          - name: FLOTILLA_SECRET_FILE
            value: /etc/flotilla/secret/cluster.secret
          {{- with include "flotilla.outgoing" (list . (urlParse $url).hostname) }}
          {{- trim . | nindent 10 }}
          {{- end }}
        {{- with .Values.backup.credentials }}
        envFrom:
          - secretRef:
              name: {{ . }}
        {{- end }}
        securityContext:
          {{- include "flotilla.securityContext" . | nindent 10 }}
        volumeMounts:
          - name: secret
            mountPath: /etc/flotilla/secret
            readOnly: true
          {{- if .Values.backup.claim }}
          - name: backup
            mountPath: /backup
          {{- end }}
          {{- if include "flotilla.caBundle" . }}
          - name: ca-bundle
            mountPath: /etc/flotilla/ca-bundle
            readOnly: true
          {{- end }}
    volumes:
      - name: secret
        secret:
          secretName: {{ include "flotilla.secret" . }}
          defaultMode: 288
      {{- with include "flotilla.caBundle" . }}
      - name: ca-bundle
        {{ . }}
      {{- end }}
      {{- with .Values.backup.claim }}
      - name: backup
        persistentVolumeClaim:
          claimName: {{ . }}
      {{- end }}
{{- end }}
{{- end }}
