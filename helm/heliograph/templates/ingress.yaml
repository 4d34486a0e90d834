{{- include "heliograph.objects" (list . "heliograph.ingress") }}

{{- define "heliograph.ingress" -}}
{{- if .Values.ingress.enabled -}}
{{- $host := include "heliograph.publicHost" . -}}
apiVersion: networking.k8s.io/v1
kind: Ingress
{{ include "heliograph.metadata" (list . "") }}
  {{- with .Values.ingress.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- with .Values.ingress.className }}
  ingressClassName: {{ quote . }}
  {{- end }}
  tls:
    - hosts: [{{ $host | quote }}]
      {{- with .Values.ingress.tlsSecretName }}
      secretName: {{ quote . }}
      {{- end }}
  rules:
    - host: {{ $host | quote }}
      http:
        paths:
          - path: /
            pathType: Prefix
            backend:
              service:
                name: {{ include "heliograph.fullname" . | quote }}
                port: { name: https }
{{- end }}
{{- end }}
