{{- include "heliograph.objects" (list . "heliograph.serviceMonitor") }}

{{- define "heliograph.serviceMonitor" -}}
{{- if .Values.serviceMonitor.enabled -}}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
{{ include "heliograph.metadata" (list . "") }}
    {{- with .Values.serviceMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  selector:
    matchLabels:
      {{- include "heliograph.selectorLabels" . | nindent 6 }}
      heliograph/service: peers
  endpoints:
    - port: health
      path: /metrics
      interval: {{ .Values.serviceMonitor.interval | quote }}
      relabelings:
        - { action: replace, targetLabel: job, replacement: {{ include "heliograph.prometheusJob" . | quote }} }
{{- end }}
{{- end }}

{{- /* The `job` label of this release's metrics. The alerts and dashboards select a release by it. */ -}}
{{- define "heliograph.prometheusJob" -}}
heliograph/{{ .Release.Namespace }}/{{ include "heliograph.fullname" . }}
{{- end -}}
