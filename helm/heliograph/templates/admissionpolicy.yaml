{{- include "heliograph.objects" (list . "heliograph.admissionPolicy") }}

{{- define "heliograph.admissionPolicy" -}}
{{- if (.Values.admissionPolicy).enabled -}}
{{- $name := include "heliograph.fullname" . -}}
{{- /* These objects have no namespace, so their name includes it. */ -}}
{{- $policy := printf "%s.%s" $name .Release.Namespace -}}
# Only the chart's Job may remove pods, because it first decommissions their nodes.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $policy }}
  labels:
    {{- include "heliograph.labels" . | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    namespaceSelector:
      matchLabels: { kubernetes.io/metadata.name: {{ .Release.Namespace | quote }} }
    resourceRules:
      - apiGroups: [apps]
        apiVersions: [v1]
        operations: [UPDATE]
        resources: [statefulsets, statefulsets/scale]
        resourceNames: [{{ $name }}]
  validations:
    # A Scale object omits `replicas` if it is 0.
    - expression: >-
        object.spec.?replicas.orValue(0) >= oldObject.spec.?replicas.orValue(0) ||
        request.userInfo.username == 'system:serviceaccount:{{ .Release.Namespace }}:{{ $name }}-apply'
      message: >-
        this change would stop Heliograph nodes that may still hold data: lower the chart value
        `nodes` instead, which decommissions the nodes first
      reason: Forbidden
    - expression: object.spec.?ordinals.?start.orValue(0) == oldObject.spec.?ordinals.?start.orValue(0)
      message: >-
        a change of the first ordinal would stop Heliograph nodes that may still hold data: use the
        chart value `removedNodes` instead
      reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ $policy }}
  labels:
    {{- include "heliograph.labels" . | nindent 4 }}
spec:
  policyName: {{ $policy }}
  validationActions: [Deny]
{{- end }}
{{- end }}
