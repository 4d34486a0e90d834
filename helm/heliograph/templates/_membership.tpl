{{- /*
Renders "true" if the chart adds and removes nodes by itself, and nothing otherwise. A clusterId
usually comes with a certificate for each node, so it selects manual membership by default, except
in a cluster of several regions.
*/ -}}
{{- define "heliograph.isAutomatic" -}}
{{- $isManual := and .Values.clusterId (not (include "heliograph.region" .)) -}}
{{- if eq (.Values.membership | default (ternary "automatic" "manual" (not $isManual))) "automatic" }}true{{ end -}}
{{- end -}}

{{- /* Renders "true" if the admin API listens on the pod network, with HTTPS. */ -}}
{{- define "heliograph.isAdminExposed" -}}
{{- if or .Values.admin.service.enabled (include "heliograph.isAutomatic" .) }}true{{ end -}}
{{- end -}}

{{- define "heliograph.clusterId" -}}
{{- .Values.clusterId | default (printf "%s/%s" .Release.Namespace (include "heliograph.fullname" .) | sha256sum | trunc 32) -}}
{{- end -}}

{{- /* The ids of the release's nodes that belong to the cluster, separated by commas. */ -}}
{{- define "heliograph.nodeIds" -}}
{{- $ids := list -}}
{{- range include "heliograph.countedNodes" . | fromJsonArray }}{{ $ids = append $ids (int .) }}{{ end -}}
{{- range .Values.removedNodes }}{{ $ids = without $ids (int .) }}{{ end -}}
{{- join "," $ids -}}
{{- end -}}

{{- /* The number of pods. A StatefulSet cannot skip a number, so the highest node id decides. */ -}}
{{- define "heliograph.podCount" -}}
{{- if (.Values.quorumRecovery).survivors }}0{{ else }}{{ sub (include "heliograph.nodeIds" . | splitList "," | last) (include "heliograph.firstNode" .) | add1 }}{{ end -}}
{{- end -}}

{{- /*
The value of the StatefulSet's `replicas`, or nothing if only the Job may set it.

Helm resets a field to its default, here 1, if an upgrade drops the field. A StatefulSet that was
installed with `replicas` therefore keeps the field, with a value that stops no pod. Tools that only
render templates find nothing with `lookup`; docs/guides/kubernetes-manual.md has their step.
*/ -}}
{{- define "heliograph.statefulSetReplicas" -}}
{{- if include "heliograph.isAutomatic" . -}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (include "heliograph.fullname" .) -}}
{{- if not (dig "metadata" "annotations" "heliograph/replicas-owner" "" .) -}}
{{- max .spec.replicas (include "heliograph.podCount" $) -}}
{{- end -}}
{{- end -}}
{{- else -}}
{{- int .Values.nodes -}}
{{- end -}}
{{- end -}}

{{- /* The size in the StatefulSet's claim template, which Kubernetes does not allow to change. */ -}}
{{- define "heliograph.claimTemplateSize" -}}
{{- $size := .Values.persistence.initialSize | default .Values.persistence.size -}}
{{- $live := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "heliograph.fullname" .) -}}
{{- range dig "spec" "volumeClaimTemplates" list $live -}}
{{- if eq .metadata.name "data" }}{{ $size = .spec.resources.requests.storage }}{{ end -}}
{{- end -}}
{{- $size -}}
{{- end -}}

{{- /* The document for `heliograph cluster apply`. */ -}}
{{- define "heliograph.desiredState" -}}
{{- $ids := include "heliograph.nodeIds" . -}}
{{- $region := include "heliograph.region" . -}}
{{- $isOwner := include "heliograph.isOwner" . -}}
nodes = [{{ replace "," ", " $ids }}]
{{- if $isOwner }}
replicas = {{ int .Values.replicas }}
leader-zones = {{ toJson (.Values.leaderZones | default list) }}
{{- with .Values.confirmSingleReplica }}
confirm-single-replica = {{ toJson . }}
{{- end }}
{{- end }}
{{- if $region }}

{{ include "heliograph.scope" . }}
{{- end }}
{{- if or $region .Values.zones .Values.nodeZones }}

[zones]
{{- range $id := splitList "," $ids }}
{{- with $region | default (get ($.Values.nodeZones | default dict) $id) }}
{{ $id }} = {{ toJson . }}
{{- else }}
{{- if $.Values.zones }}
{{ $id }} = {{ (include "heliograph.nodeZone" (list $ (int $id)) | fromJson).name | toJson }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- /* An empty table undoes the settings of other revisions, but an absent table would not. */}}
{{- if $isOwner }}

[settings]
{{- range $name, $value := .Values.settings }}
{{ $name }} = {{ toJson $value }}
{{- end }}
{{- end }}
{{- end -}}

{{- /*
A hash that names the Jobs. Kubernetes runs a Job only once and does not allow changes to it, so the
hash covers all values. With Helm, it also changes on every upgrade.
*/ -}}
{{- define "heliograph.revision" -}}
{{- list .Values .Chart.Version .Chart.AppVersion .Release.Revision | toJson | sha256sum | trunc 8 -}}
{{- end -}}

{{- /* The annotations of the StatefulSet that `heliograph kubernetes apply` reads. */ -}}
{{- define "heliograph.planAnnotations" -}}
heliograph/plan: {{ dict
  "revision" (include "heliograph.revision" .)
  "pods" (include "heliograph.podCount" . | int)
  "range" (include "heliograph.regionField" (list . "nodeIds") | default nil)
  "confirmsRecovery" (not (empty (.Values.quorumRecovery).confirmPlan))
  "volumeSize" (toString .Values.persistence.size)
  "adminUrls" (include "heliograph.adminUrls" . | trimAll "\"")
  | toJson | squote }}
heliograph/desired-state: |
  {{- include "heliograph.desiredState" . | nindent 2 }}
{{- if not (include "heliograph.statefulSetReplicas" .) }}
heliograph/replicas-owner: job
{{- end }}
{{- end -}}

{{- /*
The key of the Secret tls.secretName that holds a file of `heliograph init-tls`, such as
client-ca.crt. Takes a list of the root context and the file name. With cert-manager, one CA signs
both the peer and the HTTPS certificates.
*/ -}}
{{- define "heliograph.tlsKey" -}}
{{- if ((index . 0).Values.tls.certManager).enabled }}tls{{ ext (index . 1) }}{{ else }}{{ index . 1 }}{{ end -}}
{{- end -}}

{{- /* The `secret` of a volume with the file ca.crt, which verifies the admin API. */ -}}
{{- define "heliograph.adminCaSecret" -}}
{{- if and .Values.client.tlsSecretName (not (include "heliograph.isAutomatic" .)) -}}
secretName: {{ .Values.client.tlsSecretName | quote }}
items: [{ key: ca.crt, path: ca.crt }]
{{- else -}}
secretName: {{ .Values.tls.secretName | quote }}
items: [{ key: {{ include "heliograph.tlsKey" (list . "client-ca.crt") }}, path: ca.crt }]
{{- end }}
defaultMode: 0440
{{- end -}}

{{- /* Rejects values that do not fit the kind of membership. */ -}}
{{- define "heliograph.validateMembership" -}}
{{- $live := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "heliograph.fullname" .) -}}
{{- $ids := include "heliograph.nodeIds" . | splitList "," | compact -}}
{{- if include "heliograph.isAutomatic" . -}}
{{- if not .Values.admin.secretName -}}
{{- fail "admin.secretName is required, because the chart applies its values through the admin API: set it to a Secret with the admin token in the key `token`" -}}
{{- end -}}
{{- if include "heliograph.region" . -}}
{{- if not $ids -}}
{{- fail "removedNodes leaves this region without nodes: to remove the region, list its range in multiRegion.removedNodeIds of the owner's release" -}}
{{- end -}}
{{- else if lt (len $ids) (int .Values.replicas) -}}
{{- fail (printf "removedNodes leaves %d nodes, but replicas is %d: increase nodes" (len $ids) (int .Values.replicas)) -}}
{{- end -}}
{{- if and $live (not .Values.clusterId) (not (dig "metadata" "annotations" "heliograph/replicas-owner" "" $live)) -}}
{{- fail "clusterId is empty, but the release was installed with a clusterId: pass the release's values again" -}}
{{- end -}}
{{- range (.Values.quorumRecovery).survivors -}}
{{- if not (has (float64 .) (include "heliograph.countedNodes" $ | fromJsonArray)) -}}
{{- fail (printf "quorumRecovery.survivors lists node %d, but nodes is %d, starting at id %s" (int .) (int $.Values.nodes) (include "heliograph.firstNode" $)) -}}
{{- end -}}
{{- end -}}
{{- else -}}
{{- if and (not .Values.membership) (dig "metadata" "annotations" "heliograph/plan" "" $live) -}}
{{- fail "clusterId selects manual membership, but the release uses automatic membership: set membership to automatic" -}}
{{- end -}}
{{- range $name, $value := dict
  "admissionPolicy.enabled" (.Values.admissionPolicy).enabled
  "leaderZones" .Values.leaderZones
  "nodeZones" .Values.nodeZones
  "quorumRecovery.survivors" (.Values.quorumRecovery).survivors
  "settings" .Values.settings
  "tls.certManager.enabled" (.Values.tls.certManager).enabled
-}}
{{- if $value -}}
{{- fail (printf "%s requires automatic membership: see docs/guides/kubernetes-manual.md" $name) -}}
{{- end -}}
{{- end -}}
{{- $removed := list -}}
{{- range .Values.removedNodes -}}
{{- /* A stale entry would allow a later scale-down without removing the node first. */ -}}
{{- if le (int .) (int $.Values.nodes) -}}
{{- fail (printf "node %d is listed in removedNodes, but nodes includes it: delete it from removedNodes (to clear the list, use --set-json 'removedNodes=[]')" (int .)) -}}
{{- end -}}
{{- $removed = append $removed (int .) -}}
{{- end -}}
{{- /* The lookup finds nothing without access to a cluster, as in `helm template`. */ -}}
{{- with $live -}}
{{- range untilStep (int .spec.replicas) (int $.Values.nodes) -1 -}}
{{- if not (has . $removed) -}}
{{- fail (printf "nodes is %d, which would stop node %d while it may still hold replicas: first run `heliograph cluster remove %d --wait`, then add the node to removedNodes" (int $.Values.nodes) . .) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end -}}
