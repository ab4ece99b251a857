{{/* The name of all objects: that of the release, with “flotilla” in it. Leaves room for suffixes and hashes. */}}
{{- define "flotilla.name" -}}
{{- $chart := .Values.nameOverride | default "flotilla" -}}
{{- $name := contains $chart .Release.Name | ternary .Release.Name (printf "%s-%s" .Release.Name $chart) -}}
{{- .Values.fullnameOverride | default $name | trunc 45 | trimSuffix "-" -}}
{{- end }}

{{/* The ServiceAccount of the nodes. */}}
{{- define "flotilla.serviceAccount" -}}
{{- (.Values.serviceAccount).name | default (include "flotilla.name" .) -}}
{{- end }}

{{/* Not empty if the chart grants a permission. Takes the chart, and a key of the value `rbac`. */}}
{{- define "flotilla.grants" -}}
{{- $rbac := (first .).Values.rbac | default dict -}}
{{- if and (ne (toString $rbac.create) "false") (ne (toString (get $rbac (last .))) "false") }}true{{ end -}}
{{- end }}

{{/* Not empty if the nodes read the documents from a ConfigMap. */}}
{{- define "flotilla.nodesReadDocuments" -}}
{{- if and (not (kindIs "invalid" .Values.documents)) (include "flotilla.grants" (list . "create")) }}true{{ end -}}
{{- end }}

{{/* Not empty if machines and clients use the nodes in their own zone first. Reused values of an older release lack the value. */}}
{{- define "flotilla.prefersOwnZone" -}}
{{- if ne (toString .Values.preferOwnZone) "false" }}true{{ end -}}
{{- end }}

{{/* The port of the Service for clients. */}}
{{- define "flotilla.port" -}}
{{- .Values.service.port | default 5000 | int -}}
{{- end }}

{{/* Where pods reach the Service for clients. A certificate of the operator's own is not valid for it. */}}
{{- define "flotilla.url" -}}
{{ include "flotilla.scheme" . }}://{{ include "flotilla.name" . }}.{{ .Release.Namespace }}.svc:{{ include "flotilla.port" . }}
{{- end }}

{{- define "flotilla.nodeSetupNamespace" -}}
{{- .Values.nodeSetup.namespace | default .Release.Namespace -}}
{{- end }}

{{/*
What selects the pods of this release. It is a single label, because a StatefulSet's selector can never change, and
deploy/kustomize began with this one.
*/}}
{{- define "flotilla.selector" -}}
app.kubernetes.io/name: {{ include "flotilla.name" . }}
{{- end }}

{{/* The labels of an object. They may change, so they must not be used in a selector or in the template of a claim. */}}
{{- define "flotilla.labels" -}}
{{- include "flotilla.labelsWith" (list . (include "flotilla.name" .) (dict)) -}}
{{- end }}

{{/* The labels of a pod or of another object that has some of its own. Takes the chart, the name that selects it, and those. */}}
{{- define "flotilla.labelsWith" -}}
{{- $chart := first . -}}
{{- $standard := dict "app.kubernetes.io/instance" $chart.Release.Name "app.kubernetes.io/version" $chart.Chart.AppVersion -}}
{{- $_ := set $standard "app.kubernetes.io/part-of" "flotilla" -}}
{{- $_ = set $standard "app.kubernetes.io/managed-by" $chart.Release.Service -}}
{{- /* Without the digest that Flux appends, which would restart the nodes whenever the chart is packaged again. */ -}}
{{- $_ = set $standard "helm.sh/chart" (printf "%s-%s" $chart.Chart.Name (splitList "+" $chart.Chart.Version | first)) -}}
{{- $own := merge (dict "app.kubernetes.io/name" (index . 1)) (last . | default dict) -}}
{{- include "flotilla.overlay" (list (merge (dict) ($chart.Values.commonLabels | default dict) $standard) $own) -}}
{{- end }}

{{- define "flotilla.secret" -}}
{{- .Values.secret.existing | default (printf "%s-secret" (include "flotilla.name" .)) -}}
{{- end }}

{{/* https, unless the settings switch it off. */}}
{{- define "flotilla.scheme" -}}
{{- get .Values.settings "FLOTILLA_TLS_ENABLED" | toString | eq "false" | ternary "http" "https" -}}
{{- end }}

{{/* Those of `hosts` that are names, as JSON. */}}
{{- define "flotilla.hostNames" -}}
{{- $names := list -}}
{{- range .Values.hosts -}}
{{- if not (regexMatch "^[0-9.]+$|:" .) -}}{{- $names = append $names . -}}{{- end -}}
{{- end -}}
{{- dict "names" $names | toJson -}}
{{- end }}

{{/* Each host with the ports that this chart has set for it, separated by commas. The port of a Gateway is not known. */}}
{{- define "flotilla.registryNames" -}}
{{- $service := .Values.service -}}
{{- $has_ingress := (.Values.ingress | default dict).enabled -}}
{{- $has_proxy := or $has_ingress (.Values.httpRoute | default dict).enabled -}}
{{- $ports := list -}}
{{- if $has_ingress }}{{ $ports = append $ports "443" }}{{ end -}}
{{- with $service.nodePort }}{{ $ports = append $ports (int . | toString) }}{{ end -}}
{{- if or (eq $service.type "LoadBalancer") (and (ne $service.type "NodePort") (not $has_proxy)) -}}
{{- $ports = append $ports (include "flotilla.port" .) -}}
{{- end -}}
{{- $names := list -}}
{{- range $host := .Values.hosts -}}
{{- range $ports -}}
{{- $names = append $names (printf (contains ":" $host | ternary "[%s]:%s" "%s:%s") $host .) -}}
{{- end -}}
{{- end -}}
{{- range list "5000" (include "flotilla.port" .) | uniq -}}
{{- $names = append $names (printf "%s.$(POD_NAMESPACE).svc:%s" (include "flotilla.name" $) .) -}}
{{- end -}}
{{- join "," $names -}}
{{- end }}

{{/* The Secret with the operator's own certificate for the client port; empty if the nodes issue theirs. */}}
{{- define "flotilla.certificate" -}}
{{- if and .Values.certificate.issuer .Values.certificate.secret }}{{ fail "certificate: set either secret or issuer" }}{{ end -}}
{{- if eq (include "flotilla.scheme" .) "http" -}}
{{- else if .Values.certificate.issuer -}}
{{ include "flotilla.name" . }}-tls
{{- else -}}
{{ .Values.certificate.secret }}
{{- end -}}
{{- end }}

{{/*
Not empty if the machines are set up to pull images. A certificate of the operator's own is not valid for the addresses
of the pods' Services.
*/}}
{{- define "flotilla.nodeSetup" -}}
{{- if and (include "flotilla.isRegistry" .) .Values.nodeSetup.enabled (not (include "flotilla.certificate" .)) }}true{{ end -}}
{{- end }}

{{/*
Not empty if node-setup is to install the kubelet's credential provider. It decides on each machine whether the kubelet
starts with it; none does if the API server is older than 1.34. Without HTTPS, nodes refuse logins, so even public images
could no longer be pulled. An image of another release may not check its kubelet, so all of them must be new enough then.
*/}}
{{- define "flotilla.credentialProvider" -}}
{{- $auth := get .Values.settings "FLOTILLA_AUTH" -}}
{{- $has_logins := and (ne $auth "off") (or (eq (include "flotilla.scheme" .) "https") (eq $auth "insecure")) -}}
{{- if and $has_logins (include "flotilla.nodeSetup" .) (ne (toString .Values.nodeSetup.credentialProvider) "false") -}}
{{- $is_supported := semverCompare ">=1.34.0-0" .Capabilities.KubeVersion.Version -}}
{{- if not (hasPrefix .Chart.AppVersion (toString (.Values.image.tag | default .Chart.AppVersion))) -}}
{{- range (lookup "v1" "Node" "" "").items -}}
{{- with dig "status" "nodeInfo" "kubeletVersion" "" . -}}
{{- $is_supported = and $is_supported (semverCompare ">=1.34.0-0" .) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- if $is_supported }}true{{ end -}}
{{- end -}}
{{- end }}

{{/*
The value strictSpreading, or its default. That never tightens the rule for installed nodes: if their volumes are on one
worker node, only one pod could be scheduled again.
*/}}
{{- define "flotilla.strictSpreading" -}}
{{- $strict := .Values.strictSpreading -}}
{{- if kindIs "invalid" $strict -}}
{{- $installed := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "flotilla.name" .) -}}
{{- $strict = empty $installed | ternary "hosts" false -}}
{{- range dig "spec" "template" "spec" "topologySpreadConstraints" list $installed -}}
{{- if and (eq .topologyKey "kubernetes.io/hostname") (eq .whenUnsatisfiable "DoNotSchedule") }}{{ $strict = "hosts" }}{{ end -}}
{{- end -}}
{{- end -}}
{{- $strict -}}
{{- end }}

{{/* Not empty if the release is a registry. Otherwise, it is only a reporter. */}}
{{- define "flotilla.isRegistry" -}}
{{- if not (.Values.reporter).cluster }}true{{ end -}}
{{- end }}

{{- define "flotilla.reporterName" -}}
{{- $name := include "flotilla.name" . -}}
{{- contains "reporter" $name | ternary $name (printf "%s-reporter" $name) -}}
{{- end }}

{{/* Not empty if the release that is being upgraded has an object. Takes the chart, and its API version, kind and name. */}}
{{- define "flotilla.releaseHas" -}}
{{- $release := (first .).Release -}}
{{- if $release.IsUpgrade -}}
{{- $object := lookup (index . 1) (index . 2) $release.Namespace (last .) -}}
{{- if eq (dig "metadata" "annotations" "meta.helm.sh/release-name" "" $object) $release.Name }}true{{ end -}}
{{- end -}}
{{- end }}

{{/* Not empty if Traefik must be told to use HTTPS for the nodes. */}}
{{- define "flotilla.configuresTraefik" -}}
{{- if and .Values.ingress.enabled .Values.ingress.traefik (eq (include "flotilla.scheme" .) "https") }}true{{ end -}}
{{- end }}

{{/* Not empty if the admission webhooks are installed. */}}
{{- define "flotilla.hasWebhooks" -}}
{{- $scanner := .Values.scanner | default dict -}}
{{- if or .Values.admission.enabled (and $scanner.enabled (ne (toString $scanner.webhooks) "false")) }}true{{ end -}}
{{- end }}

{{/* The Secret with the scanner's key; empty without a scanner. */}}
{{- define "flotilla.scannerSecret" -}}
{{- if (.Values.scanner).enabled }}{{ include "flotilla.name" . }}-scanner{{ end -}}
{{- end }}

{{/* The default image of Trivy. It is not in values.yaml, so that an upgrade with --reuse-values gets the new one. */}}
{{- define "flotilla.trivyImage" -}}
docker.io/aquasec/trivy:0.76.1
{{- end }}
