{{- /* Pods of a StatefulSet are all alike but for their claims: by its claim each is held in its zone. */ -}}
{{- if .Values.zones }}
{{- range $node := untilStep 1 (int (add1 (int .Values.nodes))) 1 }}
{{- $name := printf "data-%s-%d" (include "heliograph.fullname" $) $node }}
{{- $zone := include "heliograph.zone" (list $ $node) | fromJson }}
{{- $size := $.Values.persistence.size }}
{{- with lookup "v1" "PersistentVolumeClaim" $.Release.Namespace $name }}
{{- /* One that is there stays as it is: it may have grown. */ -}}
{{- $size = .spec.resources.requests.storage }}
{{- if ne (toString .spec.storageClassName) $zone.storageClass }}
{{- fail (printf "zones puts node %d into %s, but %s is not of the storage class %s: a node stays in the zone that it began in" $node $zone.name $name $zone.storageClass) }}
{{- end }}
{{- end }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}
  labels:
    {{- include "heliograph.selector" $ | nindent 4 }}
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
