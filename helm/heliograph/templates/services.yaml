{{- include "heliograph.objects" (list . "heliograph.services") }}

{{- define "heliograph.services" -}}
{{- $name := include "heliograph.fullname" . -}}
# The Service for clients. Any node can serve any client.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels:
    {{- include "heliograph.labels" . | nindent 4 }}
    heliograph/service: client
  {{- with .Values.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  {{- if ne .Values.service.type "ClusterIP" }}
  # Preserve client IP addresses for the per-address limits.
  externalTrafficPolicy: Local
  {{- end }}
  {{- include "heliograph.ipFamilies" $ }}
  selector:
    {{- include "heliograph.selectorLabels" . | nindent 4 }}
  ports:
    - { name: https, port: {{ int .Values.service.port }}, targetPort: https, protocol: TCP }
    {{- if and .Values.acme.names .Values.acme.http }}
    - { name: http, port: 80, targetPort: http, protocol: TCP }
    {{- end }}
{{- if .Values.admin.service.enabled }}
---
# The Service for the admin API. Any node responds for the whole cluster, even if it is not ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-admin
  labels:
    {{- include "heliograph.labels" . | nindent 4 }}
    heliograph/service: admin
spec:
  type: ClusterIP
  publishNotReadyAddresses: true
  {{- include "heliograph.ipFamilies" $ }}
  selector:
    {{- include "heliograph.selectorLabels" . | nindent 4 }}
  ports:
    - { name: admin, port: {{ int .Values.admin.service.port }}, targetPort: admin, protocol: TCP }
{{- end }}
{{- with .Values.mesh }}
{{- if .enabled }}
---
# The Service for MQTT connections from gateway radios.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-mqtt
  labels:
    {{- include "heliograph.labels" $ | nindent 4 }}
    heliograph/service: mqtt
  {{- with .service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .service.type }}
  {{- if ne .service.type "ClusterIP" }}
  # Preserve the radio's IP address, which decides whether it needs TLS and a password.
  externalTrafficPolicy: Local
  {{- end }}
  {{- include "heliograph.ipFamilies" $ }}
  selector:
    {{- include "heliograph.selectorLabels" $ | nindent 4 }}
  ports:
    - { name: mqtt, port: {{ int .service.port }}, targetPort: mqtt, protocol: TCP }
{{- end }}
{{- end }}
{{- with .Values.mosaic }}
{{- if .enabled }}
---
# The Service for Mosaic clients.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-mosaic
  labels:
    {{- include "heliograph.labels" $ | nindent 4 }}
    heliograph/service: mosaic
  {{- with .service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .service.type }}
  {{- if ne .service.type "ClusterIP" }}
  # Preserve client IP addresses for the per-address limits.
  externalTrafficPolicy: Local
  {{- end }}
  {{- include "heliograph.ipFamilies" $ }}
  selector:
    {{- include "heliograph.selectorLabels" $ | nindent 4 }}
  ports:
    - { name: mosaic, port: {{ int .service.port }}, targetPort: mosaic, protocol: UDP }
    - { name: mosaic-tcp, port: {{ int .service.port }}, targetPort: mosaic-tcp, protocol: TCP }
{{- end }}
{{- end }}
---
# The headless Service that gives each pod a DNS name. It includes pods that are not ready, because
# nodes must reach each other to become ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-peers
  labels:
    {{- include "heliograph.labels" . | nindent 4 }}
    heliograph/service: peers
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  {{- include "heliograph.ipFamilies" $ }}
  selector:
    {{- include "heliograph.selectorLabels" . | nindent 4 }}
  ports:
    - { name: peers-quic, port: 7400, targetPort: peers-quic, protocol: UDP }
    - { name: health, port: 7402, targetPort: health, protocol: TCP }
    - { name: peers-tripwire, port: 7400, targetPort: peers-tripwire, protocol: TCP }
{{- end }}
