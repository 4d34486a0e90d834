# What somebody has to know of the mesh gateway: rules for Prometheus. What to do is in docs/runbooks.md.
groups:
  - name: heliograph-mesh
    rules:
      - alert: HeliographMeshNoGateway
        expr: sum(heliograph_mesh_gateways) == 0 and sum(max_over_time(heliograph_mesh_gateways[1d])) > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: No radio is connected, so nothing reaches the mesh
          runbook: docs/runbooks.md#heliographmeshnogateway
          action: Look at the radios' power and network. `heliograph mesh gateway list` says when each signed in last.
      - alert: HeliographMeshQueueDelayed
        expr: max(heliograph_mesh_oldest_queued_message_age_seconds) > 3600
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A message has waited for its gateway for more than an hour
          runbook: docs/runbooks.md#heliographmeshqueuedelayed
          action: >-
            `heliograph mesh gateway list` says where: that gateway is away, paused, or has too much to do. After a day
            messages fail, and their senders get them back.
      - alert: HeliographMeshAirtimeExhausted
        expr: sum(rate(heliograph_mesh_airtime_seconds_sum[1h])) / sum(heliograph_mesh_gateways) > 0.08
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: Gateways use most of the air that they may have, a tenth in Europe
          runbook: docs/runbooks.md#heliographmeshairtimeexhausted
          action: Radios drop what is above it, and say nothing. Add a gateway, or give plans fewer messages (`mesh.plans`).
      - alert: HeliographMeshIrregularOrders
        expr: max(heliograph_mesh_irregular_orders) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Somebody paid too little, or too late
          runbook: docs/runbooks.md#heliographmeshirregularorders
          action: >-
            `heliograph mesh orders` lists them. Settle it with who paid, and mark the invoice in BTCPay: as settled, and they
            have the plan; or as invalid, once they have their money back.
      - alert: HeliographMeshWebhooksFailing
        expr: >-
          sum(rate(heliograph_mesh_webhook_deliveries_total{outcome!="accepted"}[30m]))
          > sum(rate(heliograph_mesh_webhook_deliveries_total{outcome="accepted"}[30m]))
        for: 30m
        labels: {severity: info}
        annotations:
          summary: Most programs of customers do not take what webhooks tell them
          runbook: docs/runbooks.md#heliographmeshwebhooksfailing
          action: If it is all of them, look whether the nodes get out to the Internet. What fails is tried for three days.
