{{- if (.Values.scanner).enabled -}}
{{- $scanner := .Values.scanner -}}
{{- /* With --reuse-values, an upgrade has no defaults for new values. */ -}}
{{- $trivy := $scanner.trivy | default dict -}}
{{- $name := printf "%s-scanner" (include "flotilla.name" .) -}}
{{- $bundle := include "flotilla.caBundle" . -}}
{{- $url := $scanner.url -}}
{{- $authority := $scanner.authority -}}
{{- if include "flotilla.certificate" . -}}
{{- $url = coalesce $url (.Values.documentsJob).url .Values.backup.url | required "scanner: set url to one that the certificate is valid for" -}}
{{- else if eq (include "flotilla.scheme" .) "https" -}}
{{- $authority = $authority | default (printf "%s-cluster" (include "flotilla.name" .)) -}}
{{- end -}}
{{- $url = $url | default (include "flotilla.url" .) -}}
{{- $outgoing := include "flotilla.outgoing" (list . (urlParse $url).hostname) | trim -}}
# The webhooks never see this namespace, so no policy can deny the scanner.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "flotilla.labelsWith" (list . $name dict) | nindent 4 }}
spec:
  replicas: 1
  strategy:
    type: Recreate
  selector:
    matchLabels:
      app.kubernetes.io/name: {{ $name }}
  template:
    {{- include "flotilla.pod" (dict "chart" . "name" $name "values" $scanner) | nindent 4 }}
      initContainers:
        - name: copy-program
          {{- include "flotilla.image" . | nindent 10 }}
          args: [scanner, trivy, --copy-to=/opt/flotilla/flotilla]
          resources:
            requests: {cpu: 10m, memory: 32Mi}
            limits: {memory: 256Mi}
          securityContext:
            {{- include "flotilla.securityContext" . | nindent 12 }}
          volumeMounts:
            - {name: program, mountPath: /opt/flotilla}
      containers:
        - name: scanner
          {{- include "flotilla.image" . | nindent 10 }}
          args: {{ concat (list "scanner" "run" "--key-file=/etc/flotilla/scanner/scanner.key") ($scanner.options | default list) | toJson }}
          terminationMessagePolicy: FallbackToLogsOnError
          env:
            - {name: FLOTILLA_URL, value: {{ quote $url }}}
            {{- if $authority }}
            - {name: FLOTILLA_CA, value: /etc/flotilla/authority/ca.crt}
            {{- end }}
            {{- with $outgoing }}
            {{- . | nindent 12 }}
            {{- end }}
          resources:
            requests: {cpu: 10m, memory: 64Mi}
            limits: {memory: 512Mi}
          securityContext:
            {{- include "flotilla.securityContext" . | nindent 12 }}
          volumeMounts:
            - {name: key, mountPath: /etc/flotilla/scanner, readOnly: true}
            - {name: socket, mountPath: /run/flotilla-trivy, readOnly: true}
            {{- if $authority }}
            - {name: authority, mountPath: /etc/flotilla/authority, readOnly: true}
            {{- end }}
            {{- if $bundle }}
            - {name: ca-bundle, mountPath: /etc/flotilla/ca-bundle, readOnly: true}
            {{- end }}
        # It reads untrusted images, so it gets neither the key nor a token.
        - name: trivy
          image: {{ $trivy.image | default (include "flotilla.trivyImage" .) | quote }}
          command: [/opt/flotilla/flotilla, scanner, trivy]
          terminationMessagePolicy: FallbackToLogsOnError
          env:
            - {name: HOME, value: /var/cache/flotilla-trivy}
            {{- with $trivy.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
            {{- with $outgoing }}
            {{- . | nindent 12 }}
            {{- end }}
          resources:
            {{- $requests := dict "cpu" "100m" "memory" "2Gi" }}
            {{- if not $trivy.claim }}
            {{- $_ := set $requests "ephemeral-storage" "10Gi" }}
            {{- end }}
            {{- $trivy.resources | default (dict "requests" $requests) | toYaml | nindent 12 }}
          securityContext:
            {{- include "flotilla.securityContext" . | nindent 12 }}
          volumeMounts:
            - {name: program, mountPath: /opt/flotilla, readOnly: true}
            - {name: socket, mountPath: /run/flotilla-trivy}
            - {name: cache, mountPath: /var/cache/flotilla-trivy}
            {{- if $authority }}
            - {name: authority, mountPath: /etc/flotilla/authority, readOnly: true}
            {{- end }}
            {{- if $bundle }}
            - {name: ca-bundle, mountPath: /etc/flotilla/ca-bundle, readOnly: true}
            {{- end }}
            {{- with $trivy.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        # The scanner waits for it. Otherwise, a lost key would fail the release in the middle of a restore.
        - name: key
          secret: {secretName: {{ include "flotilla.scannerSecret" . }}, defaultMode: 288, optional: true}
        - {name: program, emptyDir: {}}
        - {name: socket, emptyDir: {}}
        - name: cache
          {{- with $trivy.claim }}
          persistentVolumeClaim: {claimName: {{ quote . }}}
          {{- else }}
          emptyDir: {}
          {{- end }}
        {{- with $authority }}
        - name: authority
          configMap: {name: {{ quote . }}}
        {{- end }}
        {{- with $bundle }}
        - name: ca-bundle
          {{ . }}
        {{- end }}
        {{- with $trivy.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
{{- end }}
