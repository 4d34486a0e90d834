{{- include "heliograph.objects" (list . "heliograph.extraObjects") }}

{{- define "heliograph.extraObjects" -}}
{{- range .Values.extraObjects }}
---
{{ if kindIs "string" . }}{{ tpl . $ }}{{ else }}{{ toYaml . }}{{ end }}
{{- end }}
{{- end }}
