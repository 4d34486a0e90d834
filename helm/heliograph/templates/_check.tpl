{{- /* What nodes would refuse, or what would go wrong later without a word: said before anything is installed. */ -}}
{{- define "heliograph.check" -}}
{{- $values := .Values -}}
{{- if not (regexMatch "^[0-9a-f]{32}$" $values.clusterId) -}}
{{- fail "clusterId must be 32 hexadecimal digits: take the id from the cluster.toml that `heliograph init-tls` wrote" -}}
{{- end -}}
{{- if not (has (int $values.replicas) (list 1 3 5)) -}}
{{- fail (printf "replicas is %d, but must be 1, 3 or 5: an even number bears the loss of no more nodes than one less" (int $values.replicas)) -}}
{{- end -}}
{{- if lt (int $values.nodes) (int $values.replicas) -}}
{{- fail (printf "nodes is %d, but each mailbox is to be on %d of them: raise nodes, or lower replicas" (int $values.nodes) (int $values.replicas)) -}}
{{- end -}}
{{- $removed := list -}}
{{- range $values.removedNodes -}}
{{- /* Else what was said once would count the next time, too. */ -}}
{{- if le (int .) (int $values.nodes) -}}
{{- fail (printf "node %d is to run, and is in removedNodes: take it out there (all of them: --set-json 'removedNodes=[]')" (int .)) -}}
{{- end -}}
{{- $removed = append $removed (int .) -}}
{{- end -}}
{{- /* Nothing is found where Helm asks no cluster, as with `helm template`. */ -}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (include "heliograph.fullname" .) -}}
{{- range untilStep (int .spec.replicas) (int $values.nodes) -1 -}}
{{- if not (has . $removed) -}}
{{- fail (printf "nodes is %d, which ends node %d with all that it holds: first `heliograph cluster remove %d --wait`, then name it in removedNodes" (int $values.nodes) . .) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- if and $values.client.tlsSecretName $values.acme.names -}}
{{- fail "client.tlsSecretName and acme.names both bring a certificate: leave one of them empty" -}}
{{- end -}}
{{- if and $values.admin.service.enabled (not $values.admin.secretName) -}}
{{- fail "admin.service.enabled needs admin.secretName: the secret with the operators' `token`, without which the port stays closed" -}}
{{- end -}}
{{- if and $values.admin.service.enabled $values.acme.names -}}
{{- fail "with acme.names the operators' port has no certificate that commands could check: leave admin.service.enabled false, and use `kubectl exec` and `kubectl port-forward`" -}}
{{- end -}}
{{- if $values.backup.schedule -}}
{{- if not (and $values.backup.into $values.backup.secretName $values.backup.keysClaimName) -}}
{{- fail "backup.schedule needs backup.into (s3://bucket/folder), backup.secretName (the object store's keys) and backup.keysClaimName (a volume for the keys of the backups)" -}}
{{- end -}}
{{- if not $values.admin.service.enabled -}}
{{- fail "backup.schedule needs admin.service.enabled: backups are fetched from the operators' port" -}}
{{- end -}}
{{- end -}}
{{- with $values.restore.from -}}
{{- if $.Release.IsUpgrade -}}
{{- fail "restore.from is for `helm install` alone, on empty volumes: once the pods are ready, upgrade with --set restore.from=" -}}
{{- end -}}
{{- if not $values.restore.keysSecretName -}}
{{- fail "restore.from needs restore.keysSecretName: the secret with the keys of this backup" -}}
{{- end -}}
{{- if ne (hasPrefix "s3://" .) (empty $values.restore.claimName) -}}
{{- fail "restore.from is either s3://bucket/folder/time, or a folder on the volume of restore.claimName" -}}
{{- end -}}
{{- end -}}
{{- if and $values.calls.turnUrls (not $values.calls.turnSecretName) -}}
{{- fail "calls.turnUrls needs calls.turnSecretName: name the secret that the TURN servers have as well" -}}
{{- end -}}
{{- if and $values.mesh.billing.url (not $values.mesh.billing.secretName) -}}
{{- fail "mesh.billing.url needs mesh.billing.secretName: name the secret with `api-key` and `webhook-secret`" -}}
{{- end -}}
{{- if and (or $values.ingress.enabled $values.gateway.enabled) (not $values.client.publicUrl) -}}
{{- fail "ingress and gateway need client.publicUrl: set the address that clients use" -}}
{{- end -}}
{{- if and $values.gateway.enabled (not $values.gateway.name) -}}
{{- fail "gateway.enabled needs gateway.name: name the Gateway by which clients come" -}}
{{- end -}}
{{- if and (or $values.ingress.enabled (and $values.gateway.enabled (eq $values.gateway.kind "HTTPRoute"))) (not $values.client.trustedProxies) -}}
{{- fail "client.trustedProxies is empty: name the networks of the proxy's pods, or all who come by it have the limits of one client" -}}
{{- end -}}
{{- end -}}
