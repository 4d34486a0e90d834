{{- /* In a parent chart, .Chart.Name is the alias, which may not be a valid Kubernetes name. */ -}}
{{- define "heliograph.name" -}}
{{- .Values.nameOverride | default .Chart.Name | lower | replace "_" "-" | trunc 50 | trimAll "-" -}}
{{- end -}}

{{- /*
The prefix of all object names. A Service's name must start with a letter and have no dot, and the
backup CronJob's name may have 52 characters. If the release's name does not fit, a hash keeps the
prefix unique.
*/ -}}
{{- define "heliograph.fullname" -}}
{{- $name := include "heliograph.name" . -}}
{{- $default := ternary .Release.Name (printf "%s-%s" .Release.Name $name) (contains $name .Release.Name) -}}
{{- $full := .Values.fullnameOverride | default $default -}}
{{- if regexMatch "^[a-z]([-a-z0-9]{0,43}[a-z0-9])?$" $full -}}
{{- $full -}}
{{- else -}}
{{- regexReplaceAll "^([0-9])" $full "h$1" | replace "." "-" | trunc 36 }}-{{ sha256sum $full | trunc 8 -}}
{{- end -}}
{{- end -}}

{{- /* An object's name and labels. Takes a list of the root context and the suffix of the name. */ -}}
{{- define "heliograph.metadata" -}}
metadata:
  name: {{ print (include "heliograph.fullname" (first .)) (last .) | quote }}
  labels:
    {{- include "heliograph.labels" (first .) | nindent 4 }}
{{- end -}}

{{- define "heliograph.selectorLabels" -}}
app.kubernetes.io/name: {{ include "heliograph.name" . | quote }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{- define "heliograph.labels" -}}
{{ include "heliograph.selectorLabels" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" | trunc 63 | trimAll "-_." }}
{{- end -}}

{{- define "heliograph.image" -}}
{{- $repository := .Values.image.repository -}}
{{- with (.Values.global).imageRegistry -}}
{{- /* The first part of a name is a registry if it looks like a host name. */ -}}
{{- $repository = printf "%s/%s" (trimSuffix "/" .) (regexReplaceAll "^([^/]*[.:][^/]*|localhost)/" $repository "") -}}
{{- end -}}
{{- $image := printf "%s:%s" $repository (.Values.image.tag | default .Chart.AppVersion) -}}
{{- list $image .Values.image.digest | compact | join "@" | quote -}}
{{- end -}}

{{- /* The IP family fields of a Service. */ -}}
{{- define "heliograph.ipFamilies" -}}
{{- with .Values.ipFamilyPolicy }}
  ipFamilyPolicy: {{ . }}
{{- end }}
{{- with .Values.ipFamilies }}
  ipFamilies: {{ toJson . }}
{{- end }}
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
