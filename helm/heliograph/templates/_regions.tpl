{{- /* Helpers for a release that shares one Heliograph cluster with other releases. See docs/design/operations.md#scopes. */ -}}

{{- /* The name of this release's region, or nothing if the release is the whole cluster. */ -}}
{{- define "heliograph.region" -}}
{{- (.Values.multiRegion).region | default "" -}}
{{- end -}}

{{- /* A field of this release's entry in multiRegion.regions. Takes the root context and the field. */ -}}
{{- define "heliograph.regionField" -}}
{{- with include "heliograph.region" (index . 0) -}}
{{- $regions := (index $ 0).Values.multiRegion.regions | default dict -}}
{{- if not (hasKey $regions .) -}}
{{- fail (printf "multiRegion.region is %s, but multiRegion.regions does not list that region: add its nodeIds and its address" .) -}}
{{- end -}}
{{- index $regions . (index $ 1) -}}
{{- end -}}
{{- end -}}

{{- /* Renders "true" if this release applies the cluster-wide values, and nothing otherwise. */ -}}
{{- define "heliograph.isOwner" -}}
{{- $region := include "heliograph.region" . -}}
{{- if or (not $region) (eq $region (toString (.Values.multiRegion).owner)) }}true{{ end -}}
{{- end -}}

{{- /* The id of this release's first node, which is also the ordinal of its first pod. */ -}}
{{- define "heliograph.firstNode" -}}
{{- include "heliograph.regionField" (list . "nodeIds") | default "1" | splitList "-" | first -}}
{{- end -}}

{{- /* The ids that the value `nodes` counts, including removedNodes, as a JSON array. */ -}}
{{- define "heliograph.countedNodes" -}}
{{- $first := include "heliograph.firstNode" . | int -}}
{{- untilStep $first (int (add $first (int .Values.nodes))) 1 | toJson -}}
{{- end -}}

{{- /* The host at which other nodes reach a node. Takes a list of the root context and the id. */ -}}
{{- define "heliograph.peerHost" -}}
{{- $root := index . 0 -}}
{{- $local := printf "%s-{id}.%s" (include "heliograph.fullname" $root) (include "heliograph.peerDomain" $root) -}}
{{- include "heliograph.regionField" (list $root "address") | default $local | replace "{id}" (toString (index . 1)) -}}
{{- end -}}

{{- /* The value of cluster.seeds: this release's pods, and the first node of each other region. */ -}}
{{- define "heliograph.seeds" -}}
{{- $seeds := list (print (include "heliograph.peerDomain" .) ":7400") -}}
{{- with include "heliograph.region" . -}}
{{- range omit $.Values.multiRegion.regions . -}}
{{- $seeds = append $seeds (print (replace "{id}" (splitList "-" .nodeIds | first) .address) ":7400") -}}
{{- end -}}
{{- end -}}
{{- toJson $seeds -}}
{{- end -}}

{{- /* The table [scope] of the document for `heliograph cluster apply`. */ -}}
{{- define "heliograph.scope" -}}
{{- with .Values.multiRegion -}}
[scope]
name = {{ toJson .region }}
{{- range $name, $region := .regions }}
{{- if not (has $region.nodeIds $.Values.multiRegion.removedNodeIds) }}
ranges.{{ toJson $name }} = {{ toJson $region.nodeIds }}
{{- end }}
{{- end }}
{{- if include "heliograph.isOwner" $ }}
owner-generation = {{ int (.ownerGeneration | default 1) }}
removed-ranges = {{ toJson (.removedNodeIds | default list) }}
{{- end }}
{{- end -}}
{{- end -}}

{{- /* Rejects values with which the releases would not form one cluster. */ -}}
{{- define "heliograph.validateRegions" -}}
{{- $values := .Values.multiRegion | default dict -}}
{{- $first := include "heliograph.firstNode" . | int -}}
{{- if not $values.region -}}
{{- if or $values.regions $values.owner $values.removedNodeIds ($values.podServices).enabled -}}
{{- fail "multiRegion.region is empty, so this release would create a cluster of its own: set it to the release's entry in multiRegion.regions" -}}
{{- end -}}
{{- else -}}
{{- if not .Values.clusterId -}}
{{- fail "multiRegion requires the same clusterId in all releases: copy it from `heliograph cluster status`, or create one for a new cluster with `openssl rand -hex 16`" -}}
{{- end -}}
{{- if not (hasKey $values.regions (toString $values.owner)) -}}
{{- fail "multiRegion.owner must name one of multiRegion.regions: the release of that region applies the cluster-wide values" -}}
{{- end -}}
{{- range .Values.leaderZones -}}
{{- if not (hasKey $values.regions .) -}}
{{- fail (printf "leaderZones contains %s, which is not in multiRegion.regions: correct the name, or delete it" .) -}}
{{- end -}}
{{- end -}}
{{- include "heliograph.validateRanges" . -}}
{{- $range := include "heliograph.regionField" (list . "nodeIds") -}}
{{- if gt (include "heliograph.countedNodes" . | fromJsonArray | last | int) (splitList "-" $range | last | int) -}}
{{- fail (printf "nodes is %d, but the region has only the node ids %s: decrease nodes" (int .Values.nodes) $range) -}}
{{- end -}}
{{- if and (.Values.tls.certManager).enabled (ne $first 1) -}}
{{- fail "tls.certManager.enabled would create another CA for this region: use cert-manager only in the region with node 1, and copy its CA into the Secret tls.secretName of the other regions" -}}
{{- end -}}
{{- if and .Values.networkPolicy.enabled (not $values.networks) -}}
{{- fail "networkPolicy.enabled would block the other regions: set multiRegion.networks to the networks from which their nodes connect" -}}
{{- end -}}
{{- if and ($values.podServices).enabled (ne ($values.podServices).type "ClusterIP") (not $values.networks) -}}
{{- fail "multiRegion.podServices would open port 7400 to everyone, who could then keep restarted nodes from reconnecting: set multiRegion.networks to the networks from which the nodes connect" -}}
{{- end -}}
{{- if .Values.restore.from -}}
{{- fail "restore.from cannot be combined with multiRegion: restore the backup in one region, and then add the other regions" -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{- /* Rejects invalid ranges. A removed region may stay listed, so that the pods keep their seeds. */ -}}
{{- define "heliograph.validateRanges" -}}
{{- $ranges := .Values.multiRegion.removedNodeIds | default list -}}
{{- range $name, $region := .Values.multiRegion.regions -}}
{{- if not (has $region.nodeIds $.Values.multiRegion.removedNodeIds) }}{{ $ranges = append $ranges $region.nodeIds -}}
{{- else if or (has $name (list $.Values.multiRegion.region $.Values.multiRegion.owner)) (has $name $.Values.leaderZones) -}}
{{- fail (printf "multiRegion.removedNodeIds removes %s: delete that name from multiRegion.region, multiRegion.owner and leaderZones, or correct the range" $name) -}}
{{- end -}}
{{- end -}}
{{- range $index, $range := $ranges -}}
{{- $first := splitList "-" $range | first | int -}}
{{- $last := splitList "-" $range | last | int -}}
{{- if or (gt $first $last) (gt $last 65535) -}}
{{- fail (printf "%s in multiRegion is not a range of node ids: write FIRST-LAST, with ids from 1 to 65535" $range) -}}
{{- end -}}
{{- range slice $ranges 0 $index -}}
{{- if and (le $first (splitList "-" . | last | int)) (ge $last (splitList "-" . | first | int)) -}}
{{- fail (printf "the node ids %s and %s in multiRegion overlap: give each region its own range, and remove only whole ranges" . $range) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end -}}
