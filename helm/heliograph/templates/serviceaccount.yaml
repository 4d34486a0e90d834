{{- include "heliograph.objects" (list . "heliograph.serviceAccount") }}

{{- define "heliograph.serviceAccount" -}}
{{- if not .Values.serviceAccount.name -}}
apiVersion: v1
kind: ServiceAccount
{{ include "heliograph.metadata" (list . "") }}
automountServiceAccountToken: false
{{- end }}
{{- end }}
