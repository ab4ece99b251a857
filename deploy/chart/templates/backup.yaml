{{- if .Values.backup.enabled -}}
{{- $name := include "flotilla.name" . -}}
{{- if eq (empty .Values.backup.bucket) (empty .Values.backup.claim) }}{{ fail "backup: set either bucket or claim" }}{{ end -}}
{{- $archive := .Values.backup.bucket | default "/backup" -}}
{{- $url := .Values.backup.url | default (include "flotilla.url" .) -}}
{{- if and (include "flotilla.certificate" .) (not .Values.backup.url) }}{{ fail "backup: set url to one that the certificate is valid for" }}{{ end -}}
# Exports all images, users, rules and settings. docs/backup.md says how to restore them.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}-backup
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "flotilla.labels" . | nindent 4 }}
spec:
  schedule: {{ .Values.backup.schedule | quote }}
  concurrencyPolicy: Forbid
  # Start a backup that is late by up to an hour, such as after an outage.
  startingDeadlineSeconds: 3600
  jobTemplate:
    spec:
      backoffLimit: 3
      # Repeating the export would not bring back what the registry has lost.
      podFailurePolicy:
        rules:
          - action: FailJob
            onExitCodes:
              operator: In
              values: [3]
      template:
        metadata:
          labels:
            {{- include "flotilla.labelsWith" (list . (printf "%s-backup" $name) .Values.backup.podLabels) | nindent 12 }}
          {{- with .Values.backup.podAnnotations }}
          annotations:
            {{- toYaml . | nindent 12 }}
          {{- end }}
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          {{- with .Values.image.pullSecrets }}
          imagePullSecrets:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          securityContext:
            {{- include "flotilla.podSecurityContext" . | nindent 12 }}
          containers:
            - name: export
              {{- include "flotilla.image" . | nindent 14 }}
              args: {{ list "export" "--everything" (printf "--keep=%d" (int .Values.backup.keep)) $archive | toJson }}
              env:
                - name: FLOTILLA_URL
                  value: {{ $url }}
                - name: FLOTILLA_SECRET_FILE
                  value: /etc/flotilla/secret/cluster.secret
                {{- with include "flotilla.outgoing" (list . (urlParse $url).hostname) }}
                {{- trim . | nindent 16 }}
                {{- end }}
              {{- with .Values.backup.credentials }}
              envFrom:
                - secretRef:
                    name: {{ . }}
              {{- end }}
              securityContext:
                {{- include "flotilla.securityContext" . | nindent 16 }}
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
