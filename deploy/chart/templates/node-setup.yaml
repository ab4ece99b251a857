{{- if include "flotilla.nodeSetup" . -}}
{{- $name := include "flotilla.name" . -}}
{{- $scheme := include "flotilla.scheme" . -}}
{{- $values := .Values.nodeSetup -}}
{{- $namespace := include "flotilla.nodeSetupNamespace" . -}}
# Configures containerd on every machine. Machines cannot resolve the names of Services, so they use the addresses of the
# Services below, one for each node. If a node is down, containerd uses the next one.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ $name }}-node-setup
  namespace: {{ $namespace }}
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
    {{- $own := printf "%s-node-setup" $name }}
    {{- $pod := dict "chart" . "name" $own "values" $values "account" $own "hasToken" true "isRoot" true }}
    {{- $machines := merge (dict "kubernetes.io/os" "linux") ($values.nodeSelector | default dict) }}
    {{- $_ := set $pod "placement" (dict "nodeSelector" $machines "tolerations" (list (dict "operator" "Exists"))) }}
    {{- include "flotilla.pod" $pod | nindent 4 }}
      # The API server copies the name into this old field, and back. Unless helm owns both, the name outlives the account.
      serviceAccount: {{ $own }}
      containers:
        - name: node-setup
          # `kubectl describe pod` shows why a node did not start.
          terminationMessagePolicy: FallbackToLogsOnError
          {{- include "flotilla.image" . | nindent 10 }}
          args:
            - node-setup
            - --watch
            - --root=/host
            {{- range prepend .Values.nodeSetup.registries (printf "%s.%s.svc:5000" $name .Release.Namespace) }}
            - --registry={{ . }}
            {{- end }}
            {{- with $values.hostsDirectory }}
            - {{ printf "--hosts-dir=%s" . | quote }}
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
            - --node-ca=/etc/flotilla/ca/ca.crt
            {{- end }}
          env:
            - name: FLOTILLA_MACHINE
              valueFrom:
                fieldRef:
                  fieldPath: spec.nodeName
            - name: FLOTILLA_KUBERNETES_RELEASE
              value: {{ $name }}
            - name: FLOTILLA_STATUS_FILE
              value: /run/flotilla/status
            {{- if not (include "flotilla.prefersOwnZone" .) }}
            - name: FLOTILLA_ANY_ZONE
              value: "true"
            {{- end }}
            {{- with $values.before }}
            - name: NODE_IP
              valueFrom:
                fieldRef:
                  fieldPath: status.hostIP
            # An IPv6 address needs the brackets, and node-setup removes them from an IPv4 address.
            - name: FLOTILLA_BEFORE
              value: {{ join "," . | replace "$(NODE_IP)" "[$(NODE_IP)]" | quote }}
            {{- end }}
          # Ready means that containerd pulls from the nodes. The command waits for that, and otherwise prints the reason.
          readinessProbe:
            exec:
              command: [/flotilla, node-setup, --check]
            periodSeconds: 10
            timeoutSeconds: 15
            failureThreshold: 1
          resources:
            {{- $values.resources | default (dict "requests" (dict "cpu" "5m" "memory" "16Mi")) | toYaml | nindent 12 }}
          securityContext:
            # Only root may write the files of containerd.
            runAsUser: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
            seccompProfile:
              type: RuntimeDefault
            {{- with $values.seLinuxOptions }}
            seLinuxOptions:
              {{- toYaml . | nindent 14 }}
            {{- end }}
          volumeMounts:
            - name: host
              mountPath: /host
              # Otherwise, volumes could not be detached from the machine while this container runs.
              mountPropagation: HostToContainer
            - name: status
              mountPath: /run/flotilla
            {{- if eq $scheme "https" }}
            - name: ca
              mountPath: /etc/flotilla/ca
              readOnly: true
            {{- end }}
      volumes:
        - name: host
          hostPath:
            path: /
        - name: status
          emptyDir:
            medium: Memory
        {{- if eq $scheme "https" }}
        # The nodes create it. It contains the certificate that clients must trust, and no secret. It is only read
        # from here while the API server does not answer, so the pod does not wait for it. Another namespace has none.
        - name: ca
          configMap:
            name: {{ $name }}-cluster
            optional: true
        {{- end }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}-node-setup
  namespace: {{ $namespace }}
  labels:
    {{- include "flotilla.labels" . | nindent 4 }}
automountServiceAccountToken: false
{{- if include "flotilla.grants" (list . "create") }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-node-setup
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "flotilla.labels" . | nindent 4 }}
rules:
  # The addresses of the nodes. When these Services or their namespace are deleted, node-setup removes its files.
  - apiGroups: [""]
    resources: [services]
    resourceNames:
      {{- range until (int .Values.replicas) }}
      - {{ $name }}-{{ . }}
      {{- end }}
    verbs: [list, watch]
  - apiGroups: [""]
    resources: [namespaces]
    resourceNames: [{{ quote .Release.Namespace }}]
    verbs: [get]
  # The certificate authority, and the zones of the nodes.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [{{ $name }}-cluster]
    verbs: [list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-node-setup
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "flotilla.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name }}-node-setup
subjects:
  - {kind: ServiceAccount, name: {{ $name }}-node-setup, namespace: {{ quote $namespace }}}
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
