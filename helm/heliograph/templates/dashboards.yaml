{{- include "heliograph.objects" (list . "heliograph.dashboards") }}

{{- define "heliograph.dashboards" -}}
{{- if .Values.dashboards.enabled -}}
{{- /* In Grafana, file names, uids and titles must be unique. The tag links one release's dashboards. */ -}}
{{- $job := include "heliograph.prometheusJob" . -}}
{{- $tag := print "heliograph-" (sha256sum $job | trunc 8) -}}
{{- range $path, $_ := .Files.Glob "dashboards/*.json" }}
{{- $name := base $path | trimSuffix ".json" }}
{{- $dashboard := $.Files.Get $path | fromJson }}
{{- $_ := mergeOverwrite $dashboard (dict "uid" (print $tag "-" $name) "title" (printf "%s (%s)" $dashboard.title (trimPrefix "heliograph/" $job)) "tags" (list $tag)) }}
{{- range $dashboard.links }}{{ $_ := set . "tags" (list $tag) }}{{ end }}
{{- range $dashboard.templating.list }}{{ if eq .name "job" }}{{ $_ := set . "current" (dict "text" $job "value" $job) }}{{ end }}{{ end }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ print (include "heliograph.fullname" $) "-dashboard-" $name | quote }}
  labels:
    {{- include "heliograph.labels" $ | nindent 4 }}
    {{- with $.Values.dashboards.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
data:
  {{ $dashboard.uid }}.json: {{ toJson $dashboard | quote }}
{{- end }}
{{- end }}
{{- end }}
