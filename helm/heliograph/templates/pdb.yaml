{{- include "heliograph.objects" (list . "heliograph.podDisruptionBudget") }}

{{- define "heliograph.podDisruptionBudget" -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
{{ include "heliograph.metadata" (list . "") }}
spec:
  # Always 1, because in a cluster of any size two nodes may form a shard's quorum.
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "heliograph.selectorLabels" . | nindent 6 }}
{{- end }}
