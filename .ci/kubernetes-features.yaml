# Enables the chart's optional objects for the scenarios `names` and `values` of .ci/kubernetes.
config:
  client: { public-url: "https://heliograph.relay.svc.cluster.local:8443", trusted-proxies: [192.0.2.0/24] }
mesh: { enabled: true }
mosaic: { enabled: true }
admin: { service: { enabled: true } }
backup:
  schedule: "@yearly"
  destination: s3://backups/relay
  secretName: object-store
  publicKeys: [age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p]
chaos: { enabled: true }
ingress: { enabled: true }
gateway: { enabled: true, name: outside }
networkPolicy: { enabled: true }
serviceMonitor: { enabled: true }
alerts: { enabled: true }
dashboards: { enabled: true }
