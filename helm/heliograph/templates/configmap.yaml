{{- $name := include "heliograph.fullname" . -}}
{{- include "heliograph.check" . -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels:
    {{- include "heliograph.labels" . | nindent 4 }}
data:
  # The same for all pods; the pod's number comes in as HELIOGRAPH_NODE__ID.
  heliograph.toml: |
    [node]
    data-dir = "/var/lib/heliograph"

    [cluster]
    id = {{ .Values.clusterId | quote }}
    shards = {{ int .Values.shards }}
    replicas = {{ int .Values.replicas }}
    members = [
    {{- range $i := untilStep 1 (int (add1 (int .Values.nodes))) 1 }}
      { id = {{ $i }}, address = "{{ $name }}-{{ $i }}.{{ include "heliograph.peers" $ }}:7400"{{ if $.Values.zones }}, zone = {{ (include "heliograph.zone" (list $ $i) | fromJson).name | quote }}{{ end }} },
    {{- end }}
    ]

    [peer]
    listen = "0.0.0.0:7400"
    certificate-file = "/etc/heliograph/tls/node.crt"
    private-key-file = "/etc/heliograph/tls/node.key"
    ca-file = "/etc/heliograph/tls/cluster-ca.crt"

    [health]
    listen = "0.0.0.0:7402"
    # Clients of a Service may come from a private address, wherever they are.
    watchers = []

    [client]
    listen = "0.0.0.0:8443"
    {{- if not .Values.acme.names }}
    certificate-file = "/etc/heliograph/client/tls.crt"
    private-key-file = "/etc/heliograph/client/tls.key"
    {{- end }}
    {{- with .Values.client.registration }}
    registration = {{ . | quote }}
    {{- end }}
    {{- with .Values.client.acknowledgement }}
    acknowledgement = {{ . | quote }}
    {{- end }}
    connections-max = {{ int .Values.client.connectionsMax }}
    {{- with .Values.client.publicUrl }}
    public-url = {{ . | quote }}
    {{- end }}
    {{- with .Values.client.trustedProxies }}
    trusted-proxies = {{ toJson . }}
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
    http-listen = "0.0.0.0:8080"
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
    {{- with .Values.operator.mapCredit }}
    map-credit = {{ . | quote }}
    {{- end }}

    [push]
    {{- if kindIs "bool" .Values.push.enabled }}
    enabled = {{ .Values.push.enabled }}
    {{- end }}
    networks = {{ toJson .Values.push.networks }}
    {{- with .Values.push.contact }}
    contact = {{ . | quote }}
    {{- end }}

    [calls]
    {{- if kindIs "slice" .Values.calls.stunUrls }}
    stun-urls = {{ toJson .Values.calls.stunUrls }}
    {{- end }}
    {{- if kindIs "slice" .Values.calls.turnUrls }}
    turn-urls = {{ toJson .Values.calls.turnUrls }}
    {{- end }}
    {{- if .Values.calls.turnSecretName }}
    turn-secret-file = "/etc/heliograph/calls/turn-secret"
    {{- end }}
    {{- if .Values.mosaic.enabled }}

    [mosaic]
    listen = "0.0.0.0:1320"
    roles = {{ toJson .Values.mosaic.roles }}
    users = {{ .Values.mosaic.users | quote }}
    inbox = {{ .Values.mosaic.inbox | quote }}
    urls = {{ toJson .Values.mosaic.urls }}
    dht = {{ toJson .Values.mosaic.dht }}
    disk-share = {{ int .Values.mosaic.diskShare }}
    anonymous-size = {{ .Values.mosaic.anonymousSize | quote }}
    anonymous-retention = {{ .Values.mosaic.anonymousRetention | quote }}
    {{- end }}
    {{- if .Values.mesh.enabled }}

    [mesh]
    listen = "0.0.0.0:8883"
    channel = {{ .Values.mesh.channel | quote }}
    {{- if .Values.mesh.channelSecretName }}
    channel-key-file = "/etc/heliograph/mesh/channel-key"
    {{- end }}
    trusted-networks = {{ toJson .Values.mesh.trustedNetworks }}
    networks = {{ toJson .Values.mesh.networks }}
    hops-max = {{ int .Values.mesh.hopsMax }}
    refused-words = {{ toJson .Values.mesh.refusedWords }}

    [mesh.billing]
    {{- with .Values.mesh.billing.url }}
    url = {{ . | quote }}
    api-key-file = "/etc/heliograph/mesh/btcpay/api-key"
    webhook-secret-file = "/etc/heliograph/mesh/btcpay/webhook-secret"
    {{- end }}
    store = {{ .Values.mesh.billing.store | quote }}
    currency = {{ .Values.mesh.billing.currency | quote }}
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
    {{- with .keysUrl }}
    keys-url = {{ . | quote }}
    {{- end }}
    {{- with .secretName }}
    secret-file = "/etc/heliograph/mesh/issuers/{{ . }}"
    {{- end }}
    {{- end }}
    {{- end }}
    {{- if .Values.admin.secretName }}

    [admin]
    token-file = "/etc/heliograph/admin/token"
    {{- if .Values.admin.service.enabled }}
    listen = "0.0.0.0:7401"
    {{- end }}
    {{- end }}

    [log]
    level = {{ .Values.log.level | quote }}
    format = {{ .Values.log.format | quote }}
    {{- with .Values.traces.collectorUrl }}

    [traces]
    collector-url = {{ . | quote }}
    ratio = {{ $.Values.traces.ratio }}
    {{- end }}

    [shutdown]
    deadline = "{{ int .Values.shutdownSeconds }}s"
    notice = "{{ int .Values.shutdownNoticeSeconds }}s"
