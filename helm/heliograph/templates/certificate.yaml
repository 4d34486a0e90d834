{{- include "heliograph.objects" (list . "heliograph.certificate") }}

{{- define "heliograph.certificate" -}}
{{- if (.Values.tls.certManager).enabled -}}
{{- $name := include "heliograph.fullname" . -}}
{{- if not .Values.tls.certManager.issuerRef }}
apiVersion: cert-manager.io/v1
kind: Issuer
{{ include "heliograph.metadata" (list . "") }}
spec:
  selfSigned: {}
---
{{- end }}
# The CA with which each node issues its own certificates. Nodes trust only this CA, not its issuer.
apiVersion: cert-manager.io/v1
kind: Certificate
{{ include "heliograph.metadata" (list . "") }}
spec:
  isCA: true
  commonName: {{ printf "%s.%s" $name .Release.Namespace | trunc 64 | quote }}
  secretName: {{ .Values.tls.secretName | quote }}
  duration: {{ .Values.tls.certManager.duration | default "43800h" | quote }}
  privateKey:
    algorithm: ECDSA
    size: 256
    # Pods see a renewed Secret at different times. With the same key, they still trust each other.
    rotationPolicy: Never
  issuerRef:
    {{- .Values.tls.certManager.issuerRef | default (dict "kind" "Issuer" "name" $name) | toYaml | nindent 4 }}
{{- end }}
{{- end }}
