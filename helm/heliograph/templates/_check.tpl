{{- /* Rejects values that the nodes would reject or that would fail silently later. */ -}}
{{- define "heliograph.validateValues" -}}
{{- $isAutomatic := include "heliograph.isAutomatic" . -}}
{{- if not (regexMatch "^[0-9a-f]{32}$" (ternary $.Values.clusterId (include "heliograph.clusterId" .) (empty $isAutomatic))) -}}
{{- fail "clusterId must be 32 hexadecimal digits: copy the id from the cluster.toml that `heliograph init-tls` created" -}}
{{- end -}}
{{- if not (has (int $.Values.replicas) (list 1 3 5)) -}}
{{- fail (printf "replicas is %d, but must be 1, 3 or 5: an even count tolerates no more failures than the odd count below it" (int $.Values.replicas)) -}}
{{- end -}}
{{- include "heliograph.validateRegions" . -}}
{{- if and (not (include "heliograph.region" .)) (lt (int $.Values.nodes) (int $.Values.replicas)) -}}
{{- fail (printf "nodes is %d, but replicas is %d, and each replica needs its own node: increase nodes or decrease replicas" (int $.Values.nodes) (int $.Values.replicas)) -}}
{{- end -}}
{{- include "heliograph.validateMembership" . -}}
{{- if and $.Values.client.tlsSecretName $.Values.acme.names -}}
{{- fail "client.tlsSecretName and acme.names both provide the client certificate: set only one of them" -}}
{{- end -}}
{{- if and $.Values.admin.service.enabled (not $.Values.admin.secretName) -}}
{{- fail "admin.service.enabled requires admin.secretName: set it to a Secret with the admin token in the key `token`" -}}
{{- end -}}
{{- if and $.Values.admin.service.enabled $.Values.acme.names (not $isAutomatic) -}}
{{- fail "admin.service.enabled cannot be combined with acme.names, because the CLI could not verify the admin API's certificate: set admin.service.enabled to false, and use `kubectl exec` or `kubectl port-forward`" -}}
{{- end -}}
{{- if $.Values.backup.schedule -}}
{{- if not (and $.Values.backup.destination $.Values.backup.publicKeys) -}}
{{- fail "backup.schedule requires backup.destination (s3://bucket/folder) and backup.publicKeys (from `heliograph backup keygen`)" -}}
{{- end -}}
{{- if not (include "heliograph.isAdminExposed" .) -}}
{{- fail "backup.schedule requires admin.service.enabled: the backup job downloads the data from the admin API" -}}
{{- end -}}
{{- end -}}
{{- with $.Values.restore.from -}}
{{- if $.Release.IsUpgrade -}}
{{- fail "restore.from can only be used with `helm install` on empty volumes: after the pods are ready, upgrade with --set restore.from=" -}}
{{- end -}}
{{- if not $.Values.restore.privateKeySecretName -}}
{{- fail "restore.from requires restore.privateKeySecretName: set it to a Secret with the backup's private key in the key `private-key`" -}}
{{- end -}}
{{- if ne (hasPrefix "s3://" .) (empty $.Values.restore.claimName) -}}
{{- fail "restore.from must be either s3://bucket/folder/time with restore.claimName empty, or a directory on the volume in restore.claimName" -}}
{{- end -}}
{{- end -}}
{{- if and (get ($.Values.settings | default dict) "turn-urls") (not $.Values.calls.turnSecretName) -}}
{{- fail "settings.turn-urls requires calls.turnSecretName: set it to a Secret whose key `turn-secret` is shared with the TURN servers" -}}
{{- end -}}
{{- if and $.Values.mesh.billing.url (not $.Values.mesh.billing.secretName) -}}
{{- fail "mesh.billing.url requires mesh.billing.secretName: set it to a Secret with the keys `api-key` and `webhook-secret`" -}}
{{- end -}}
{{- $oidc := $.Values.admin.oidc | default dict -}}
{{- if and $oidc.issuer (not (and $oidc.clientId $oidc.consoleUrl (or $oidc.admins $oidc.operators $oidc.viewers))) -}}
{{- fail "admin.oidc.issuer requires admin.oidc.clientId, admin.oidc.consoleUrl and at least one of admin.oidc.admins, operators and viewers" -}}
{{- end -}}
{{- if and $.Values.mosaic.admission.url (not $.Values.mosaic.admission.secretName) -}}
{{- fail "mosaic.admission.url requires mosaic.admission.secretName: set it to a Secret with the key `webhook-secret`" -}}
{{- end -}}
{{- if and (or $.Values.ingress.enabled $.Values.gateway.enabled) (not $.Values.client.publicUrl) -}}
{{- fail "ingress.enabled and gateway.enabled require client.publicUrl: set it to the URL that clients use" -}}
{{- end -}}
{{- if and $.Values.gateway.enabled (not $.Values.gateway.name) -}}
{{- fail "gateway.enabled requires gateway.name: set it to the name of an existing Gateway" -}}
{{- end -}}
{{- if and (or $.Values.ingress.enabled (and $.Values.gateway.enabled (eq $.Values.gateway.kind "HTTPRoute"))) (not $.Values.client.trustedProxies) -}}
{{- fail "client.trustedProxies is empty: set it to the networks of the proxy's pods, or all clients behind the proxy will share the limits of one IP address" -}}
{{- end -}}
{{- end -}}
