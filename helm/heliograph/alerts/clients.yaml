# What somebody has to know of how clients are served: rules for Prometheus. What to do is in docs/runbooks.md.
groups:
  - name: heliograph-clients
    rules:
      # Probes of a node that is not ready are no failures, and operators see their own. A handful of failures is nobody's
      # share.
      - alert: HeliographHighRequestErrorRate
        expr: >-
          sum by (namespace, job) (rate(heliograph_server_requests_total{status=~"5..",route!~"readyz|livez|admin_.*"}[5m]))
          / sum by (namespace, job) (rate(heliograph_server_requests_total{route!~"readyz|livez|admin_.*"}[5m])) > 0.05
          and sum by (namespace, job)
          (rate(heliograph_server_requests_total{status=~"5..",route!~"readyz|livez|admin_.*"}[5m])) > 0.1
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: More than one request in twenty fails for our fault
          runbook: docs/runbooks.md#heliographhighrequesterrorrate
          action: "`heliograph cluster status` says what is wrong. Other alerts that fire now are the likely cause."
      # Also counts single addresses that want more than their part, which is as it should be: those seldom go on for long.
      - alert: HeliographConnectionsRejected
        expr: rate(heliograph_server_connections_rejected_total[5m]) > 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: A node turns clients away, since it is full or one address wants too much
          runbook: docs/runbooks.md#heliographconnectionsrejected
          action: >-
            Compare its connections with `client.connections-max`. If they are far below it, look for a proxy that does not
            say who comes by it.
      - alert: HeliographClientMemoryFull
        expr: rate(heliograph_server_client_memory_rejections_total[5m]) > 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Clients hold as much memory as they may, and those that hold most are refused
          runbook: docs/runbooks.md#heliographclientmemoryfull
          action: Give the nodes more memory, or add a node.
      - alert: HeliographAcceptErrors
        expr: increase(heliograph_server_accept_errors_total[5m]) > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: A node cannot take new connections
          runbook: docs/runbooks.md#heliographaccepterrors
          action: It mostly wants for open files. Raise `LimitNOFILE`, and restart it.
      - alert: HeliographPanics
        expr: >-
          increase(heliograph_server_panics_total[1h]) + increase(heliograph_cluster_session_panics_total[1h])
          + increase(heliograph_transport_handler_panics_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: A node met a defect of its own; the connection that did ended, all others go on
          runbook: docs/runbooks.md#heliographpanics
          action: Report it with the lines around `panicked` in its log.
      - alert: HeliographTakeoverRequestsPending
        expr: max by (namespace, job) (heliograph_mosa_takeover_requests) > 0
        for: 10m
        labels: {severity: info}
        annotations:
          summary: Somebody with a new phone waits to be let in under their old id
          runbook: docs/runbooks.md#heliographtakeoverrequestspending
          action: "`heliograph devices waiting` lists them. Let in whom you know."
      # The second ACME attempt comes after 2 minutes and may succeed.
      - alert: HeliographCertificateMissing
        expr: heliograph_cluster_alarms{kind="certificate-missing"} > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: A node has no valid client certificate, so clients cannot connect to it
          runbook: docs/runbooks.md#heliographcertificatemissing
          action: Run `heliograph cluster status` and search the logs for `failed to obtain ACME certificate`.
