{{- include "heliograph.objects" (list . "heliograph.claims") }}

{{- define "heliograph.claims" -}}
{{- /* All pods of a StatefulSet share one template, so only a pod's claim can pin it to a zone. */ -}}
{{- if .Values.zones }}
{{- range include "heliograph.countedNodes" . | fromJsonArray }}
{{- $node := int . }}
{{- if not (hasKey ($.Values.nodeZones | default dict) (toString $node)) }}
{{- $name := printf "data-%s-%d" (include "heliograph.fullname" $) $node }}
{{- $zone := include "heliograph.nodeZone" (list $ $node) | fromJson }}
{{- $size := $.Values.persistence.size }}
{{- with lookup "v1" "PersistentVolumeClaim" $.Release.Namespace $name }}
{{- /* Keep the size of an existing claim, because it may have been expanded. */ -}}
{{- $size = .spec.resources.requests.storage }}
{{- if ne (toString .spec.storageClassName) $zone.storageClass }}
{{- fail (printf "zones assigns node %d to %s, but its claim %s does not use the storage class %s: a node cannot change its zone, so restore the previous zones (if the volume is older than the zones, list the node in nodeZones)" $node $zone.name $name $zone.storageClass) }}
{{- end }}
{{- end }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}
  labels:
    {{- include "heliograph.selectorLabels" $ | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
spec:
  accessModes: ["ReadWriteOnce"]
  storageClassName: {{ $zone.storageClass | quote }}
  resources:
    requests:
      storage: {{ $size }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
