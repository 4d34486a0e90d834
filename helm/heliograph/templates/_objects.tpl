{{- /*
Renders a template of Kubernetes objects, and applies commonLabels, commonAnnotations and overrides
to each object. Takes a list of the root context and the template's name. Every template file
renders its objects through this helper.

An object's key in `overrides` is the suffix of its name followed by its kind, in camel case. For
example, the Service `heliograph-peers` has the key `peersService`.
*/ -}}
{{- define "heliograph.objects" -}}
{{- $root := index . 0 -}}
{{- $values := $root.Values -}}
{{- if ne (toString $values.enabled) "false" -}}
{{- $text := include (index . 1) $root -}}
{{- if or $values.commonLabels $values.commonAnnotations (values ($values.overrides | default dict) | compact) -}}
{{- range regexSplit "(?m)^--- *$" $text -1 -}}
{{- with print . "\n" | fromYaml -}}
{{- with .Error }}{{ fail (printf "cannot parse a rendered object: %s" .) }}{{ end -}}
{{- include "heliograph.addMetadata" (list . "labels" $values.commonLabels) -}}
{{- include "heliograph.addMetadata" (list . "annotations" $values.commonAnnotations) -}}
{{- if ne (index $ 1) "heliograph.extraObjects" }}{{ include "heliograph.customize" (list $root .) }}{{ end }}
---
{{ toYaml . }}
{{- end -}}
{{- end -}}
{{- else -}}
{{- $text -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{- /* Applies the overrides to an object in place. Takes a list of the root context and the object. */ -}}
{{- define "heliograph.customize" -}}
{{- $root := index . 0 -}}
{{- $object := index . 1 -}}
{{- $overrides := $root.Values.overrides | default dict -}}
{{- $pod := dig "spec" "template" nil (dig "spec" "jobTemplate" $object $object) -}}
{{- if eq $object.kind "Pod" }}{{ $pod = $object }}{{ end -}}
{{- with $pod -}}
{{- include "heliograph.addMetadata" (list . "labels" $root.Values.commonLabels) -}}
{{- range concat (.spec.initContainers | default list) .spec.containers -}}
{{- include "heliograph.merge" (list . $overrides.allContainers) -}}
{{- end -}}
{{- include "heliograph.merge" (list . $overrides.allPods) -}}
{{- end -}}
{{- $suffix := $object.metadata.name | trimPrefix (include "heliograph.fullname" $root) | trimPrefix "-" -}}
{{- /* The name of an object that belongs to one revision ends with a hash. */ -}}
{{- if dig "metadata" "labels" "heliograph/revision" "" $object }}{{ $suffix = index $object.metadata.labels "app.kubernetes.io/component" }}{{ end -}}
{{- $key := print (camelcase $suffix) $object.kind | untitle -}}
{{- /* With zones, the chart creates the claims. Without zones, the StatefulSet creates them. */ -}}
{{- if eq $object.kind "PersistentVolumeClaim" }}{{ $key = "volumeClaims" }}{{ end -}}
{{- if eq (dig "metadata" "labels" "heliograph/service" "" $object) "pod" }}{{ $key = "podServices" }}{{ end -}}
{{- range dig "spec" "volumeClaimTemplates" list $object -}}
{{- include "heliograph.merge" (list . $overrides.volumeClaims) -}}
{{- end -}}
{{- include "heliograph.merge" (list $object (index $overrides $key)) -}}
{{- end -}}

{{- /*
Adds labels or annotations to an object in place. Takes a list of the object, "labels" or
"annotations", and the entries. Existing entries win, because selectors depend on them.
*/ -}}
{{- define "heliograph.addMetadata" -}}
{{- $object := index . 0 -}}
{{- $field := index . 1 -}}
{{- with index . 2 -}}
{{- $_ := set $object "metadata" ($object.metadata | default dict) -}}
{{- $_ := set $object.metadata $field (merge dict (get $object.metadata $field | default dict) .) -}}
{{- end -}}
{{- end -}}

{{- /*
Merges a patch into a map in place, like a strategic merge patch of Kubernetes. Takes a list of the
map and the patch. docs/guides/kubernetes.md describes the rules.
*/ -}}
{{- define "heliograph.merge" -}}
{{- $target := index . 0 -}}
{{- range $key, $new := index . 1 | default dict -}}
{{- $old := index $target $key -}}
{{- if or (kindIs "invalid" $new) (include "heliograph.isDeletion" $new) -}}
{{- $_ := unset $target $key -}}
{{- else if kindIs "map" $new -}}
{{- $_ := set $target $key (ternary $old dict (kindIs "map" $old)) -}}
{{- include "heliograph.merge" (list (index $target $key) $new) -}}
{{- else if and (kindIs "slice" $new) $new (include "heliograph.mergeKey" (first $new)) -}}
{{- $items := $old | default list -}}
{{- range $patch := $new -}}
{{- $name := include "heliograph.mergeKey" $patch -}}
{{- $item := dict -}}
{{- range $items }}{{ if eq (include "heliograph.mergeKey" .) $name }}{{ $item = . }}{{ end }}{{ end -}}
{{- if include "heliograph.isDeletion" $patch -}}
{{- $items = without $items $item -}}
{{- else -}}
{{- if not $item }}{{ $items = append $items $item }}{{ end -}}
{{- include "heliograph.merge" (list $item $patch) -}}
{{- end -}}
{{- end -}}
{{- $_ := set $target $key $items -}}
{{- else -}}
{{- /* Copy the value, so that a later patch cannot change it for other objects. */ -}}
{{- $_ := set $target $key (deepCopy $new) -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{- /* The text that identifies a list item, or nothing. Several mounts can have the same name. */ -}}
{{- define "heliograph.mergeKey" -}}
{{- if kindIs "map" . }}{{ .mountPath | default .name | default "" }}{{ end -}}
{{- end -}}

{{- /* Renders "true" if a part of a patch is `{ $patch: delete }`, and nothing otherwise. */ -}}
{{- define "heliograph.isDeletion" -}}
{{- if and (kindIs "map" .) (eq (get . "$patch") "delete") }}true{{ end -}}
{{- end -}}

{{- /* The annotations with which Helm, Argo CD and Flux never delete an object. */ -}}
{{- define "heliograph.keepAnnotations" -}}
helm.sh/resource-policy: keep
argocd.argoproj.io/sync-options: Prune=false,Delete=false
kustomize.toolkit.fluxcd.io/prune: disabled
{{- end -}}
