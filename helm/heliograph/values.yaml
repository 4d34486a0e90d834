# Values marked "Initial" take effect only when the cluster is first formed. `helm upgrade` does not
# change them in an existing cluster. Nodes report a value that is set here but not in force as
# configuration drift, with the command that fixes it. See docs/operations.md, Configuration drift.

# The image: built from helm/Dockerfile.
image:
  repository: heliograph
  # The chart's appVersion when empty.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# The nodes of the cluster, each a pod with a volume of its own. Once it has formed, more of them need a token to join, and
# those that go are to be emptied first: docs/operations.md.
nodes: 3
# Those that `heliograph cluster remove` has emptied, e.g. [4, 5]: a lower `nodes` ends no pod that is not named here.
removedNodes: []
# The secret with the tokens to join, also for who lost a disk, each under its node's number. It need not be there before the first
# of them is.
joinSecretName: heliograph-join
# Initial. How many nodes store each mailbox: 1 (for trying out), 3 or 5. To change it, restore a
# backup into a new cluster.
replicas: 3
# Initial. How many shards the mailboxes are spread over. It cannot be changed later.
shards: 16
# Where nodes stand, in turn: of three zones node 4 is in the first again. Replicas are spread over them. Each has a storage
# class whose volumes are there alone, e.g. { name: eu-west-1a, storageClass: disks-1a }. A node's zone does not change.
zones: []

# 32 hexadecimal digits: the id in the cluster.toml that `heliograph init-tls` wrote. Required.
clusterId: ""

tls:
  # The secret with the files of `heliograph init-tls`: cluster-ca.crt, client-ca.crt, and node-N.crt, node-N.key,
  # node-N-https.crt, node-N-https.key for N from 1 to `nodes`. docs/operations.md says how to make it.
  secretName: heliograph-tls

client:
  # Initial. Who may register a device: open (if empty), signed, invite or closed. In an existing
  # cluster, run `heliograph cluster set registration`.
  registration: ""
  # Initial. pong (if empty), or explicit behind a proxy that answers WebSocket Pings itself. In an
  # existing cluster, run `heliograph cluster set acknowledgement`.
  acknowledgement: ""
  # Where clients reach the cluster, e.g. https://relay.example.org.
  publicUrl: ""
  # A secret of the type kubernetes.io/tls, such as cert-manager keeps: the client port's certificate in all pods, in place
  # of those of `init-tls`. Nodes read it again by themselves, minutes after it was renewed.
  tlsSecretName: ""
  # Networks of proxies in front of the nodes, e.g. 10.0.0.0/8: they are believed who a client is, by whom limits count.
  trustedProxies: []
  connectionsMax: 50000

# The client port's certificate from an authority such as Let's Encrypt, which nodes get and renew by themselves.
acme:
  # e.g. relay.example.org, whose port 443 leads to the nodes, with TLS as it came. You agree to the authority's terms.
  names: []
  # An e-mail address that it may write to.
  contact: ""
  # Let's Encrypt when empty.
  directory: ""
  # Have it look at port 80 instead, which the Service gets then: where 443 is behind a proxy that ends TLS.
  http: false

# Who runs this, as the page at the cluster's address tells.
operator:
  name: ""
  # An e-mail address, or a page.
  contact: ""
  # Terms of use: a page, or a text.
  terms: ""
  # Where the tiles of a map are, e.g. https://tiles.example.org/{z}/{x}/{y}.png, and whose map it is: then the page for
  # radios has one. That server sees who looks at it.
  mapTiles: ""
  mapCredit: ""

# How phones that sleep are woken.
push:
  # Initial. true (if null) or false. In an existing cluster, run `heliograph cluster set push`.
  enabled: null
  # An e-mail address at which push services reach you; client.publicUrl when empty.
  contact: ""
  # Networks of yours in which push services may be, e.g. 10.0.0.0/8.
  networks: []

# What calls need behind home routers.
calls:
  # Initial. A list such as [stun:turn.example.org:3478]. In an existing cluster, run
  # `heliograph cluster set stun-urls`.
  stunUrls: null
  # Initial. A list such as [turn:turn.example.org:3478]. In an existing cluster, run
  # `heliograph cluster set turn-urls`.
  turnUrls: null
  # The secret with the key `turn-secret`, which the TURN servers have as well. Needed with turnUrls.
  turnSecretName: ""

# People write to Meshtastic radios from any browser: docs/operations.md, "Radios".
mesh:
  enabled: false
  # Where radios come in by MQTT. From private addresses plain text is taken as well as TLS.
  service:
    type: ClusterIP
    port: 8883
    annotations: {}
  # The name of the mesh's primary channel, as radios have it.
  channel: LongFast
  # The secret with the key `channel-key`: the channel's, in Base64 as radios show it. When empty the one that they come with.
  channelSecretName: ""
  # Networks from which radios may come in without a password, e.g. 10.0.0.0/8.
  trustedNetworks: []
  # Networks of yours in which webhooks, push services and issuers may be, beside the Internet.
  networks: []
  # Over how many radios a web user's message goes at most, up to 7: each of them takes the air for it.
  hopsMax: 7
  # Words that no text has which a gateway sends in its own name, and no web user's name.
  refusedWords: []
  # What web users may do, the first plan for all who have none, e.g.
  # [{ name: free, messages: 0, answers: 5 }, { name: wanderer, messages: 50, price: "4.99" },
  #  { name: guardian, messages: 500, nodes: 5, price: "12" }, { name: sanctuary, api: true, price: "50" }]
  plans: []
  # Who else says who a web user is, e.g. { issuer: https://id.example.org, audience: heliograph,
  # keysUrl: https://id.example.org/jwks.json }; in place of keysUrl secretName, a secret with the key `secret`.
  issuers: []
  billing:
    # A BTCPay server where plans are paid, e.g. https://pay.example.org.
    url: ""
    # The store's id there.
    store: ""
    currency: USD
    # The secret with the keys `api-key` and `webhook-secret`. Needed with url.
    secretName: ""

# People publish signed records and read those of others: docs/reference/mosaic.md.
mosaic:
  enabled: false
  # What the cluster is to its users.
  roles: ["outbox", "inbox", "encryption"]
  # Who they are: everybody, or those whom `heliograph mosaic user add` names ("added").
  users: everybody
  # Who reads what strangers answer them: public, moderated or private.
  inbox: public
  # How clients reach the cluster from the Internet, such as mosaic://relay.example.org:1320.
  urls: []
  # Nodes through which it gets into the DHT of BitTorrent, to tell that: docs/reference/mosaic.md. Without any it stays out.
  dht: []
  # Disk usage, in percent, at which Mosaic begins to reject new data.
  diskShare: 60
  # Quota and retention for anonymous blobs and author-only records.
  anonymousSize: 1GiB
  anonymousRetention: 30days
  # Where clients come in, by QUIC and by TCP.
  service:
    type: ClusterIP
    port: 1320
    annotations: {}

# Commands such as `heliograph cluster status`, and the console.
admin:
  # The secret with the key `token`: 32 characters or more. Without it the port for them stays closed.
  secretName: ""
  service:
    # Other pods get in, too, by HTTPS. Otherwise it is open within each pod alone, where `kubectl exec` and
    # `kubectl port-forward` reach it; then commands need no certificate.
    enabled: false
    port: 7401

# A backup of the running cluster, now and again: docs/operations.md, Backup and restore.
backup:
  # When, as in "30 2 * * *" (UTC as a rule); never when empty. Needs admin.service.enabled; with client.tlsSecretName
  # that secret has the `ca.crt` of a certificate that names the pods.
  schedule: ""
  # Where to, as in s3://bucket/folder.
  into: ""
  # How many stay there. Older ones are removed, and their keys destroyed.
  keep: 14
  # The secret with the object store's AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION or AWS_ENDPOINT_URL.
  secretName: ""
  # A volume claim for the keys that backups are sealed with. Whoever reads the object store must not have them.
  keysClaimName: ""

# A new cluster out of a backup, with `helm install`: docs/operations.md, Kubernetes.
restore:
  # s3://bucket/folder/time, or a folder on the volume of claimName. Empty it as soon as all pods are ready.
  from: ""
  # The secret with the files of this backup's keys.
  keysSecretName: ""
  # For an object store: a secret like that of backup.secretName.
  secretName: ""
  # In place of one: a volume claim that all pods can read at once, as the user 10001.
  claimName: ""

log:
  level: info,openraft=error,openraft::raft::raft_inner=off,openraft::raft::api::management=off,openraft::core::heartbeat=off
  format: json

# Where the time of single messages goes: docs/operations.md, Traces.
traces:
  collectorUrl: ""
  ratio: 0.01

service:
  type: ClusterIP
  port: 8443
  annotations: {}

# Clients come by a proxy of the cluster's, to the host of client.publicUrl. It speaks HTTPS to the nodes.
ingress:
  enabled: false
  # The cluster's default when empty.
  className: ""
  # The certificate that clients see.
  tlsSecretName: ""
  # What tells your controller that nodes speak HTTPS, e.g. nginx.ingress.kubernetes.io/backend-protocol: HTTPS.
  annotations: {}

# The same by the Gateway API, also for radios and Mosaic, with a Gateway that you have.
gateway:
  enabled: false
  name: ""
  # The release's when empty.
  namespace: ""
  # HTTPRoute: the Gateway ends TLS and speaks HTTPS to the nodes. TLSRoute: it passes TLS on as it came, and clients see the
  # nodes' certificate; all of them come from the Gateway's address then, and share its limits: docs/operations.md.
  kind: HTTPRoute
  # For HTTPRoute: a ConfigMap with the key `ca.crt`, the client-ca.crt of `init-tls`. Without it a public authority has to
  # have signed the nodes' certificate.
  caConfigMapName: ""

# Who may speak to the pods: peers alone to peers, everybody to the ports for clients.
networkPolicy:
  # Needs a network that knows them.
  enabled: false
  # Labels of the namespace from which health and metrics are read, e.g. { kubernetes.io/metadata.name: monitoring }; the
  # release's own when empty.
  healthNamespace: {}
  # The same for operators, with admin.service.enabled.
  adminNamespace: {}

# What the addresses of pods end in.
clusterDomain: cluster.local

# A volume stays when its pod goes, and when the release does. Remove it by hand.
persistence:
  # Of new volumes. How those that are there grow: docs/operations.md, Kubernetes.
  size: 50Gi
  # The cluster's default when empty. Local disks serve best: replication is ours.
  storageClass: ""

resources:
  requests:
    cpu: "1"
    memory: 2Gi
  limits:
    memory: 4Gi

# How long a pod that is to end goes on as before. Services hear of its end late, load balancers of clouds later still: take
# as long as yours needs to give up a host that fails its checks.
shutdownNoticeSeconds: 5
# How long a clean shutdown may take after that; Kubernetes kills ten seconds later.
shutdownSeconds: 20

# Spread over zones where nodes have the label; over hosts always, unless this is "preferred".
hostAntiAffinity: required
nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}
# More variables for the nodes. Each key of the configuration has one, also those that have no value here, e.g.
# { name: HELIOGRAPH_LIMITS__MAILBOX_SIZE, value: 128MiB }. All `limits` keys are initial values.
extraEnv: []

serviceAccount:
  # Made by the chart when empty. It has no rights.
  name: ""

serviceMonitor:
  # Needs the Prometheus operator.
  enabled: false
  interval: 15s
  labels: {}

alerts:
  # Needs the Prometheus operator. Without it Prometheus reads the files in `alerts/` itself.
  enabled: false
  labels: {}

dashboards:
  # Needs Grafana's sidecar, which takes ConfigMaps with this label. Without it import the files in `dashboards/`.
  enabled: false
  labels: { grafana_dashboard: "1" }
