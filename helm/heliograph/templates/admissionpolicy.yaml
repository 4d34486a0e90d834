{{- include "heliograph.objects" (list . "heliograph.admissionPolicy") }}

{{- define "heliograph.admissionPolicy" -}}
{{- $enabled := (.Values.admissionPolicy).enabled -}}
{{- if not (kindIs "bool" $enabled) -}}
{{- $enabled = and (include "heliograph.isAutomatic" .) (semverCompare ">=1.30.0-0" .Capabilities.KubeVersion.Version) -}}
{{- end -}}
{{- if $enabled -}}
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
# A StatefulSet that is created again wants one pod until the guard has scaled it. Its controller
# must not delete the other pods meanwhile.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: {{ $policy }}.pods
  labels:
    {{- include "heliograph.labels" . | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    namespaceSelector:
      matchLabels: { kubernetes.io/metadata.name: {{ .Release.Namespace | quote }} }
    objectSelector:
      matchLabels:
        {{- include "heliograph.selectorLabels" . | nindent 8 }}
    resourceRules:
      - { apiGroups: [""], apiVersions: [v1], operations: [DELETE], resources: [pods] }
  matchConditions:
    - name: statefulset-controller
      expression: request.userInfo.username == 'system:serviceaccount:kube-system:statefulset-controller'
  validations:
    # The controller must delete a pod that has ended before it can replace that pod.
    - expression: >-
        int(oldObject.metadata.labels['apps.kubernetes.io/pod-index']) > {{ include "heliograph.nodeIds" . | splitList "," | last }} ||
        oldObject.status.?phase.orValue('') in ['Failed', 'Succeeded']
      message: the chart value `nodes` includes this Heliograph node, so its pod keeps running
      reason: Forbidden
{{- range list $policy (print $policy ".pods") }}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: {{ . }}
  labels:
    {{- include "heliograph.labels" $ | nindent 4 }}
spec:
  policyName: {{ . }}
  validationActions: [Deny]
{{- end }}
{{- end }}
{{- end }}
