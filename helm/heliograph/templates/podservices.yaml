{{- include "heliograph.objects" (list . "heliograph.podServices") }}

{{- /* One Service for each pod, through which the nodes of other regions reach that pod. */ -}}
{{- define "heliograph.podServices" -}}
{{- $values := (.Values.multiRegion).podServices | default dict -}}
{{- if $values.enabled }}
{{- $name := include "heliograph.fullname" . }}
{{- $type := $values.type | default "LoadBalancer" }}
{{- range $node := include "heliograph.countedNodes" . | fromJsonArray }}
{{- $id := int $node | toString }}
---
apiVersion: v1
kind: Service
{{ include "heliograph.metadata" (list $ (print "-node-" $id)) }}
    heliograph/service: pod
  annotations:
    # After `nodes` is lowered, a node must stay reachable until it is decommissioned.
    {{- include "heliograph.keepAnnotations" $ | nindent 4 }}
    {{- range $key, $value := $values.annotations }}
    {{ quote $key }}: {{ $value | replace "{id}" $id | replace "{address}" (include "heliograph.peerHost" (list $ $id)) | quote }}
    {{- end }}
spec:
  type: {{ $type }}
  {{- if eq $type "LoadBalancer" }}
  # Preserve the peers' IP addresses for the NetworkPolicy, and avoid a detour through another host.
  externalTrafficPolicy: Local
  {{- with $.Values.multiRegion.networks }}
  loadBalancerSourceRanges: {{ toJson . }}
  {{- end }}
  {{- end }}
  # Nodes must reach each other to become ready.
  publishNotReadyAddresses: true
  {{- include "heliograph.ipFamilies" $ }}
  selector:
    {{- include "heliograph.selectorLabels" $ | nindent 4 }}
    statefulset.kubernetes.io/pod-name: {{ $name }}-{{ $id }}
  # A node tells its peers the tripwire's port itself, so the Service must not translate the port.
  ports:
    - { name: peers-quic, port: 7400, targetPort: peers-quic, protocol: UDP }
    - { name: peers-tripwire, port: 7400, targetPort: peers-tripwire, protocol: TCP }
{{- end }}
{{- end }}
{{- end }}
