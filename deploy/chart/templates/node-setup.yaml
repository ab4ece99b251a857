{{- if include "flotilla.nodeSetup" . -}}
{{- $name := include "flotilla.name" . -}}
{{- $scheme := include "flotilla.scheme" . -}}
# Configures containerd on every machine. Machines cannot resolve the names of Services, so they use the addresses of the
# Services below, one for each node. If a node is down, containerd uses the next one.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ $name }}-node-setup
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "flotilla.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: {{ $name }}-node-setup
  updateStrategy:
    rollingUpdate:
      # Machines can pull without it.
      maxUnavailable: 100%
  template:
    metadata:
      labels:
        app.kubernetes.io/name: {{ $name }}-node-setup
    spec:
      {{- if include "flotilla.credentialProvider" . }}
      serviceAccountName: {{ $name }}-node-setup
      # The API server copies the name into this old field, and back. Unless helm owns both, the name outlives the account.
      serviceAccount: {{ $name }}-node-setup
      automountServiceAccountToken: true
      {{- else }}
      automountServiceAccountToken: false
      {{- end }}
      enableServiceLinks: false
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      nodeSelector:
        kubernetes.io/os: linux
      tolerations:
        - operator: Exists
      containers:
        - name: node-setup
          # `kubectl describe pod` shows why a node did not start.
          terminationMessagePolicy: FallbackToLogsOnError
          image: {{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
          args:
            - node-setup
            - --watch
            - --root=/host
            {{- range prepend .Values.nodeSetup.registries (printf "%s.%s.svc:5000" $name .Release.Namespace) }}
            - --registry={{ . }}
            {{- end }}
            {{- if eq (toString .Values.nodeSetup.fallback) "false" }}
            - --no-fallback
            {{- end }}
            {{- if include "flotilla.credentialProvider" . }}
            - --credentials-for={{ $name }}.{{ .Release.Namespace }}.svc:5000
            {{- /* The others may be mirrored registries, which must not get the tokens of pods. */}}
            {{- range .Values.nodeSetup.registries }}
            {{- if has (splitList ":" . | first) $.Values.hosts }}
            - --credentials-for={{ . }}
            {{- end }}
            {{- end }}
            {{- end }}
            {{- range until (int .Values.replicas) }}
            - --mirror={{ $scheme }}://{{ $name }}-{{ . }}.{{ $.Release.Namespace }}.svc:5000
            {{- end }}
            {{- if eq $scheme "https" }}
            - --ca=/etc/flotilla/ca/ca.crt
            {{- end }}
          {{- if include "flotilla.credentialProvider" . }}
          env:
            - name: FLOTILLA_MACHINE
              valueFrom:
                fieldRef:
                  fieldPath: spec.nodeName
          {{- end }}
          resources:
            requests:
              cpu: 5m
              memory: 16Mi
          securityContext:
            # Only root may write the files of containerd.
            runAsUser: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
            seccompProfile:
              type: RuntimeDefault
          volumeMounts:
            - name: host
              mountPath: /host
              # Otherwise, volumes could not be detached from the machine while this container runs.
              mountPropagation: HostToContainer
            {{- if eq $scheme "https" }}
            - name: ca
              mountPath: /etc/flotilla/ca
              readOnly: true
            {{- end }}
      volumes:
        - name: host
          hostPath:
            path: /
        {{- if eq $scheme "https" }}
        # The nodes create it. It contains the certificate that clients must trust, and no secret.
        - name: ca
          configMap:
            name: {{ $name }}-cluster
        {{- end }}
{{- range until (int .Values.replicas) }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-{{ . }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "flotilla.labels" $ | nindent 4 }}
spec:
  selector:
    statefulset.kubernetes.io/pod-name: {{ $name }}-{{ . }}
  ports:
    - name: http
      port: 5000
      targetPort: http
      appProtocol: {{ include "flotilla.scheme" $ }}
{{- end }}
{{- end }}
