{{- /*
Values that were renamed after chart 0.2. `parent` is the table that contains the value, if any.
`default` must equal the default of the new name in values.yaml.
*/ -}}
{{- define "heliograph.renamedValues" -}}
- { "parent": "backup", "old": "into", "new": "destination", "default": "" }
- { "parent": "client", "old": "connectionsMax", "new": "maxConnections", "default": 50000 }
- { "parent": "mesh", "old": "hopsMax", "new": "maxHops", "default": 7 }
- { "parent": "mesh", "old": "networks", "new": "allowedPrivateNetworks", "default": [] }
- { "parent": "mesh", "old": "refusedWords", "new": "blockedWords", "default": [] }
- { "parent": "mosaic", "old": "dht", "new": "dhtBootstrapNodes", "default": [] }
- { "parent": "operator", "old": "mapCredit", "new": "mapAttribution", "default": "" }
- { "parent": "push", "old": "networks", "new": "allowedPrivateNetworks", "default": [] }
- { "parent": "traces", "old": "ratio", "new": "sampleRatio", "default": 0.01 }
- { "parent": "", "old": "shutdownNoticeSeconds", "new": "shutdownDelaySeconds", "default": 5 }
- { "parent": "", "old": "shutdownSeconds", "new": "shutdownTimeoutSeconds", "default": 20 }
{{- end -}}

{{- /*
Returns the values as JSON, with deprecated names translated and one warning for each in
`deprecations`. Templates must read every renamed value through this helper.

Helm merges the defaults into the user's values, so a new name counts as set only if it differs
from its default.
*/ -}}
{{- define "heliograph.values" -}}
{{- $values := deepCopy .Values -}}
{{- $warnings := list -}}
{{- range include "heliograph.renamedValues" . | fromYamlArray -}}
{{- $table := ternary $values (get $values .parent) (empty .parent) | default dict -}}
{{- if and (hasKey $table .old) (not (kindIs "invalid" (get $table .old))) -}}
{{- $old := printf "%s.%s" .parent .old | trimPrefix "." -}}
{{- $new := printf "%s.%s" .parent .new | trimPrefix "." -}}
{{- if and (hasKey $table .new) (ne (toJson (get $table .new)) (toJson .default)) -}}
{{- fail (printf "%s and its replacement %s are both set: remove %s (if you reuse the values of a release, add --set %s=null)" $old $new $old $old) -}}
{{- end -}}
{{- $_ := set $table .new (get $table .old) -}}
{{- $warnings = append $warnings (printf "%s is deprecated; use %s" $old $new) -}}
{{- end -}}
{{- end -}}
{{- /* The schema rejects an issuer that has both names. */ -}}
{{- range $values.mesh.issuers -}}
{{- if .keysUrl -}}
{{- $_ := set . "jwksUrl" .keysUrl -}}
{{- $warnings = append $warnings "mesh.issuers[].keysUrl is deprecated; use mesh.issuers[].jwksUrl" -}}
{{- end -}}
{{- end -}}
{{- with get (dict "added" "allowlist" "everybody" "everyone") (toString $values.mosaic.users) -}}
{{- $warnings = append $warnings (printf "the value %s of mosaic.users is deprecated; use %s" $values.mosaic.users .) -}}
{{- $_ := set $values.mosaic "users" . -}}
{{- end -}}
{{- set $values "deprecations" (uniq $warnings) | toJson -}}
{{- end -}}

{{- /*
Converts the rendered configuration file to the keys of release 0.2.

During a rolling upgrade, a pod that is not yet upgraded may restart and read the updated ConfigMap.
Release 0.2 rejects unknown keys, so without this file that pod could not start.
*/ -}}
{{- define "heliograph.legacyConfig" -}}
{{- $config := . | replace "\n\n    [metrics]" "" -}}
{{- $config = regexReplaceAll "\n    (disk-share|anonymous-size|anonymous-retention) = .*" $config "" -}}
{{- $config = regexReplaceAll "\n    sender-size = .*\n\n    \\[mosaic.admission\\](\n    [a-z].*)*" $config "" -}}
{{- $config = regexReplaceAll "\n    spam-filter = .*" $config "" -}}
{{- $config = regexReplaceAll "\n\n    \\[\\[mesh.channels]](\n    [a-z].*)*" $config "" -}}
{{- $config = regexReplaceAll "\n\n    \\[proxy-protocol](\n    [a-z].*)*" $config "" -}}
{{- /* Release 0.2 cannot listen on [::] on a host without IPv6. */ -}}
{{- $config = replace "listen = \"[::]:" "listen = \"0.0.0.0:" $config -}}
{{- $config = regexReplaceAll "\\[admin]\n    trusted-proxies = .*" $config "[admin]" -}}
{{- $config = regexReplaceAll "\n\n    \\[admin.oidc](\n    [a-z].*)*" $config "" -}}
{{- range $new, $old := dict
  "allowed-cidrs =" "watchers ="
  "allowed-private-networks =" "networks ="
  "blocked-words =" "refused-words ="
  "delay =" "notice ="
  "dht-bootstrap-nodes =" "dht ="
  "jwks-url =" "keys-url ="
  "map-attribution =" "map-credit ="
  "max-connections =" "connections-max ="
  "max-hops =" "hops-max ="
  "sample-ratio =" "ratio ="
  "timeout =" "deadline ="
  "users = \"allowlist\"" "users = \"added\""
  "users = \"everyone\"" "users = \"everybody\""
-}}
{{- $config = replace (print "\n    " $new) (print "\n    " $old) $config -}}
{{- end -}}
{{- $config -}}
{{- end -}}
