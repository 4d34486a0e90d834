{{- include "heliograph.objects" (list . "heliograph.serviceMonitor") }}

{{- define "heliograph.serviceMonitor" -}}
{{- if .Values.serviceMonitor.enabled -}}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "heliograph.fullname" . }}
  labels:
    {{- include "heliograph.labels" . | nindent 4 }}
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
      interval: {{ .Values.serviceMonitor.interval }}
{{- end }}
{{- end }}
