{{- include "heliograph.objects" (list . "heliograph.configMap") }}

{{- define "heliograph.configMap" -}}
{{- include "heliograph.validateValues" . -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "heliograph.fullname" . }}
  labels:
    {{- include "heliograph.labels" . | nindent 4 }}
data:
  {{- if include "heliograph.isAutomatic" . }}
  # All pods share this file. It depends neither on the cluster's size nor on its settings.
  automatic.toml: |
    {{- include "heliograph.config" . }}
  {{- end }}
  {{- /* A release with a clusterId has pods with manual membership, or may be replacing them. */}}
  {{- if and .Values.clusterId (eq (include "heliograph.firstNode" .) "1") }}
  # All pods with manual membership share this file. Each gets its id from HELIOGRAPH_NODE__ID.
  config.toml: |
    {{- include "heliograph.manualConfig" . }}
  {{- end }}
{{- end }}

{{- /* The nodes' configuration file, indented for the ConfigMap. */ -}}
{{- define "heliograph.config" -}}
{{- include (ternary "heliograph.manualConfig" "heliograph.automaticConfig" (empty (include "heliograph.isAutomatic" .))) . -}}
{{- end -}}

{{- define "heliograph.manualConfig" -}}
{{- $values := toJson .Values | fromJson -}}
{{- $_ := set $values "automatic" dict -}}
{{- include "heliograph.configBody" (dict "Values" $values "Chart" .Chart "Release" .Release) -}}
{{- end -}}

{{- /* The names in the HTTPS certificate of every node, as a JSON array. */ -}}
{{- define "heliograph.certificateNames" -}}
{{- $names := list -}}
{{- range $service := list (include "heliograph.fullname" .) (print (include "heliograph.fullname" .) "-admin") -}}
{{- $host := printf "%s.%s.svc" $service $.Release.Namespace -}}
{{- $names = concat $names (list $service $host (printf "%s.%s" $host $.Values.clusterDomain)) -}}
{{- end -}}
{{- if .Values.client.publicUrl }}{{ $names = append $names (include "heliograph.publicHost" .) }}{{ end -}}
{{- append $names "localhost" | uniq | toJson -}}
{{- end -}}

{{- define "heliograph.automaticConfig" -}}
{{- $values := toJson .Values | fromJson -}}
{{- $_ := set $values "automatic" (dict "certificateNames" (include "heliograph.certificateNames" . | fromJsonArray)) -}}
{{- $_ := set $values.admin.service "enabled" true -}}
{{- include "heliograph.configBody" (dict "Values" $values "Chart" .Chart "Release" .Release) -}}
{{- end -}}

{{- define "heliograph.configBody" -}}
{{- $name := include "heliograph.fullname" . }}
    [node]
    data-dir = "/var/lib/heliograph"
    {{- with and .Values.automatic (include "heliograph.region" .) }}
    zone = {{ quote . }}
    {{- end }}

    [cluster]
    id = {{ include "heliograph.clusterId" . | quote }}
    {{- with .Values.shards }}
    shards = {{ int . }}
    {{- end }}
    {{- if .Values.automatic }}
    seeds = {{ include "heliograph.seeds" . }}
    {{- end }}
    {{- /* The restored node waits for the listed nodes, and then gives them replicas. */}}
    {{- if or (not .Values.automatic) .Values.restore.from }}
    replicas = {{ int .Values.replicas }}
    members = [
    {{- range $i := untilStep 1 (int (add1 (int .Values.nodes))) 1 }}
      { id = {{ $i }}, address = "{{ $name }}-{{ $i }}.{{ include "heliograph.peerDomain" $ }}:7400"{{ if $.Values.zones }}, zone = {{ (include "heliograph.nodeZone" (list $ $i) | fromJson).name | quote }}{{ end }} },
    {{- end }}
    ]
    {{- end }}

    [peer]
    listen = "[::]:7400"
    {{- if .Values.automatic }}
    issuer-certificate-file = "/etc/heliograph/tls/cluster-ca.crt"
    issuer-key-file = "/etc/heliograph/tls/cluster-ca.key"
    {{- end }}
    {{- if not .Values.automatic }}
    certificate-file = "/etc/heliograph/tls/node.crt"
    private-key-file = "/etc/heliograph/tls/node.key"
    {{- end }}
    {{- if not (.Values.tls.certManager).enabled }}
    ca-file = "/etc/heliograph/tls/cluster-ca.crt"
    {{- end }}

    [health]
    listen = "[::]:7402"

    [metrics]
    # Behind a Service, external clients can appear to have a private address.
    allowed-cidrs = []

    [client]
    listen = "[::]:8443"
    {{- with .Values.automatic }}
    issuer-certificate-file = "/etc/heliograph/tls/client-ca.crt"
    issuer-key-file = "/etc/heliograph/tls/client-ca.key"
    certificate-names = {{ toJson .certificateNames }}
    {{- end }}
    {{- if or .Values.client.tlsSecretName (not (or .Values.automatic .Values.acme.names)) }}
    certificate-file = "/etc/heliograph/client/tls.crt"
    private-key-file = "/etc/heliograph/client/tls.key"
    {{- end }}
    max-connections = {{ int .Values.client.maxConnections }}
    {{- with .Values.client.publicUrl }}
    public-url = {{ . | quote }}
    {{- end }}
    forwarding-header = {{ .Values.client.forwardingHeader | quote }}
    {{- with .Values.client.trustedProxies }}
    trusted-proxies = {{ toJson . }}
    {{- end }}
    {{- with .Values.proxyProtocol }}
    {{- if .trustedNetworks }}

    [proxy-protocol]
    trusted-networks = {{ toJson .trustedNetworks }}
    {{- if kindIs "slice" .listeners }}
    listeners = {{ toJson .listeners }}
    {{- end }}
    {{- if .optional }}
    optional = true
    {{- end }}
    {{- end }}
    {{- end }}
    {{- if .Values.acme.names }}

    [acme]
    names = {{ toJson .Values.acme.names }}
    {{- with .Values.acme.contact }}
    contact = {{ . | quote }}
    {{- end }}
    {{- with .Values.acme.directory }}
    directory = {{ . | quote }}
    {{- end }}
    {{- if .Values.acme.http }}
    http-listen = "[::]:8080"
    {{- end }}
    {{- end }}

    [operator]
    {{- with .Values.operator.name }}
    name = {{ . | quote }}
    {{- end }}
    {{- with .Values.operator.contact }}
    contact = {{ . | quote }}
    {{- end }}
    {{- with .Values.operator.terms }}
    terms = {{ . | quote }}
    {{- end }}
    {{- with .Values.operator.mapTiles }}
    map-tiles = {{ . | quote }}
    {{- end }}
    {{- with .Values.operator.mapAttribution }}
    map-attribution = {{ . | quote }}
    {{- end }}

    [web]
    messenger = {{ .Values.web.messenger }}

    [push]
    allowed-private-networks = {{ toJson .Values.push.allowedPrivateNetworks }}
    {{- with .Values.push.contact }}
    contact = {{ . | quote }}
    {{- end }}

    [calls]
    {{- if .Values.calls.turnSecretName }}
    turn-secret-file = "/etc/heliograph/calls/turn-secret"
    {{- end }}
    {{- if .Values.mosaic.enabled }}

    [mosaic]
    listen = "[::]:1320"
    urls = {{ toJson .Values.mosaic.urls }}
    dht-bootstrap-nodes = {{ toJson .Values.mosaic.dhtBootstrapNodes }}
    disk-share = {{ int .Values.mosaic.diskShare }}

    [mosaic.admission]
    {{- with .Values.mosaic.admission.url }}
    url = {{ . | quote }}
    secret-file = "/etc/heliograph/mosaic/webhook-secret"
    {{- end }}
    timeout = {{ .Values.mosaic.admission.timeout | quote }}
    on-failure = {{ .Values.mosaic.admission.onFailure | quote }}
    {{- end }}
    {{- if .Values.mesh.enabled }}

    [mesh]
    listen = "[::]:8883"
    trusted-networks = {{ toJson .Values.mesh.trustedNetworks }}
    allowed-private-networks = {{ toJson .Values.mesh.allowedPrivateNetworks }}
    max-hops = {{ int .Values.mesh.maxHops }}
    blocked-words = {{ toJson .Values.mesh.blockedWords }}
    spam-filter = {{ toJson .Values.mesh.spamFilter }}

    [mesh.billing]
    {{- with .Values.mesh.billing.url }}
    url = {{ . | quote }}
    api-key-file = "/etc/heliograph/mesh/btcpay/api-key"
    webhook-secret-file = "/etc/heliograph/mesh/btcpay/webhook-secret"
    {{- end }}
    store = {{ .Values.mesh.billing.store | quote }}
    currency = {{ .Values.mesh.billing.currency | quote }}
    {{- range .Values.mesh.channels }}

    [[mesh.channels]]
    name = {{ .name | quote }}
    {{- with .id }}
    id = {{ . | quote }}
    {{- end }}
    {{- with .secretName }}
    key-file = "/etc/heliograph/mesh/channels/{{ . }}"
    {{- end }}
    {{- with .modemPreset }}
    modem-preset = {{ . | quote }}
    {{- end }}
    {{- with .webAccess }}
    web-access = {{ . | quote }}
    {{- end }}
    {{- with .postAirtime }}
    post-airtime = {{ . | quote }}
    {{- end }}
    {{- end }}
    {{- range .Values.mesh.plans }}

    [[mesh.plans]]
    {{- range $key, $value := . }}
    {{ $key }} = {{ toJson $value }}
    {{- end }}
    {{- end }}
    {{- range .Values.mesh.issuers }}

    [[mesh.issuers]]
    issuer = {{ .issuer | quote }}
    audience = {{ .audience | quote }}
    {{- with .jwksUrl }}
    jwks-url = {{ . | quote }}
    {{- end }}
    {{- with .secretName }}
    secret-file = "/etc/heliograph/mesh/issuers/{{ . }}"
    {{- end }}
    {{- end }}
    {{- end }}
    {{- if .Values.admin.secretName }}

    [admin]
    forwarding-header = {{ .Values.admin.forwardingHeader | quote }}
    {{- with .Values.admin.trustedProxies }}
    trusted-proxies = {{ toJson . }}
    {{- end }}
    token-file = "/etc/heliograph/admin/token"
    {{- if .Values.admin.service.enabled }}
    listen = "[::]:7401"
    {{- end }}
    {{- with .Values.admin.oidc }}
    {{- if .issuer }}

    [admin.oidc]
    issuer = {{ .issuer | quote }}
    client-id = {{ .clientId | quote }}
    console-url = {{ .consoleUrl | quote }}
    {{- if .secretName }}
    client-secret-file = "/etc/heliograph/oidc/client-secret"
    {{- end }}
    {{- with .scopes }}
    scopes = {{ toJson . }}
    {{- end }}
    {{- with .nameClaim }}
    name-claim = {{ toJson . }}
    {{- end }}
    {{- with .roleClaim }}
    role-claim = {{ toJson . }}
    {{- end }}
    {{- with .admins }}
    admins = {{ toJson . }}
    {{- end }}
    {{- with .operators }}
    operators = {{ toJson . }}
    {{- end }}
    {{- with .viewers }}
    viewers = {{ toJson . }}
    {{- end }}
    {{- with .sessionLifetime }}
    session-lifetime = {{ toJson . }}
    {{- end }}
    {{- end }}
    {{- end }}
    {{- end }}

    [log]
    level = {{ .Values.log.level | quote }}
    format = {{ .Values.log.format | quote }}
    {{- with .Values.traces.collectorUrl }}

    [traces]
    collector-url = {{ . | quote }}
    sample-ratio = {{ $.Values.traces.sampleRatio }}
    {{- end }}

    [shutdown]
    timeout = "{{ int .Values.shutdownTimeoutSeconds }}s"
    delay = "{{ int .Values.shutdownDelaySeconds }}s"
{{- end }}
