{{- include "heliograph.objects" (list . "heliograph.alerts") }}

{{- define "heliograph.alerts" -}}
{{- if .Values.alerts.enabled -}}
{{- if not .Values.serviceMonitor.enabled }}{{ fail "alerts.enabled needs the job label that the chart's ServiceMonitor sets: set serviceMonitor.enabled=true, or load the rule files yourself as docs/guides/monitoring.md describes" }}{{ end -}}
{{- $labels := dict "namespace" .Release.Namespace "job" (include "heliograph.prometheusJob" .) -}}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
{{ include "heliograph.metadata" (list . "") }}
    {{- with .Values.alerts.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  groups:
    - name: heliograph-expected
      rules:
        - { record: "heliograph:expected_nodes", expr: "vector({{ include "heliograph.nodeIds" . | splitList "," | len }})", labels: {{ toJson $labels }} }
        {{- if .Values.backup.schedule }}
        - { record: "heliograph:expected_backups", expr: "vector(1)", labels: {{ toJson $labels }} }
        {{- end }}
    {{- range $path, $_ := .Files.Glob "alerts/*.yaml" }}
    {{- range ($.Files.Get $path | fromYaml).groups }}
    {{- /* Without this restriction, each release would also fire the alerts of all other releases. */}}
    {{- range .rules }}{{ $_ := set . "expr" (printf "(%s) and on (job) heliograph:expected_nodes{job=%q}" .expr $labels.job) }}{{ end }}
    {{- list . | toYaml | nindent 4 }}
    {{- end }}
    {{- end }}
{{- end }}
{{- end }}
