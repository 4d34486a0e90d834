{{- /* Rejects values that the nodes would reject or that would fail silently later. */ -}}
{{- define "heliograph.validateValues" -}}
{{- $values := include "heliograph.values" . | fromJson -}}
{{- $isAutomatic := include "heliograph.isAutomatic" . -}}
{{- if not (regexMatch "^[0-9a-f]{32}$" (ternary $values.clusterId (include "heliograph.clusterId" .) (empty $isAutomatic))) -}}
{{- fail "clusterId must be 32 hexadecimal digits: copy the id from the cluster.toml that `heliograph init-tls` created" -}}
{{- end -}}
{{- if not (has (int $values.replicas) (list 1 3 5)) -}}
{{- fail (printf "replicas is %d, but must be 1, 3 or 5: an even count tolerates no more failures than the odd count below it" (int $values.replicas)) -}}
{{- end -}}
{{- if lt (int $values.nodes) (int $values.replicas) -}}
{{- fail (printf "nodes is %d, but replicas is %d, and each replica needs its own node: increase nodes or decrease replicas" (int $values.nodes) (int $values.replicas)) -}}
{{- end -}}
{{- include "heliograph.validateMembership" . -}}
{{- if and $values.client.tlsSecretName $values.acme.names -}}
{{- fail "client.tlsSecretName and acme.names both provide the client certificate: set only one of them" -}}
{{- end -}}
{{- if and $values.admin.service.enabled (not $values.admin.secretName) -}}
{{- fail "admin.service.enabled requires admin.secretName: set it to a Secret with the admin token in the key `token`" -}}
{{- end -}}
{{- if and $values.admin.service.enabled $values.acme.names (not $isAutomatic) -}}
{{- fail "admin.service.enabled cannot be combined with acme.names, because the CLI could not verify the admin API's certificate: set admin.service.enabled to false, and use `kubectl exec` or `kubectl port-forward`" -}}
{{- end -}}
{{- if $values.backup.schedule -}}
{{- if not (and $values.backup.destination $values.backup.keysClaimName) -}}
{{- fail "backup.schedule requires backup.destination (s3://bucket/folder) and backup.keysClaimName (a volume for the encryption keys)" -}}
{{- end -}}
{{- if not (include "heliograph.isAdminExposed" .) -}}
{{- fail "backup.schedule requires admin.service.enabled: the backup job downloads the data from the admin API" -}}
{{- end -}}
{{- end -}}
{{- with $values.restore.from -}}
{{- if $.Release.IsUpgrade -}}
{{- fail "restore.from can only be used with `helm install` on empty volumes: after the pods are ready, upgrade with --set restore.from=" -}}
{{- end -}}
{{- if not $values.restore.keysSecretName -}}
{{- fail "restore.from requires restore.keysSecretName: set it to a Secret with the key files of this backup" -}}
{{- end -}}
{{- if ne (hasPrefix "s3://" .) (empty $values.restore.claimName) -}}
{{- fail "restore.from must be either s3://bucket/folder/time with restore.claimName empty, or a directory on the volume in restore.claimName" -}}
{{- end -}}
{{- end -}}
{{- if and $values.calls.turnUrls (not $values.calls.turnSecretName) -}}
{{- fail "calls.turnUrls requires calls.turnSecretName: set it to a Secret whose key `turn-secret` is shared with the TURN servers" -}}
{{- end -}}
{{- if and $values.mesh.channels (or $values.mesh.channelSecretName (ne $values.mesh.channel "LongFast")) -}}
{{- fail "mesh.channels cannot be combined with mesh.channel or mesh.channelSecretName: move that channel into the list" -}}
{{- end -}}
{{- if and $values.mesh.billing.url (not $values.mesh.billing.secretName) -}}
{{- fail "mesh.billing.url requires mesh.billing.secretName: set it to a Secret with the keys `api-key` and `webhook-secret`" -}}
{{- end -}}
{{- $oidc := $values.admin.oidc | default dict -}}
{{- if and $oidc.issuer (not (and $oidc.clientId $oidc.consoleUrl (or $oidc.admins $oidc.operators $oidc.viewers))) -}}
{{- fail "admin.oidc.issuer requires admin.oidc.clientId, admin.oidc.consoleUrl and at least one of admin.oidc.admins, operators and viewers" -}}
{{- end -}}
{{- if and $values.mosaic.admission.url (not $values.mosaic.admission.secretName) -}}
{{- fail "mosaic.admission.url requires mosaic.admission.secretName: set it to a Secret with the key `webhook-secret`" -}}
{{- end -}}
{{- if and (or $values.ingress.enabled $values.gateway.enabled) (not $values.client.publicUrl) -}}
{{- fail "ingress.enabled and gateway.enabled require client.publicUrl: set it to the URL that clients use" -}}
{{- end -}}
{{- if and $values.gateway.enabled (not $values.gateway.name) -}}
{{- fail "gateway.enabled requires gateway.name: set it to the name of an existing Gateway" -}}
{{- end -}}
{{- if and (or $values.ingress.enabled (and $values.gateway.enabled (eq $values.gateway.kind "HTTPRoute"))) (not $values.client.trustedProxies) -}}
{{- fail "client.trustedProxies is empty: set it to the networks of the proxy's pods, or all clients behind the proxy will share the limits of one IP address" -}}
{{- end -}}
{{- end -}}
