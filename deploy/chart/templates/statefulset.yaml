{{- if include "flotilla.isRegistry" . -}}
{{- $name := include "flotilla.name" . -}}
{{- $scheme := include "flotilla.scheme" . | upper -}}
{{- $certificate := include "flotilla.certificate" . -}}
{{- $hosts := list (printf "$(POD_NAME).%s-peers.$(POD_NAMESPACE).svc" $name) (printf "%s.$(POD_NAMESPACE).svc" $name) "localhost" "127.0.0.1" -}}
{{- if include "flotilla.hasWebhooks" . }}{{ $hosts = append $hosts (printf "%s-webhooks.$(POD_NAMESPACE).svc" $name) }}{{ end -}}
{{- if include "flotilla.nodeSetup" . }}{{ $hosts = append $hosts "$(POD_NAME).$(POD_NAMESPACE).svc" }}{{ end -}}
{{- $own_host := and $certificate ((include "flotilla.hostNames" . | fromJson).names | first) -}}
{{- $selector := dict "matchLabels" (include "flotilla.selector" . | fromYaml) -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "flotilla.labels" . | nindent 4 }}
  {{- if include "flotilla.nodesReadDocuments" . }}
  annotations:
    # The nodes apply this ConfigMap whenever it changes.
    flotilla.dev/documents: {{ $name }}-documents
  {{- end }}
spec:
  replicas: {{ int .Values.replicas }}
  serviceName: {{ $name }}-peers
  # Start all pods at once, because the first three form the cluster together.
  podManagementPolicy: Parallel
  # Updates still replace one pod at a time, and wait until it is ready.
  updateStrategy:
    type: RollingUpdate
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  selector:
    matchLabels:
      {{- include "flotilla.selector" . | nindent 6 }}
  template:
    {{- $pod := dict "chart" . "name" $name "values" .Values "account" (include "flotilla.serviceAccount" .) "hasToken" true }}
    {{- /* A changed setting restarts the pods one by one. */}}
    {{- $checksum := include (print $.Template.BasePath "/settings.yaml") . | sha256sum }}
    {{- include "flotilla.pod" (set $pod "annotations" (dict "checksum/settings" $checksum)) | nindent 4 }}
      # Five seconds before SIGTERM, then up to 90 until the other nodes can do without this one, and 90 for requests.
      terminationGracePeriodSeconds: 200
      {{- if $certificate }}
      # Commands in a pod reach its node under the name that the certificate is valid for.
      hostAliases:
        - ip: 127.0.0.1
          hostnames: [{{ $own_host }}]
      {{- end }}
      # Spread the pods over zones and worker nodes. A cluster with a single worker node works, too.
      topologySpreadConstraints:
        {{- $own_strict_keys := list }}
        {{- range .Values.topologySpreadConstraints }}
        {{- if eq .whenUnsatisfiable "DoNotSchedule" }}{{ $own_strict_keys = append $own_strict_keys .topologyKey }}{{ end }}
        - {{ include "flotilla.overlay" (list (dict "labelSelector" $selector) .) | nindent 10 | trim }}
        {{- end }}
        {{- $strict := include "flotilla.strictSpreading" . }}
        {{- range $key := list "topology.kubernetes.io/zone" "kubernetes.io/hostname" }}
        {{- $is_strict := or (eq $strict "zones") (and (eq $strict "hosts") (eq $key "kubernetes.io/hostname")) }}
        {{- if or (not $.Values.topologySpreadConstraints) (and $is_strict (not (has $key $own_strict_keys))) }}
        - topologyKey: {{ $key }}
          maxSkew: 1
          {{- if $is_strict }}
          whenUnsatisfiable: DoNotSchedule
          # Otherwise, a control plane would count as an empty place, for which the pods wait in vain.
          nodeTaintsPolicy: Honor
          {{- else }}
          whenUnsatisfiable: ScheduleAnyway
          {{- end }}
          labelSelector:
            {{- toYaml $selector | nindent 12 }}
        {{- end }}
        {{- end }}
      affinity:
        {{- with .Values.affinity }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        {{- if not (hasKey (.Values.affinity | default dict) "podAntiAffinity") }}
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  {{- toYaml $selector | nindent 18 }}
        {{- end }}
      {{- with .Values.upstreams.helperImage }}
      initContainers:
        - name: helpers
          image: {{ quote . }}
          command: [cp, -RLf, /helpers/., /copies]
          resources:
            {{- toYaml $.Values.resources | nindent 12 }}
          securityContext:
            {{- include "flotilla.securityContext" $ | nindent 12 }}
          volumeMounts:
            - name: helpers
              mountPath: /copies
      {{- end }}
      containers:
        - name: flotilla
          # `kubectl describe pod` shows why a node did not start.
          terminationMessagePolicy: FallbackToLogsOnError
          {{- include "flotilla.image" . | nindent 10 }}
          args: [serve]
          envFrom:
            - configMapRef:
                name: {{ $name }}
            {{- with .Values.extraEnvFrom }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            # The nodes derive the names of their objects from this, such as the Secret {{ $name }}-secret.
            - name: FLOTILLA_KUBERNETES_RELEASE
              value: {{ $name }}
            # Use names, because the IP address changes when a pod restarts.
            - name: FLOTILLA_PEER_ADVERTISE
              value: $(POD_NAME).{{ $name }}-peers:7000
            - name: FLOTILLA_ADVERTISE_URL
              value: {{ lower $scheme }}://$(POD_NAME).{{ $name }}-peers.$(POD_NAMESPACE).svc:5000
            # The names that the certificate is valid for.
            - name: FLOTILLA_TLS_NAMES
              value: {{ concat $hosts .Values.hosts | join "," }}
            # The names in images that certainly lead to this registry. Policies treat them as one.
            - name: CHART_REGISTRY_NAMES
              value: {{ include "flotilla.registryNames" . | quote }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
            {{- /* Last, so that the URL of a proxy can refer to a variable with its password. */}}
            {{- with $outgoing := include "flotilla.outgoing" (list . $own_host) }}
            {{- range $.Values.extraEnv }}
            {{- if contains (printf "- name: %s\n" .name) $outgoing }}
            {{- fail (printf "extraEnv: %s is already set by the value proxy or caBundle; set it there" .name) }}
            {{- end }}
            {{- end }}
            {{- trim . | nindent 12 }}
            {{- end }}
          ports:
            - name: http
              containerPort: 5000
            - name: peer
              containerPort: 7000
            {{- if include "flotilla.hasWebhooks" . }}
            - name: webhooks
              containerPort: 8443
            {{- end }}
          # Succeeds once storage is open and the log has been replayed. Allows ten minutes for slow disks.
          startupProbe:
            httpGet:
              path: /startupz
              port: http
              scheme: {{ $scheme }}
            periodSeconds: 1
            timeoutSeconds: 2
            failureThreshold: 600
          # Checks the process and its storage only. A lost quorum must not restart any pods.
          livenessProbe:
            httpGet:
              path: /healthz
              port: http
              scheme: {{ $scheme }}
            periodSeconds: 10
            timeoutSeconds: 3
            failureThreshold: 3
          readinessProbe:
            httpGet:
              path: /readyz
              port: http
              scheme: {{ $scheme }}
            periodSeconds: 1
            timeoutSeconds: 5
            failureThreshold: 2
          lifecycle:
            preStop:
              # Keep serving until the Services have stopped sending requests to this pod.
              sleep:
                seconds: 5
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            {{- include "flotilla.securityContext" . | nindent 12 }}
          volumeMounts:
            - name: data
              mountPath: /var/lib/flotilla
            - name: secret
              mountPath: /etc/flotilla/secret
              readOnly: true
            {{- if $certificate }}
            - name: tls
              mountPath: /etc/flotilla/tls
              readOnly: true
            {{- end }}
            {{- if .Values.upstreams.credentials }}
            - name: upstreams
              mountPath: /etc/flotilla/upstreams
              readOnly: true
            {{- end }}
            {{- if .Values.upstreams.helperImage }}
            # On the PATH that container runtimes give to an image without one.
            - name: helpers
              mountPath: /usr/local/bin
              readOnly: true
            {{- end }}
            {{- range $use, $secret := .Values.secretFiles }}
            {{- if $secret }}
            - name: secrets-of-{{ $use }}
              mountPath: /etc/flotilla/secrets/{{ $use }}
              readOnly: true
            {{- end }}
            {{- end }}
            {{- if include "flotilla.caBundle" . }}
            - name: ca-bundle
              mountPath: /etc/flotilla/ca-bundle
              readOnly: true
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: secret
          secret:
            secretName: {{ include "flotilla.secret" . }}
            # 0440: readable by the pod's group (fsGroup).
            defaultMode: 288
            {{- if not .Values.secret.existing }}
            # The first nodes start without it and create it.
            optional: true
            {{- end }}
        {{- if $certificate }}
        - name: tls
          secret:
            secretName: {{ $certificate }}
            defaultMode: 288
        {{- end }}
        {{- with .Values.upstreams.credentials }}
        - name: upstreams
          secret:
            secretName: {{ . }}
            defaultMode: 288
            items: [{key: .dockerconfigjson, path: config.json}]
        {{- end }}
        {{- if .Values.upstreams.helperImage }}
        - name: helpers
          emptyDir: {}
        {{- end }}
        {{- range $use, $secret := .Values.secretFiles }}
        {{- if $secret }}
        - name: secrets-of-{{ $use }}
          secret:
            secretName: {{ $secret }}
            defaultMode: 288
            # Without it, only the documents that name its files fail.
            optional: true
        {{- end }}
        {{- end }}
        {{- with include "flotilla.caBundle" . }}
        - name: ca-bundle
          {{ . }}
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    # Argo CD reports a difference if the first two are missing.
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size }}
{{- end }}
