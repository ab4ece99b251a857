{{- if include "flotilla.hasWebhooks" . -}}
{{- $name := include "flotilla.name" . -}}
{{- if and .Values.admission.caBundle (not .Values.admission.callers) (ne (toString (.Values.settings).FLOTILLA_AUTH) "off") -}}
{{- fail "admission.caBundle needs admission.callers, because the nodes can then not add their key to the webhooks" -}}
{{- end -}}
{{- /* Not a default, because elsewhere anybody who may label a namespace could exempt it. */ -}}
{{- $aks_label := "kubernetes.azure.com/managedby" -}}
{{- $of_aks := list -}}
{{- if .Values.admission.excludeAksNamespaces }}{{ $of_aks = list (dict "key" $aks_label "operator" "NotIn" "values" (list "aks")) }}{{ end -}}
{{- /* AKS owns a selector that it has edited, so any difference would be a conflict. */ -}}
{{- if and .Release.IsUpgrade (ne (toString .Values.admission.excludeAksNamespaces) "false") -}}
{{- range (lookup "admissionregistration.k8s.io/v1" "MutatingWebhookConfiguration" "" $name).webhooks -}}
{{- $added := list -}}
{{- range (.namespaceSelector).matchExpressions -}}
{{- if has .key (list "control-plane" $aks_label) }}{{ $added = append $added . }}{{ end -}}
{{- end -}}
{{- $of_aks = concat $added $of_aks | uniq -}}
{{- end -}}
{{- end -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-webhooks
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "flotilla.labels" . | nindent 4 }}
spec:
  selector:
    {{- include "flotilla.selector" . | nindent 4 }}
  ports:
    - name: webhooks
      port: 8443
      targetPort: webhooks
{{- range list "mutate" "validate" }}
---
# What `flotilla policy webhooks` prints. If the webhooks block your cluster, this command removes them:
#   kubectl delete validatingwebhookconfiguration,mutatingwebhookconfiguration {{ $name }}
apiVersion: admissionregistration.k8s.io/v1
kind: {{ eq . "mutate" | ternary "MutatingWebhookConfiguration" "ValidatingWebhookConfiguration" }}
metadata:
  name: {{ $name }}
  labels:
    {{- include "flotilla.labels" $ | nindent 4 }}
  annotations:
    # Otherwise, AKS edits the selectors, and the next upgrade fails with a conflict.
    admissions.enforcer/disabled: "true"
webhooks:
  {{- $paths := list . }}
  {{- if and (eq . "validate") (eq $.Values.admission.failurePolicy "Ignore") }}
  {{- $paths = append $paths "confirm" }}
  {{- end }}
  {{- range $paths }}
  {{- if eq . "confirm" }}
  # The same check on another connection, so that one lost call does not admit a pod.
  {{- end }}
  - name: {{ get (dict "mutate" "pin" "validate" "judge" "confirm" "second.judge") . }}.flotilla.dev
    admissionReviewVersions: [v1]
    sideEffects: None
    {{- if eq . "mutate" }}
    # The nodes add a copy of this webhook, whose path has their key.
    # Images whose tag is not replaced are still checked by the other webhook.
    failurePolicy: Ignore
    reinvocationPolicy: IfNeeded
    {{- else }}
    failurePolicy: {{ $.Values.admission.failurePolicy }}
    {{- end }}
    matchPolicy: Equivalent
    timeoutSeconds: 5
    clientConfig:
      {{- with $.Values.admission.caBundle }}
      caBundle: {{ b64enc . }}
      {{- else }}
      # The nodes add caBundle.
      {{- end }}
      service: {namespace: {{ $.Release.Namespace }}, name: {{ $name }}-webhooks, path: /admission/{{ . }}, port: 8443}
    # The registry, and everything that it needs, must be able to start while the registry is down.
    namespaceSelector:
      matchExpressions:
        - key: kubernetes.io/metadata.name
          operator: NotIn
          values: {{ concat (list $.Release.Namespace "kube-system" (include "flotilla.nodeSetupNamespace" $)) $.Values.admission.excludedNamespaces | uniq | toJson }}
        {{- with $of_aks }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    rules:
      - operations: [CREATE, UPDATE]
        apiGroups: [""]
        apiVersions: [v1]
        resources: [pods, pods/ephemeralcontainers, podtemplates, replicationcontrollers]
        scope: Namespaced
      - operations: [CREATE, UPDATE]
        apiGroups: [apps]
        apiVersions: [v1]
        resources: [deployments, replicasets, statefulsets, daemonsets]
        scope: Namespaced
      - operations: [CREATE, UPDATE]
        apiGroups: [batch]
        apiVersions: [v1]
        resources: [jobs, cronjobs]
        scope: Namespaced
  {{- end }}
{{- end }}
{{- end }}
