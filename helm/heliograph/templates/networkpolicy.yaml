{{- include "heliograph.objects" (list . "heliograph.networkPolicy") }}

{{- define "heliograph.networkPolicy" -}}
{{- if .Values.networkPolicy.enabled -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
{{ include "heliograph.metadata" (list . "") }}
spec:
  podSelector:
    matchLabels:
      {{- include "heliograph.selectorLabels" . | nindent 6 }}
  # Egress is not restricted, because nodes call push services and webhooks at any address.
  policyTypes: ["Ingress"]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              {{- include "heliograph.selectorLabels" . | nindent 14 }}
        {{- range (.Values.multiRegion).networks }}
        - ipBlock: { cidr: {{ quote . }} }
        {{- end }}
      ports:
        - { port: 7400, protocol: UDP }
        - { port: 7400, protocol: TCP }
    # Client ports accept connections from any address.
    - ports:
        - { port: 8443, protocol: TCP }
        {{- with include "heliograph.acmePort" . }}
        - { port: {{ . }}, protocol: TCP }
        {{- end }}
        {{- if .Values.mesh.enabled }}
        - { port: 8883, protocol: TCP }
        {{- end }}
        {{- if .Values.mosaic.enabled }}
        - { port: 1320, protocol: UDP }
        - { port: 1320, protocol: TCP }
        {{- end }}
    # Kubelet probes need no rule, because traffic from the pod's own host is always allowed.
    - from:
        {{- include "heliograph.namespacePeer" .Values.networkPolicy.healthNamespace | nindent 8 }}
      ports:
        - { port: 7402, protocol: TCP }
    - from:
        {{- if .Values.admin.service.enabled }}
        {{- include "heliograph.namespacePeer" .Values.networkPolicy.adminNamespace | nindent 8 }}
        {{- end }}
        {{- range list "apply" "backup" "chaos" }}
        - podSelector:
            matchLabels:
              {{- include "heliograph.jobLabels" (list $ .) | nindent 14 }}
        {{- end }}
      ports:
        - { port: 7401, protocol: TCP }
{{- end }}
{{- end }}

{{- /* Selects all pods in the namespace with the given labels, or else in the release's namespace. */ -}}
{{- define "heliograph.namespacePeer" -}}
{{- if . -}}
- namespaceSelector:
    matchLabels:
      {{- toYaml . | nindent 6 }}
{{- else -}}
- podSelector: {}
{{- end -}}
{{- end -}}
