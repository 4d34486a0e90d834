{{- include "heliograph.objects" (list . "heliograph.routes") }}

{{- define "heliograph.routes" -}}
{{- if .Values.gateway.enabled -}}
{{- $name := include "heliograph.fullname" . -}}
{{- $host := include "heliograph.publicHost" . -}}
{{- $kind := .Values.gateway.kind -}}
apiVersion: {{ include "heliograph.routeApiVersion" (list . $kind) }}
kind: {{ $kind }}
{{ include "heliograph.metadata" (list . "") }}
spec:
  parentRefs:
    {{- include "heliograph.gatewayParentRef" . | nindent 4 }}
  hostnames: [{{ $host | quote }}]
  rules:
    - backendRefs:
        - { name: {{ $name | quote }}, port: {{ int .Values.service.port }} }
{{- if eq $kind "HTTPRoute" }}
---
# Nodes accept only HTTPS.
apiVersion: gateway.networking.k8s.io/v1
kind: BackendTLSPolicy
{{ include "heliograph.metadata" (list . "") }}
spec:
  targetRefs:
    - { group: "", kind: Service, name: {{ $name | quote }}, sectionName: https }
  validation:
    {{- if .Values.gateway.caConfigMapName }}
    hostname: {{ $name }}.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
    caCertificateRefs:
      - { group: "", kind: ConfigMap, name: {{ .Values.gateway.caConfigMapName | quote }} }
    {{- else }}
    hostname: {{ $host }}
    wellKnownCACertificates: System
    {{- end }}
{{- end }}
{{- /* Each route attaches to the Gateway listener with the same name. */ -}}
{{- $routes := list -}}
{{- if .Values.mesh.enabled -}}
{{- $routes = append $routes (list "TCPRoute" "mqtt" "mqtt" .Values.mesh.service.port) -}}
{{- end -}}
{{- if .Values.mosaic.enabled -}}
{{- $routes = append $routes (list "UDPRoute" "mosaic" "mosaic" .Values.mosaic.service.port) -}}
{{- $routes = append $routes (list "TCPRoute" "mosaic-tcp" "mosaic" .Values.mosaic.service.port) -}}
{{- end -}}
{{- range $routes }}
---
apiVersion: {{ include "heliograph.routeApiVersion" (list $ (index . 0)) }}
kind: {{ index . 0 }}
{{ include "heliograph.metadata" (list $ (print "-" (index . 1))) }}
spec:
  parentRefs:
    {{- include "heliograph.gatewayParentRef" $ | nindent 4 }}
      sectionName: {{ index . 1 }}
  rules:
    - backendRefs:
        - { name: {{ $name }}-{{ index . 2 }}, port: {{ int (index . 3) }} }
{{- end }}
{{- end }}
{{- end }}
