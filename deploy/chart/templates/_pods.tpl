{{/*
What the pods of the chart have in common. After `helm upgrade --reuse-values`, values that the earlier
release did not have are absent, so nothing here relies on the defaults in values.yaml.
*/}}

{{/* Takes two maps, and prints the first with the keys of the second. A key whose value is null is left out. */}}
{{- define "flotilla.overlay" -}}
{{- $result := deepCopy (first .) -}}
{{- range $key, $value := last . -}}
{{- $_ := set $result $key $value -}}
{{- if kindIs "invalid" $value }}{{ $_ = unset $result $key }}{{ end -}}
{{- end -}}
{{- toYaml $result -}}
{{- end }}

{{/*
Helm removes a key that is set to null, so an id that is missing must stay unset. If even runAsNonRoot is missing, these
are the values of a release that had no podSecurityContext.
*/}}
{{- define "flotilla.podSecurityContext" -}}
{{- $given := .Values.podSecurityContext | default dict -}}
{{- $defaults := dict -}}
{{- if not (hasKey $given "runAsNonRoot") -}}
{{- $defaults = dict "runAsNonRoot" true "runAsUser" 65532 "runAsGroup" 65532 "fsGroup" 65532 "fsGroupChangePolicy" "OnRootMismatch" "seccompProfile" (dict "type" "RuntimeDefault") -}}
{{- end -}}
{{- include "flotilla.overlay" (list $defaults $given) -}}
{{- end }}

{{- define "flotilla.securityContext" -}}
{{- $defaults := dict "allowPrivilegeEscalation" false "readOnlyRootFilesystem" true "capabilities" (dict "drop" (list "ALL")) -}}
{{- include "flotilla.overlay" (list $defaults .Values.securityContext) -}}
{{- end }}

{{/*
The variables for connections to other servers. Takes the chart, and the host under which commands in the pod reach the
registry. Nodes never use a proxy for each other or for the API server, but commands use one unless NO_PROXY names the node.
*/}}
{{- define "flotilla.outgoing" -}}
{{- $proxy := (first .).Values.proxy | default dict -}}
{{- range $name, $url := dict "HTTP_PROXY" $proxy.httpProxy "HTTPS_PROXY" $proxy.httpsProxy }}
{{- if $url }}
- name: {{ $name }}
  value: {{ quote $url }}
{{- end }}
{{- end }}
{{- if or $proxy.httpProxy $proxy.httpsProxy $proxy.noProxy }}
- name: NO_PROXY
  value: {{ list "localhost" "127.0.0.1" "::1" ".svc" (last .) $proxy.noProxy | compact | uniq | join "," | quote }}
{{- end }}
{{- if include "flotilla.caBundle" (first .) }}
- name: SSL_CERT_DIR
  value: /etc/ssl/certs:/etc/flotilla/ca-bundle
{{- end }}
{{- end }}

{{/* The source of the volume with further certificate authorities; empty if there are none. */}}
{{- define "flotilla.caBundle" -}}
{{- with .Values.caBundle -}}
{{- if and .configMap .secret }}{{ fail "caBundle: set either configMap or secret" }}{{ end -}}
{{- with .configMap }}configMap: {name: {{ quote . }}}{{ end -}}
{{- with .secret }}secret: {secretName: {{ quote . }}, defaultMode: 288}{{ end -}}
{{- end -}}
{{- end }}

{{/* The image of a container, and when it is pulled. */}}
{{- define "flotilla.image" -}}
image: {{ required "set image.repository to the name under which your worker nodes can pull the image" .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- with .Values.image.pullPolicy }}
imagePullPolicy: {{ . }}
{{- end }}
{{- end }}

{{/*
The metadata of every pod, and its spec up to the containers, which the caller adds. Takes a map:
  chart, name      the chart, and the name that selects the pod
  values           the values with its podLabels and podAnnotations
  annotations      further annotations
  account          its ServiceAccount; default: that of the namespace
  hasToken         whether it may call the API server
  placement        its priorityClassName, nodeSelector, tolerations and affinity, where they are not those of the nodes
  isRoot           whether podSecurityContext does not apply
  isObject         whether it is an object of its own, and not a template
*/}}
{{- define "flotilla.pod" -}}
{{- $chart := .chart -}}
metadata:
  {{- if .isObject }}
  name: {{ .name }}
  namespace: {{ $chart.Release.Namespace }}
  {{- end }}
  labels:
    {{- include "flotilla.labelsWith" (list $chart .name .values.podLabels) | nindent 4 }}
  {{- with merge (dict) (.values.podAnnotations | default dict) (.annotations | default dict) }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- with .account }}
  serviceAccountName: {{ . }}
  {{- end }}
  automountServiceAccountToken: {{ .hasToken | default false }}
  enableServiceLinks: false
  {{- with $chart.Values.image.pullSecrets }}
  imagePullSecrets:
    {{- toYaml . | nindent 4 }}
  {{- end }}
  {{- $of_nodes := pick $chart.Values "priorityClassName" "nodeSelector" "tolerations" }}
  {{- range $field, $value := include "flotilla.overlay" (list $of_nodes .placement) | fromYaml }}
  {{- if $value }}
  {{- dict $field $value | toYaml | nindent 2 }}
  {{- end }}
  {{- end }}
  {{- if not .isRoot }}
  securityContext:
    {{- include "flotilla.podSecurityContext" $chart | nindent 4 }}
  {{- end }}
{{- end }}

{{/*
A pod that runs one command with the cluster secret. Takes the map of "flotilla.pod", with the command's `args` and the `url` of
the registry. It may have `resources`, a Secret with `variables`, and a `volume` with a name, a path and a source.
*/}}
{{- define "flotilla.commandPod" -}}
{{- $chart := .chart -}}
{{- /* A command must not displace other pods. */ -}}
{{- $_ := set . "placement" (set (.placement | default dict) "priorityClassName" "") -}}
{{ include "flotilla.pod" . }}
  restartPolicy: Never
  containers:
    - name: {{ first .args }}
      {{- include "flotilla.image" $chart | nindent 6 }}
      args: {{ toJson .args }}
      terminationMessagePolicy: FallbackToLogsOnError
      env:
        - name: FLOTILLA_URL
          value: {{ .url }}
        - name: FLOTILLA_SECRET_FILE
          value: /etc/flotilla/secret/cluster.secret
        {{- with include "flotilla.outgoing" (list $chart (urlParse .url).hostname) }}
        {{- trim . | nindent 8 }}
        {{- end }}
      {{- with .variables }}
      envFrom:
        - secretRef:
            name: {{ . }}
      {{- end }}
      resources:
        {{- with .resources }}
        {{- toYaml . | nindent 8 }}
        {{- else }}
        requests: {cpu: 10m, memory: 32Mi}
        limits: {memory: 256Mi}
        {{- end }}
      securityContext:
        {{- include "flotilla.securityContext" $chart | nindent 8 }}
      volumeMounts:
        - name: secret
          mountPath: /etc/flotilla/secret
          readOnly: true
        {{- with .volume }}
        - name: {{ .name }}
          mountPath: {{ .path }}
        {{- end }}
        {{- if include "flotilla.caBundle" $chart }}
        - name: ca-bundle
          mountPath: /etc/flotilla/ca-bundle
          readOnly: true
        {{- end }}
  volumes:
    - name: secret
      secret:
        secretName: {{ include "flotilla.secret" $chart }}
        defaultMode: 288
    {{- with .volume }}
    - name: {{ .name }}
      {{- toYaml .source | nindent 6 }}
    {{- end }}
    {{- with include "flotilla.caBundle" $chart }}
    - name: ca-bundle
      {{ . }}
    {{- end }}
{{- end }}
