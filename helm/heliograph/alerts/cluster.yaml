# What somebody has to know of the nodes and what they say to each other: rules for Prometheus. What to do is in
# docs/runbooks.md. `critical` is worth waking somebody for, `warning` waits for the morning, `info` for a quiet hour.
# Several clusters may be in one Prometheus: each is a `job` whose name has `heliograph` in it, as the chart's has.
groups:
  - name: heliograph-cluster
    rules:
      # Of a node that is cut off the others know better. Where all are away nobody is left to tell.
      - alert: HeliographShardsWithoutLeader
        expr: >-
          min by (namespace, job) (heliograph_cluster_shards_without_leader) > 0
          or max by (namespace, job) (up{job=~".*heliograph.*"}) == 0
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: Some mailboxes have no leader, so nothing is accepted for them or delivered from them
          runbook: docs/runbooks.md#heliographshardswithoutleader
          action: Bring the nodes back that are away, with their disks. `heliograph cluster status` names what is missing.
      # A node that is cut off raises the alarm while the others still have a quorum. The alert
      # therefore requires the alarm on every node that Prometheus reaches.
      - alert: HeliographQuorumLost
        expr: min by (namespace, job) (heliograph_cluster_alarms{kind="quorum-lost"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A Raft group has lost the majority of its voters and accepts nothing
          runbook: docs/runbooks.md#heliographquorumlost
          action: Run `heliograph cluster status` and bring back the nodes that it names.
      # A pod without a place has no address that could fail to answer: of such nodes the others tell.
      - alert: HeliographNodeDown
        expr: >-
          up{job=~".*heliograph.*"} == 0
          or on (namespace, job) max by (namespace, job) (heliograph_cluster_lost_nodes) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A node has been away for ten minutes; the others do its work
          runbook: docs/runbooks.md#heliographnodedown
          action: Start it again with its disk. Until then the cluster bears one failure less.
      - alert: HeliographNodeNotReady
        expr: heliograph_cluster_ready == 0
        for: 20m
        labels: {severity: warning}
        annotations:
          summary: A node runs, but has not been ready for clients for twenty minutes
          runbook: docs/runbooks.md#heliographnodenotready
          action: Ask its `/readyz` why. A node that was drained says so, and waits for `heliograph cluster undrain`.
      # The delay leaves time to run the commands that belong to a change of the configuration.
      - alert: HeliographConfigDrift
        expr: heliograph_cluster_alarms{kind="config-drift"} > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: A value in a node's configuration is not in force in the cluster
          runbook: docs/runbooks.md#heliographconfigdrift
          action: Run `heliograph doctor` on the node. It lists each value with its fix.
      # Each start may last too short for any of the alerts above.
      - alert: HeliographNodeRestartLoop
        expr: changes(heliograph_node_start_time_seconds[1h]) > 5
        labels: {severity: warning}
        annotations:
          summary: A node starts again and again
          runbook: docs/runbooks.md#heliographnoderestartloop
          action: The last lines of its log before each end say why.
      # Every node is connected to every other one. Those that do not answer Prometheus are left out: they are down.
      - alert: HeliographPeersDisconnected
        expr: >-
          heliograph_transport_connected_peers
          < on (namespace, job) group_left () (count by (namespace, job) (heliograph_node_build_info) - 1)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Nodes that run do not reach each other
          runbook: docs/runbooks.md#heliographpeersdisconnected
          action: >-
            Look at UDP and TCP port 7400 between them, and at their certificates. Their logs say whom they miss, and why.
      # A node that dies costs an election or two a shard, within a second; a rolling restart some for each node.
      - alert: HeliographFrequentElections
        expr: sum by (namespace, job) (increase(heliograph_cluster_elections_total[5m])) > 10
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: Shards have changed their leaders for half an hour
          runbook: docs/runbooks.md#heliographfrequentelections
          action: A node or a link comes and goes, or a machine has too much to do. `heliograph cluster status` shows which.
      - alert: HeliographRebalanceStalled
        expr: max by (namespace, job) (heliograph_cluster_groups_moving) > 0
        for: 6h
        labels: {severity: warning}
        annotations:
          summary: Replicas have been moving for six hours without a pause
          runbook: docs/runbooks.md#heliographrebalancestalled
          action: >-
            `heliograph cluster status` shows what moves, and how far it is. If that does not change, look at the node that
            it moves to.
      - alert: HeliographMetadataLag
        expr: heliograph_cluster_metadata_lag_changes > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A node does not hear of changes to the cluster
          runbook: docs/runbooks.md#heliographmetadatalag
          action: Restart that node, once all others are ready.
      # Critical, because the cluster follows a wrong clock after 24 hours and then deletes data.
      - alert: HeliographClockJump
        expr: max by (namespace, job) (heliograph_cluster_alarms{kind="clock-jump"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The wall clock differs from the cluster's date by more than 1 hour
          runbook: docs/runbooks.md#heliographclockjump
          action: Check the nodes' clocks. Correct them within 24 hours, or run `heliograph cluster clock confirm` or `heliograph cluster clock reset`.
      # Short disks have an alert of their own.
      - alert: HeliographDeadLetters
        expr: sum by (namespace, job, reason) (heliograph_cluster_pending_issues{reason!="disk-space"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Something was set aside and waits for a person
          runbook: docs/runbooks.md#heliographdeadletters
          action: "`heliograph cluster stuck` lists it, with what to do."
      # Of series alone: whoever takes one by hand promises no other.
      - alert: HeliographBackupMissing
        expr: max by (namespace, job) (heliograph_admin_last_backup_time_seconds) > 0 < time() - 2 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: The last backup is more than two days old
          runbook: docs/runbooks.md#heliographbackupmissing
          action: Take one, and see what became of those before.
      # Authorities such as Let's Encrypt issue client ports' certificates for so short a time that 30 days are nothing
      # unusual. Those of `init-tls` end together with the node's own.
      - alert: HeliographCertificateExpiring
        expr: heliograph_node_certificate_expiry_time_seconds{certificate!="client"} - time() < 30 * 86400
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: A node's certificate, or its authority, ends within 30 days
          runbook: docs/runbooks.md#heliographcertificateexpiring
          action: Renew it with `heliograph init-tls`. Nobody is disconnected.
      - alert: HeliographCertificateExpiryImminent
        expr: heliograph_node_certificate_expiry_time_seconds - time() < 7 * 86400
        for: 1h
        labels: {severity: critical}
        annotations:
          summary: A certificate ends within a week, and nobody new can connect then
          runbook: docs/runbooks.md#heliographcertificateexpiryimminent
          action: Renew it today. If the cluster gets it by itself, its log says what its authority did not find.
