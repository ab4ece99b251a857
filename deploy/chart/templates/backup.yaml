{{- $backup := .Values.backup -}}
{{- $restores := or $backup.restore $backup.rehearsal -}}
{{- if or $backup.enabled $backup.verifySchedule $restores -}}
{{- $name := include "flotilla.name" . -}}
{{- if eq (empty $backup.bucket) (empty $backup.claim) }}{{ fail "backup: set either bucket or claim" }}{{ end -}}
{{- if and (include "flotilla.certificate" .) (not $backup.url) }}{{ fail "backup: set url to one that the certificate is valid for" }}{{ end -}}
{{- $import := concat (list "import") ($backup.restoreOptions | default list) -}}
{{- if $backup.rehearsal }}{{ $import = append $import "--rehearsal" }}{{ end -}}
# Never runs by itself, and refuses a registry that is in use. docs/restore.md says how to start a restore from it.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ trunc 44 $name }}-restore
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "flotilla.labels" . | nindent 4 }}
spec:
  suspend: true
  # There is no such day, so it also stays idle if somebody resumes all CronJobs.
  schedule: "0 0 31 2 *"
  jobTemplate:
    spec:
      backoffLimit: 0
      {{- include "flotilla.archivePod" (list . "restore" (concat $import (list "--restore" "--unless-in-use" "--yes"))) | nindent 6 }}
{{- if $restores }}
{{- $pod := include "flotilla.archivePod" (list . "restore" (concat $import (list "--if-awaited" "--yes"))) }}
---
# Restores a cluster that has just been founded, and does nothing to any other. A Job cannot be changed, so its name depends on its pod.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-restore-{{ sha256sum $pod | trunc 8 }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "flotilla.labels" . | nindent 4 }}
spec:
  backoffLimit: 20
  {{- $pod | nindent 2 }}
{{- end }}
{{- if $backup.enabled }}
---
# Exports all images, users, rules and settings.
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
      {{- include "flotilla.archivePod" (list . "backup" (list "export" "--everything" (printf "--keep=%d" (int $backup.keep)))) | nindent 6 }}
{{- end }}
{{- if $backup.verifySchedule }}
---
# Reads the whole archive, and fails if something is damaged or missing.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}-verify
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "flotilla.labels" . | nindent 4 }}
spec:
  schedule: {{ $backup.verifySchedule | quote }}
  concurrencyPolicy: Forbid
  startingDeadlineSeconds: 3600
  jobTemplate:
    spec:
      backoffLimit: 1
      {{- include "flotilla.archivePod" (list . "verify" (list "export" "verify")) | nindent 6 }}
{{- end }}
{{- end }}
