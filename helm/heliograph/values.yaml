# Values marked "Initial" take effect only when the cluster is first formed. `helm upgrade` does not
# change them in an existing cluster. Nodes report a value that is set here but not in force as
# configuration drift, with the command that fixes it. See docs/guides/configuration.md.
#
# docs/reference/chart-values.md is generated from the comments in this file.

# The container image, built from helm/Dockerfile.
image:
  # Repository of the image, including the registry.
  repository: heliograph
  # Tag of the image. Defaults to the chart's appVersion.
  tag: ""
  # When Kubernetes pulls the image.
  pullPolicy: IfNotPresent
# Secrets for pulling the image from a private registry, for example [{ name: registry }].
imagePullSecrets: []

# Number of nodes. Each node is a pod with its own volume. After the cluster is formed, a new node
# needs a join token, and a node must be removed from the cluster before you scale down. See
# docs/guides/kubernetes.md.
nodes: 3
# Ids of the nodes that you removed with `heliograph cluster remove`, for example [4, 5]. The chart
# rejects a lower `nodes` value unless every pod that it would delete is listed here.
removedNodes: []
# Secret with join tokens for new nodes and for nodes that lost their disk. Each key is a node id.
# The Secret does not have to exist until the first token is needed.
joinSecretName: heliograph-join
# Initial. Number of nodes that store each mailbox: 1 (for evaluation), 3 or 5. To change it,
# restore a backup into a new cluster.
replicas: 3
# Initial. Number of shards that the mailboxes are spread over. It cannot be changed later.
shards: 16
# Availability zones to spread replicas across. Nodes are assigned round-robin: with three zones,
# node 4 is in the first zone. Each zone needs a storage class that creates volumes only in that
# zone, for example { name: eu-west-1a, storageClass: disks-1a }. A node cannot change its zone.
zones: []

# Required. The cluster id (32 hexadecimal digits) from the cluster.toml that `heliograph init-tls`
# created.
clusterId: ""

# The certificates that nodes use for each other and for clients.
tls:
  # Secret with the files that `heliograph init-tls` created: cluster-ca.crt, client-ca.crt and, for
  # each node N, node-N.crt, node-N.key, node-N-https.crt and node-N-https.key. See
  # docs/guides/kubernetes.md.
  secretName: heliograph-tls

# Settings for clients and their connections.
client:
  # Initial. Registration policy for new devices: open (if empty), signed, invite or closed. In an
  # existing cluster, run `heliograph cluster set registration`.
  registration: ""
  # Initial. Acknowledgement mode for WebSocket clients: pong (if empty), or explicit behind a proxy
  # that responds to Pings itself. In an existing cluster, run
  # `heliograph cluster set acknowledgement`.
  acknowledgement: ""
  # Public URL of the cluster, for example https://relay.example.org.
  publicUrl: ""
  # Secret of type kubernetes.io/tls, for example from cert-manager. If set, all pods serve this
  # certificate to clients instead of the certificates from `init-tls`. Nodes reload it within
  # minutes of a renewal.
  tlsSecretName: ""
  # Networks of the reverse proxies whose forwarding headers are trusted, for example [10.0.0.0/8].
  # Per-address limits then apply to the client address that the proxy reports.
  trustedProxies: []
  # Maximum number of concurrent client connections per node.
  maxConnections: 50000

# Obtains and renews the client certificate from an ACME certificate authority (CA), such as Let's
# Encrypt.
acme:
  # DNS names for the certificate, for example [relay.example.org]. Port 443 of each name must reach
  # the nodes with TLS passthrough. By setting a name, you accept the CA's terms of service.
  names: []
  # Contact email address for the CA.
  contact: ""
  # URL of the ACME directory. Defaults to Let's Encrypt.
  directory: ""
  # Use HTTP-01 challenges, and add port 80 to the Service. Enable this if a proxy terminates TLS on
  # port 443.
  http: false

# Information about the operator, shown in the web app.
operator:
  # Name shown in the web app instead of "Heliograph".
  name: ""
  # An email address, or the URL of a contact page.
  contact: ""
  # Terms of service, as a URL or as plain text.
  terms: ""
  # URL template for map tiles, for example https://tiles.example.org/{z}/{x}/{y}.png. If set, the
  # Meshtastic page shows a map. The tile server sees the IP address of everyone who opens the map.
  mapTiles: ""
  # Attribution shown next to the map, as required by the tile server's terms.
  mapAttribution: ""

# Push notifications, which wake sleeping devices.
push:
  # Initial. Whether push notifications are sent: true (if null) or false. In an existing cluster,
  # run `heliograph cluster set push`.
  enabled: null
  # Contact email address for push services. Defaults to client.publicUrl.
  contact: ""
  # Private networks in which push services are allowed, in addition to the Internet, for example
  # [10.0.0.0/8].
  allowedPrivateNetworks: []

# STUN and TURN servers that let calls traverse NAT.
calls:
  # Initial. STUN servers, such as [stun:turn.example.org:3478]. In an existing cluster, run
  # `heliograph cluster set stun-urls`.
  stunUrls: null
  # Initial. TURN servers, such as [turn:turn.example.org:3478]. In an existing cluster, run
  # `heliograph cluster set turn-urls`.
  turnUrls: null
  # Secret whose key `turn-secret` is shared with the TURN servers. Required with turnUrls.
  turnSecretName: ""

# The Meshtastic frontend, which lets web users send messages to radios. See
# docs/guides/meshtastic.md.
mesh:
  # Enables the Meshtastic frontend and its Service.
  enabled: false
  # The Service for MQTT connections from gateway radios. Connections from private addresses may
  # use plaintext instead of TLS.
  service:
    # Type of the Service.
    type: ClusterIP
    # Port of the Service.
    port: 8883
    # Annotations of the Service.
    annotations: {}
  # Name of the mesh's primary channel, as configured on the radios.
  channel: LongFast
  # Secret whose key `channel-key` holds the channel key in Base64. Defaults to Meshtastic's public
  # default key.
  channelSecretName: ""
  # Networks from which gateways may connect without a password, for example [10.0.0.0/8].
  trustedNetworks: []
  # Private networks in which webhooks, push services and token issuers are allowed, in addition to
  # the Internet.
  allowedPrivateNetworks: []
  # Maximum hop limit of a web user's message, up to 7. Each hop uses airtime.
  maxHops: 7
  # Words that are not allowed in web user names, or in texts that a gateway sends under its own
  # identity.
  blockedWords: []
  # Subscription plans and their limits. The first plan applies to accounts without one. Example:
  # [{ name: free, messages: 0, answers: 5 }, { name: basic, messages: 50, price: "4.99" },
  #  { name: plus, messages: 500, nodes: 5, price: "12" }, { name: pro, api: true, price: "50" }]
  plans: []
  # External issuers of authentication tokens, such as OpenID Connect providers. Example:
  # [{ issuer: https://id.example.org, audience: heliograph, jwksUrl: https://id.example.org/jwks }]
  # For HS256 tokens, replace jwksUrl with secretName: a Secret with the key `secret`.
  issuers: []
  # Payments for plans.
  billing:
    # URL of the BTCPay server that handles payments for plans, for example https://pay.example.org.
    url: ""
    # The BTCPay store id.
    store: ""
    # Currency of the prices in mesh.plans.
    currency: USD
    # Secret with the keys `api-key` and `webhook-secret`. Required with url.
    secretName: ""

# The Mosaic frontend, which stores and serves signed records. See docs/reference/mosaic.md.
mosaic:
  # Enables the Mosaic frontend and its Service.
  enabled: false
  # The Mosaic roles that the cluster provides.
  roles: ["outbox", "inbox", "encryption"]
  # The users that the cluster hosts: everyone, or allowlist for only the users added with
  # `heliograph mosaic user add`.
  users: everyone
  # Read policy for replies from non-users: public, moderated or private.
  inbox: public
  # Public Mosaic URLs of the cluster, for example [mosaic://relay.example.org:1320].
  urls: []
  # Bootstrap nodes of the BitTorrent DHT, in which the cluster publishes its URLs. The DHT is not
  # used if the list is empty.
  dhtBootstrapNodes: []
  # Disk usage, in percent, at which Mosaic begins to reject new data.
  diskShare: 60
  # Quota for all anonymous blobs and author-only records.
  anonymousSize: 1GiB
  # Time after which anonymous blobs and author-only records expire.
  anonymousRetention: 30days
  # The Service for Mosaic clients, over QUIC and TCP.
  service:
    # Type of the Service.
    type: ClusterIP
    # Port of the Service.
    port: 1320
    # Annotations of the Service.
    annotations: {}

# The admin API, used by the web console and by commands such as `heliograph cluster status`.
admin:
  # Secret whose key `token` holds the admin token, at least 32 characters long. The admin API is
  # disabled if this is empty.
  secretName: ""
  # The Service for the admin API.
  service:
    # Expose the admin API to other pods over HTTPS. If false, it listens on loopback without TLS,
    # and you reach it with `kubectl exec` or `kubectl port-forward`.
    enabled: false
    # Port of the Service.
    port: 7401

# Scheduled backups of the running cluster. See docs/guides/backup.md.
backup:
  # Cron schedule, usually in UTC, for example "30 2 * * *". Backups are disabled if this is empty.
  # Requires admin.service.enabled. If client.tlsSecretName is set, that Secret must contain
  # `ca.crt`, and its certificate must be valid for the DNS names of the pods.
  schedule: ""
  # Object store location for the backups, for example s3://bucket/folder.
  destination: ""
  # Number of backups to keep. Older backups are deleted, and their keys are destroyed.
  keep: 14
  # Secret with the object store's AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, and AWS_REGION or
  # AWS_ENDPOINT_URL.
  secretName: ""
  # PersistentVolumeClaim that stores the encryption keys of the backups. Users who can read the
  # object store must not have access to it.
  keysClaimName: ""

# Restores a backup into a new cluster during `helm install`. See docs/guides/kubernetes.md.
restore:
  # The backup to restore: s3://bucket/folder/time, or a directory on the volume in claimName. Clear
  # this value as soon as all pods are ready.
  from: ""
  # Secret with the key files of this backup.
  keysSecretName: ""
  # To restore from an object store: a Secret with the same keys as backup.secretName.
  secretName: ""
  # To restore from a volume: a PersistentVolumeClaim that all pods can read at the same time, as
  # user 10001.
  claimName: ""

# Logging of the nodes.
log:
  # Log filter: error, warn, info, debug or trace, optionally per module.
  level: info,openraft=error,openraft::raft::raft_inner=off,openraft::raft::api::management=off,openraft::core::heartbeat=off
  # Format of the log lines.
  format: json

# OpenTelemetry tracing of individual messages. See docs/guides/monitoring.md.
traces:
  # URL of an OTLP/HTTP collector. Tracing is disabled if this is empty.
  collectorUrl: ""
  # Fraction of messages to trace, from 0 to 1.
  sampleRatio: 0.01

# The Service for HTTPS and WebSocket clients.
service:
  # Type of the Service.
  type: ClusterIP
  # Port of the Service.
  port: 8443
  # Annotations of the Service.
  annotations: {}

# An Ingress for the host in client.publicUrl. The controller must connect to the nodes over HTTPS.
ingress:
  # Creates the Ingress.
  enabled: false
  # Ingress class. Defaults to the Kubernetes cluster's default class.
  className: ""
  # Secret with the certificate that the Ingress serves to clients.
  tlsSecretName: ""
  # Annotations that make your controller use HTTPS for the backend, for example
  # nginx.ingress.kubernetes.io/backend-protocol: HTTPS.
  annotations: {}

# Gateway API routes for clients, radios and Mosaic, attached to an existing Gateway.
gateway:
  # Creates the routes.
  enabled: false
  # Name of the Gateway.
  name: ""
  # Namespace of the Gateway. Defaults to the release's namespace.
  namespace: ""
  # With HTTPRoute, the Gateway terminates TLS and connects to the nodes over HTTPS. With TLSRoute,
  # it passes TLS through, and clients see the nodes' certificate. All clients then have the
  # Gateway's IP address and share its per-address limits. See docs/guides/kubernetes.md.
  kind: HTTPRoute
  # For HTTPRoute: a ConfigMap whose key `ca.crt` holds the client-ca.crt from `init-tls`. If this
  # is empty, the nodes' certificate must be signed by a public CA.
  caConfigMapName: ""

# A NetworkPolicy that restricts the peer, health and admin ports. Client ports stay open to all.
networkPolicy:
  # Creates the NetworkPolicy, which requires a network plugin that enforces it.
  enabled: false
  # Labels of the namespace that may read health checks and metrics, for example
  # { kubernetes.io/metadata.name: monitoring }. Defaults to the release's namespace.
  healthNamespace: {}
  # Labels of the namespace that may use the admin API, if admin.service.enabled is true. Defaults
  # to the release's namespace.
  adminNamespace: {}

# DNS domain of the Kubernetes cluster.
clusterDomain: cluster.local

# The nodes' data volumes. They are kept when a pod is deleted or the release is uninstalled.
persistence:
  # Size of new volumes. To expand existing volumes, see docs/guides/kubernetes.md.
  size: 50Gi
  # Storage class. Defaults to the Kubernetes cluster's default class. Local disks work best,
  # because Heliograph replicates the data itself.
  storageClass: ""

# CPU and memory for each node. See docs/design/capacity.md.
resources:
  requests:
    cpu: "1"
    memory: 2Gi
  limits:
    memory: 4Gi

# Time for which a terminating pod keeps serving normally, because Services and cloud load balancers
# keep sending clients to it for a while. Set it to the time that your load balancer needs to remove
# a host that fails its health checks.
shutdownDelaySeconds: 5
# Maximum time for the graceful shutdown after the delay. Kubernetes kills the pod 10 seconds later.
shutdownTimeoutSeconds: 20

# Whether running each pod on a different host is "required" or only "preferred". Pods are also
# spread across zones if the hosts have a zone label.
hostAntiAffinity: required
# Labels that a host must have to run the pods.
nodeSelector: {}
# Tolerations of the pods.
tolerations: []
# Priority class of the pods.
priorityClassName: ""
# Additional annotations of the pods.
podAnnotations: {}
# Additional environment variables for the nodes. Use them to set any configuration key, including
# keys without a chart value, for example { name: HELIOGRAPH_LIMITS__MAILBOX_SIZE, value: 128MiB }.
# All `limits` keys are initial values.
extraEnv: []

# The ServiceAccount that the pods run as.
serviceAccount:
  # Name of an existing ServiceAccount. If this is empty, the chart creates one without permissions.
  name: ""

# A ServiceMonitor, with which Prometheus scrapes the nodes.
serviceMonitor:
  # Creates the ServiceMonitor, which requires the Prometheus Operator.
  enabled: false
  # Time between scrapes.
  interval: 15s
  # Additional labels of the ServiceMonitor.
  labels: {}

# Prometheus alert rules. Each alert has a runbook, listed in docs/runbooks/README.md.
alerts:
  # Creates a PrometheusRule, which requires the Prometheus Operator. Without the operator, load the
  # rule files in `alerts/` into Prometheus.
  enabled: false
  # Additional labels of the PrometheusRule.
  labels: {}

# Grafana dashboards.
dashboards:
  # Creates ConfigMaps for Grafana's dashboard sidecar. Without the sidecar,
  # import the files in `dashboards/`.
  enabled: false
  # Labels by which Grafana's sidecar finds the ConfigMaps.
  labels: { grafana_dashboard: "1" }
