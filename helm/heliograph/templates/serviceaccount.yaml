{{- include "heliograph.objects" (list . "heliograph.serviceAccount") }}

{{- define "heliograph.serviceAccount" -}}
{{- if not .Values.serviceAccount.name -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "heliograph.fullname" . }}
  labels:
    {{- include "heliograph.labels" . | nindent 4 }}
automountServiceAccountToken: false
{{- end }}
{{- end }}
