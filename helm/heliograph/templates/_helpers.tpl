{{- define "heliograph.fullname" -}}
{{- if contains .Chart.Name .Release.Name -}}
{{- .Release.Name | trunc 50 | trimSuffix "-" -}}
{{- else -}}
{{- printf "%s-%s" .Release.Name .Chart.Name | trunc 50 | trimSuffix "-" -}}
{{- end -}}
{{- end -}}

{{- define "heliograph.selectorLabels" -}}
app.kubernetes.io/name: {{ .Chart.Name }}
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end -}}

{{- define "heliograph.labels" -}}
{{ include "heliograph.selectorLabels" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version }}
{{- end -}}

{{- define "heliograph.serviceAccountName" -}}
{{- .Values.serviceAccount.name | default (include "heliograph.fullname" .) -}}
{{- end -}}

{{- define "heliograph.image" -}}
{{- printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote -}}
{{- end -}}

{{- /* The DNS domain of the pods, which is the name of the headless Service. */ -}}
{{- define "heliograph.peerDomain" -}}
{{ include "heliograph.fullname" . }}-peers.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end -}}

{{- /* A node's entry in `zones`, as JSON. Takes a list of the root context and the node id. */ -}}
{{- define "heliograph.nodeZone" -}}
{{- $zones := (index . 0).Values.zones -}}
{{- index $zones (mod (sub (index . 1) 1) (len $zones)) | toJson -}}
{{- end -}}

{{- /* The host name in client.publicUrl. */ -}}
{{- define "heliograph.publicHost" -}}
{{- (urlParse .Values.client.publicUrl).hostname -}}
{{- end -}}

{{- /*
The apiVersion of a route: v1, unless the cluster supports only v1alpha2. Takes a list of the root
context and the route's kind.
*/ -}}
{{- define "heliograph.routeApiVersion" -}}
{{- $group := "gateway.networking.k8s.io" -}}
{{- $alpha := printf "%s/v1alpha2/%s" $group (index . 1) -}}
{{- $stable := printf "%s/v1/%s" $group (index . 1) -}}
{{- $available := (index . 0).Capabilities.APIVersions -}}
{{- if and ($available.Has $alpha) (not ($available.Has $stable)) }}{{ $group }}/v1alpha2{{ else }}{{ $group }}/v1{{ end -}}
{{- end -}}

{{- /* The `parentRefs` entry that attaches a route to the Gateway. */ -}}
{{- define "heliograph.gatewayParentRef" -}}
- name: {{ .Values.gateway.name }}
  {{- with .Values.gateway.namespace }}
  namespace: {{ . }}
  {{- end }}
{{- end -}}
