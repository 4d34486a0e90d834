{{- define "heliograph.fullname" -}}
{{- if contains .Chart.Name .Release.Name -}}
{{- .Release.Name | trunc 50 | trimSuffix "-" -}}
{{- else -}}
{{- printf "%s-%s" .Release.Name .Chart.Name | trunc 50 | trimSuffix "-" -}}
{{- end -}}
{{- end -}}

{{- define "heliograph.selector" -}}
app.kubernetes.io/name: {{ .Chart.Name }}
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end -}}

{{- define "heliograph.labels" -}}
{{ include "heliograph.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version }}
{{- end -}}

{{- define "heliograph.serviceAccount" -}}
{{- .Values.serviceAccount.name | default (include "heliograph.fullname" .) -}}
{{- end -}}

{{- define "heliograph.image" -}}
{{- printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote -}}
{{- end -}}

{{- /* What the names of all pods end in. */ -}}
{{- define "heliograph.peers" -}}
{{ include "heliograph.fullname" . }}-peers.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end -}}

{{- /* The entry of `zones` for a node, as JSON, given the root and the node. */ -}}
{{- define "heliograph.zone" -}}
{{- $zones := (index . 0).Values.zones -}}
{{- index $zones (mod (sub (index . 1) 1) (len $zones)) | toJson -}}
{{- end -}}

{{- /* The host that clients know. */ -}}
{{- define "heliograph.host" -}}
{{- (urlParse .Values.client.publicUrl).hostname -}}
{{- end -}}

{{- /* The version of a route, given the root and its kind: v1, unless the cluster has an older Gateway API. */ -}}
{{- define "heliograph.route" -}}
{{- $group := "gateway.networking.k8s.io" -}}
{{- $old := printf "%s/v1alpha2/%s" $group (index . 1) -}}
{{- $new := printf "%s/v1/%s" $group (index . 1) -}}
{{- $known := (index . 0).Capabilities.APIVersions -}}
{{- if and ($known.Has $old) (not ($known.Has $new)) }}{{ $group }}/v1alpha2{{ else }}{{ $group }}/v1{{ end -}}
{{- end -}}

{{- /* The Gateway that routes belong to. */ -}}
{{- define "heliograph.gateway" -}}
- name: {{ .Values.gateway.name }}
  {{- with .Values.gateway.namespace }}
  namespace: {{ . }}
  {{- end }}
{{- end -}}
