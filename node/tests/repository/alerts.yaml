# Test cases for `promtool test rules`. Each check lists all firing alerts, so an alert that is not
# listed must not fire.
rule_files:
  - ../../../helm/heliograph/alerts/*.yaml
# Many cases simulate a whole day, so a long evaluation interval keeps them fast.
evaluation_interval: 5m
tests:
  # One day of a healthy cluster. The first node restarts after 13 hours, and the last node fetches
  # the blobs of a new replica. The client certificate is valid for one month.
  - interval: 1m
    input_series:
      - {series: 'heliograph:expected_nodes{job="heliograph"}', values: '3x1500'}
      - {series: 'up{job="heliograph",instance="1"}', values: '1x780 0x2 1x700'}
      - {series: 'up{job="heliograph",instance="2"}', values: '1x1500'}
      - {series: 'up{job="heliograph",instance="3"}', values: '1x1500'}
      - {series: 'heliograph_node_build_info{job="heliograph",instance="1"}', values: '1x780 stale _ _ 1x700'}
      - {series: 'heliograph_node_build_info{job="heliograph",instance="2"}', values: '1x1500'}
      - {series: 'heliograph_node_build_info{job="heliograph",instance="3"}', values: '1x1500'}
      - {series: 'heliograph_node_start_time_seconds{job="heliograph",instance="1"}', values: '1x780 stale _ _ 2x700'}
      - {series: 'heliograph_transport_connected_peers{job="heliograph",instance="1"}', values: '2x780 stale _ _ 2x700'}
      - {series: 'heliograph_transport_connected_peers{job="heliograph",instance="2"}', values: '2x780 1 1 1 2x700'}
      - {series: 'heliograph_cluster_shards_led{job="heliograph",instance="1"}', values: '8x780 stale _ _ 0 0 8x700'}
      - {series: 'heliograph_cluster_shards_led{job="heliograph",instance="2"}', values: '8x780 16x5 8x700'}
      - {series: 'heliograph_cluster_elections_total{job="heliograph",instance="2"}', values: '0x780 8x700'}
      - {series: 'heliograph_cluster_groups_moving{job="heliograph",instance="2"}', values: '0x600 3x300 0x600'}
      - {series: 'heliograph_cluster_missing_blobs{job="heliograph",instance="3"}', values: '0x600 5000-10x500 0x400'}
      - {series: 'heliograph_cluster_metadata_lag_changes{job="heliograph",instance="1"}', values: '0x780 stale _ _ 9 0x700'}
      - {series: 'heliograph_cluster_fail_safe{job="heliograph",instance="1"}', values: '0x1500'}
      - {series: 'heliograph_cluster_pending_issues{job="heliograph",instance="1",reason="disk-space"}', values: '0x1500'}
      - {series: 'heliograph_cluster_pending_issues{job="heliograph",instance="1",reason="message-faulty"}', values: '0x1500'}
      - {series: 'heliograph_cluster_corrupt_replicas_total{job="heliograph",instance="1"}', values: '0x1500'}
      - {series: 'heliograph_cluster_scrub_corruptions_total{job="heliograph",instance="1"}', values: '0x1500'}
      - {series: 'heliograph_storage_state_corruptions_total{job="heliograph",instance="1"}', values: '0x1500'}
      # 40 GiB free. Usage rises during the day and falls again at night.
      - {series: 'heliograph_cluster_disk_available_bytes{job="heliograph",instance="1"}', values: '4e10-1e7x700 3.3e10+1e7x700'}
      - {series: 'heliograph_storage_oldest_key_age_seconds{job="heliograph",instance="1"}', values: '0+60x1445 300+60x50'}
      - {series: 'heliograph_storage_log_sync_seconds_bucket{job="heliograph",instance="1",le="0.1"}', values: '0+99x1500'}
      - {series: 'heliograph_storage_log_sync_seconds_bucket{job="heliograph",instance="1",le="0.5"}', values: '0+100x1500'}
      - {series: 'heliograph_storage_log_sync_seconds_bucket{job="heliograph",instance="1",le="+Inf"}', values: '0+100x1500'}
      - {series: 'heliograph_node_certificate_expiry_time_seconds{certificate="peer"}', values: '34300800x1500'}
      - {series: 'heliograph_node_certificate_expiry_time_seconds{certificate="client"}', values: '2592000x1500'}
      - {series: 'heliograph_server_requests_total{job="heliograph",instance="1",route="readyz",status="503"}', values: '0x780 0+6x5 30x700'}
      - {series: 'heliograph_server_requests_total{job="heliograph",instance="1",route="readyz",status="200"}', values: '0+6x780 0x5 0+6x700'}
      - {series: 'heliograph_server_requests_total{job="heliograph",instance="1",route="send",status="202"}', values: '0+600x1500'}
      - {series: 'heliograph_server_requests_total{job="heliograph",instance="1",route="send",status="503"}', values: '0+6x1500'}
      - {series: 'heliograph_server_connections_rejected_total{job="heliograph",instance="1"}', values: '0+6x1500'}
      - {series: 'heliograph_server_client_memory_rejections_total{job="heliograph",instance="1"}', values: '0+6x1500'}
      - {series: 'heliograph_server_accept_errors_total{job="heliograph",instance="1"}', values: '0x1500'}
      - {series: 'heliograph_server_panics_total{job="heliograph",instance="1"}', values: '0x1500'}
      - {series: 'heliograph_cluster_session_panics_total{job="heliograph",instance="1"}', values: '0x1500'}
      - {series: 'heliograph_transport_handler_panics_total{job="heliograph",instance="1"}', values: '0x1500'}
      - {series: 'heliograph_mosa_takeover_requests{job="heliograph",instance="1"}', values: '0x1500'}
      - {series: 'heliograph_mosaic_submissions_total{job="heliograph",outcome="accepted"}', values: '0+60x1500'}
      - {series: 'heliograph_mosaic_submissions_total{job="heliograph",outcome="failed"}', values: '0+1x1500'}
    promql_expr_test:
      - {expr: &firing 'count by (alertname, kind) (ALERTS{alertstate="firing"})', eval_time: 10m, exp_samples: []}
      - {expr: *firing, eval_time: 700m, exp_samples: []}
      - {expr: *firing, eval_time: 785m, exp_samples: []}
      - {expr: *firing, eval_time: 790m, exp_samples: []}
      - {expr: *firing, eval_time: 1000m, exp_samples: []}
      - {expr: *firing, eval_time: 1440m, exp_samples: []}
      - {expr: *firing, eval_time: 1490m, exp_samples: []}

  # Two of three nodes crash, so the third has no leaders. A single partitioned node does not fire
  # the alert.
  - interval: 1m
    input_series:
      - {series: 'heliograph_cluster_shards_without_leader{job="heliograph",instance="1"}', values: '0x100 stale'}
      - {series: 'heliograph_cluster_shards_without_leader{job="heliograph",instance="2"}', values: '0x100 stale'}
      - {series: 'heliograph_cluster_shards_without_leader{job="heliograph",instance="3"}', values: '0x50 16x20 0x30 16x100'}
    promql_expr_test:
      - {expr: *firing, eval_time: 65m, exp_samples: []}
      - {expr: *firing, eval_time: 110m, exp_samples: [{labels: '{alertname="HeliographShardsWithoutLeader"}', value: 1}]}
  # All nodes crash, so none reports any metrics.
  - interval: 1m
    input_series:
      - {series: 'up{job="heliograph",instance="1"}', values: '1x100 0x30'}
    promql_expr_test:
      - {expr: *firing, eval_time: 100m, exp_samples: []}
      - expr: *firing
        eval_time: 112m
        exp_samples:
          - {labels: '{alertname="HeliographShardsWithoutLeader"}', value: 1}
  # All pods are deleted, so Prometheus has no targets. Another cluster must not hide the outage.
  - interval: 1m
    input_series:
      - {series: 'heliograph:expected_nodes{namespace="a",job="relay"}', values: '1x50'}
      - {series: 'heliograph:expected_nodes{namespace="b",job="relay"}', values: '1x50'}
      - {series: 'up{namespace="a",job="relay",instance="1"}', values: '1x20 stale'}
      - {series: 'up{namespace="b",job="relay",instance="1"}', values: '1x50'}
    promql_expr_test:
      - {expr: *firing, eval_time: 20m, exp_samples: []}
      - {expr: *firing, eval_time: 30m, exp_samples: [{labels: '{alertname="HeliographShardsWithoutLeader"}', value: 1}]}
  # One pod is recreated within 3 minutes. Later, the pod cannot be scheduled.
  - interval: 1m
    input_series:
      - {series: 'heliograph:expected_nodes{job="heliograph"}', values: '2x60'}
      - {series: 'up{job="heliograph",instance="1"}', values: '1x60'}
      - {series: 'up{job="heliograph",instance="2"}', values: '1x8 stale _ _ 1x20 stale'}
    promql_expr_test:
      - {expr: *firing, eval_time: 20m, exp_samples: []}
      - {expr: *firing, eval_time: 50m, exp_samples: [{labels: '{alertname="HeliographNodeDown"}', value: 1}]}

  # A newer release has an alarm kind that no rule names. Each node fires its own alert.
  - interval: 1m
    input_series:
      - {series: 'heliograph_cluster_alarms{instance="1",kind="not-invented-yet"}', values: '0x10 1x30'}
      - {series: 'heliograph_cluster_alarms{instance="2",kind="not-invented-yet"}', values: '0x10 1x30'}
    promql_expr_test:
      - {expr: *firing, eval_time: 10m, exp_samples: []}
      - {expr: *firing, eval_time: 35m, exp_samples: [{labels: '{alertname="HeliographAlarmWarning",kind="not-invented-yet"}', value: 2}]}
  # A new cluster finds the backups of another cluster. All nodes together fire one alert.
  - interval: 1m
    input_series:
      - {series: 'heliograph_cluster_alarms{instance="1",kind="foreign-backups"}', values: '0x10 1x30'}
      - {series: 'heliograph_cluster_alarms{instance="2",kind="foreign-backups"}', values: '0x10 1x30'}
    promql_expr_test:
      - {expr: *firing, eval_time: 10m, exp_samples: []}
      - {expr: *firing, eval_time: 35m, exp_samples: [{labels: '{alertname="HeliographAlarmCritical",kind="foreign-backups"}', value: 1}]}
  # A disk is almost full, so its alarm is inactive at every evaluation but active in between.
  - interval: 1m
    input_series:
      - {series: 'heliograph_cluster_alarms{kind="disk-space"}', values: '0 0 0 0 1 0 0 0 0 1 0 0 0 0 1 0x15'}
    promql_expr_test:
      - {expr: *firing, eval_time: 15m, exp_samples: [{labels: '{alertname="HeliographAlarmCritical",kind="disk-space"}', value: 1}]}
      - {expr: *firing, eval_time: 25m, exp_samples: []}
  # Node 3 is cut off for 20 minutes. Later it is the only node left.
  - interval: 1m
    input_series:
      - {series: 'heliograph_cluster_alarms{instance="1",kind="quorum-lost"}', values: '0x100 stale'}
      - {series: 'heliograph_cluster_alarms{instance="3",kind="quorum-lost"}', values: '0x50 1x20 0x30 1x30'}
    promql_expr_test:
      - {expr: *firing, eval_time: 70m, exp_samples: []}
      - {expr: *firing, eval_time: 115m, exp_samples: [{labels: '{alertname="HeliographAlarmCritical",kind="quorum-lost"}', value: 1}]}
  # A rolling restart keeps zone a at risk for two hours, with one restart every 13 minutes. Later,
  # zone c fails, and the metadata leader changes during that outage. The second cluster has one zone.
  - interval: 1m
    input_series:
      - {series: 'heliograph_node_start_time_seconds{job="heliograph",instance="1"}', values: '0x12 780x12 1560x12 2340x12 3120x300'}
      - {series: 'heliograph_node_start_time_seconds{job="heliograph",instance="2"}', values: '0x64 3900x12 4680x12 5460x12 6240x12 7020x300'}
      - {series: 'heliograph_cluster_zone_loss_groups_at_risk{job="heliograph",instance="1",lost_zone="a"}', values: '17x120 0x78 17x20 0x100'}
      - {series: 'heliograph_cluster_zone_loss_groups_at_risk{job="heliograph",instance="2",lost_zone="a"}', values: '0x220 17x40 0x60'}
      - {series: 'heliograph_cluster_zone_loss_groups_at_risk{job="heliograph",instance="2",lost_zone="c"}', values: '0x320'}
      - {series: 'heliograph_cluster_zone_loss_groups_at_risk{job="heliograph-small",instance="1"}', values: '0x320'}
    promql_expr_test:
      - {expr: *firing, eval_time: 60m, exp_samples: []}
      - {expr: *firing, eval_time: 120m, exp_samples: []}
      - {expr: *firing, eval_time: 225m, exp_samples: []}
      - {expr: *firing, eval_time: 235m, exp_samples: [{labels: '{alertname="HeliographZoneLossNotSurvivable"}', value: 1}]}
      - {expr: *firing, eval_time: 270m, exp_samples: []}
  # A disk stalls for two minutes.
  - interval: 1m
    input_series:
      - {series: 'heliograph_cluster_alarms{instance="1",kind="disk-stalled"}', values: '0x20 1 1 0x40'}
    promql_expr_test:
      - {expr: *firing, eval_time: 20m, exp_samples: []}
      - {expr: *firing, eval_time: 40m, exp_samples: [{labels: '{alertname="HeliographAlarmWarning",kind="disk-stalled"}', value: 1}]}
      - {expr: *firing, eval_time: 55m, exp_samples: []}

  # The controller moves to another node during the test.
  - interval: 5m
    input_series:
      - {series: 'heliograph_cluster_groups_moving{instance="1"}', values: '0x2 4x40 0x60'}
      - {series: 'heliograph_cluster_groups_moving{instance="2"}', values: '0x42 3x60'}
    promql_expr_test:
      - {expr: *firing, eval_time: 365m, exp_samples: []}
      - {expr: *firing, eval_time: 390m, exp_samples: [{labels: '{alertname="HeliographRebalanceStalled"}', value: 1}]}

  # The last backup is at time 0, and one node does not know of it yet. A second cluster has never
  # had a backup.
  - interval: 5m
    input_series:
      - {series: 'heliograph_admin_last_backup_time_seconds{instance="1"}', values: '1x700'}
      - {series: 'heliograph_admin_last_backup_time_seconds{instance="2"}', values: '0x700'}
      - {series: 'heliograph_admin_last_backup_time_seconds{job="another"}', values: '0x700'}
    promql_expr_test:
      - {expr: *firing, eval_time: 48h, exp_samples: []}
      - {expr: *firing, eval_time: 51h, exp_samples: [{labels: '{alertname="HeliographBackupMissing"}', value: 1}]}
  # A schedule is set at time 0, and no backup ever succeeds. After 40 hours, the only pod is
  # replaced. In a second cluster, the first backup succeeds after 23 hours, and all pods are
  # deleted after 40 hours. A third cluster gets its schedule after 24 hours.
  - interval: 5m
    input_series:
      - {series: 'heliograph:expected_backups{job="failing"}', values: '1x600'}
      - {series: 'heliograph_admin_last_backup_time_seconds{job="failing",instance="1"}', values: '0x480 stale'}
      - {series: 'heliograph_admin_last_backup_time_seconds{job="failing",instance="2"}', values: '_x482 0x118'}
      - {series: 'heliograph:expected_backups{job="working"}', values: '1x600'}
      - {series: 'heliograph_admin_last_backup_time_seconds{job="working"}', values: '0x276 82800x203 stale'}
      - {series: 'heliograph:expected_backups{job="recent"}', values: '_x288 1x312'}
      - {series: 'heliograph_admin_last_backup_time_seconds{job="recent"}', values: '0x600'}
    promql_expr_test:
      - {expr: *firing, eval_time: 48h, exp_samples: []}
      - {expr: *firing, eval_time: 49h, exp_samples: [{labels: '{alertname="HeliographBackupMissing"}', value: 1}]}

  # The node certificate expires in 30 days and 30 minutes. The client certificate expires in 7 days
  # and 3 hours.
  - interval: 5m
    input_series:
      - {series: 'heliograph_node_certificate_expiry_time_seconds{certificate="peer"}', values: '2593800x60'}
      - {series: 'heliograph_node_certificate_expiry_time_seconds{certificate="client"}', values: '615600x60'}
    promql_expr_test:
      - {expr: *firing, eval_time: 1h, exp_samples: []}
      - {expr: *firing, eval_time: 2h, exp_samples: [{labels: '{alertname="HeliographCertificateExpiring"}', value: 1}]}
      - expr: *firing
        eval_time: 5h
        exp_samples:
          - {labels: '{alertname="HeliographCertificateExpiring"}', value: 1}
          - {labels: '{alertname="HeliographCertificateExpiryImminent"}', value: 1}

  # 30 GB free. The first node uses 8 GB per day. The second uses 3 GB in one hour and then no more.
  - interval: 5m
    input_series:
      - {series: 'heliograph_cluster_disk_available_bytes{instance="1"}', values: '3e10-2.8e7x320'}
      - {series: 'heliograph_cluster_disk_available_bytes{instance="2"}', values: '3e10x240 3e10-2.5e8x12 2.7e10x70'}
    promql_expr_test:
      - {expr: *firing, eval_time: 24h, exp_samples: []}
      - {expr: *firing, eval_time: 25h, exp_samples: [{labels: '{alertname="HeliographDiskFillingUp"}', value: 1}]}
  # Usage grows by 12 GB per hour.
  - interval: 1m
    input_series:
      - {series: 'heliograph_cluster_disk_available_bytes', values: '3e10x60 3e10-2e8x100'}
    promql_expr_test:
      - {expr: *firing, eval_time: 60m, exp_samples: []}
      - {expr: *firing, eval_time: 130m, exp_samples: [{labels: '{alertname="HeliographDiskFillingUp"}', value: 1}]}

  # Another program fills the disk, and an operator frees the space 8 minutes later. The node then
  # stops, so no new samples correct the prediction.
  - interval: 1m
    input_series:
      - {series: 'heliograph_cluster_disk_available_bytes', values: '1e10x52 0x7 1e10x5 stale'}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[2h])', eval_time: 2h, exp_samples: []}

  # The scrub finds corruption on one node. Another node finds corruption at startup, before the
  # first scrape. Each alert fires for one day.
  - interval: 5m
    input_series:
      - {series: 'heliograph_cluster_scrub_corruptions_total{instance="1"}', values: '0x40 1x330'}
      - {series: 'heliograph_cluster_corrupt_replicas_total{instance="1"}', values: '0x370'}
      - {series: 'heliograph_storage_state_corruptions_total{instance="1"}', values: '0x370'}
      - {series: 'heliograph_cluster_corrupt_replicas_total{instance="2"}', values: '_x60 1x310'}
      - {series: 'heliograph_cluster_scrub_corruptions_total{instance="2"}', values: '_x60 0x310'}
      - {series: 'heliograph_storage_state_corruptions_total{instance="2"}', values: '_x60 0x310'}
      - {series: 'heliograph_node_start_time_seconds{instance="2"}', values: '_x60 18000x310'}
    promql_expr_test:
      - {expr: *firing, eval_time: 190m, exp_samples: []}
      - {expr: *firing, eval_time: 240m, exp_samples: [{labels: '{alertname="HeliographDiskCorruption"}', value: 1}]}
      - {expr: *firing, eval_time: 400m, exp_samples: [{labels: '{alertname="HeliographDiskCorruption"}', value: 2}]}
      - {expr: *firing, eval_time: 1800m, exp_samples: []}

  # A node with a new address finds a corrupt row at startup. Two days later, it restarts between
  # two scrapes and finds another one, so the counter never changes.
  - interval: 5m
    input_series:
      - {series: 'heliograph_node_start_time_seconds{instance="1"}', values: '0x576 172800x30'}
      - {series: 'heliograph_storage_state_corruptions_total{instance="1"}', values: '1x607'}
      - {series: 'heliograph_cluster_corrupt_replicas_total{instance="1"}', values: '0x607'}
      - {series: 'heliograph_cluster_scrub_corruptions_total{instance="1"}', values: '0x607'}
    promql_expr_test:
      - {expr: *firing, eval_time: 1h, exp_samples: [{labels: '{alertname="HeliographDiskCorruption"}', value: 1}]}
      - {expr: *firing, eval_time: 25h, exp_samples: []}
      - {expr: *firing, eval_time: 49h, exp_samples: [{labels: '{alertname="HeliographDiskCorruption"}', value: 1}]}

  # The key's age reaches two days one hour into the test.
  - interval: 5m
    input_series:
      - {series: 'heliograph_storage_oldest_key_age_seconds', values: '169200+300x60'}
      - {series: 'heliograph_node_key_rotation_interval_seconds', values: '86400x60'}
    promql_expr_test:
      - {expr: *firing, eval_time: 90m, exp_samples: []}
      - {expr: *firing, eval_time: 150m, exp_samples: [{labels: '{alertname="HeliographKeyRotationOverdue"}', value: 1}]}

  # In one cluster, Prometheus cannot scrape a node. In another, only the peers report the lost
  # node. Each node fires one alert.
  - interval: 1m
    input_series:
      - {series: 'up{job="heliograph",instance="1"}', values: '1x20 0x40'}
      - {series: 'up{job="heliograph",instance="2"}', values: '1x60'}
      - {series: 'heliograph_cluster_lost_nodes{job="heliograph",instance="2"}', values: '0x30 1x30'}
      - {series: 'up{job="heliograph-2",instance="3"}', values: '1x60'}
      - {series: 'heliograph_cluster_lost_nodes{job="heliograph-2",instance="3"}', values: '0x30 1x30'}
      - {series: 'up{job="something-else",instance="1"}', values: '0x60'}
    promql_expr_test:
      - {expr: *firing, eval_time: 25m, exp_samples: []}
      - {expr: *firing, eval_time: 35m, exp_samples: [{labels: '{alertname="HeliographNodeDown"}', value: 1}]}
      - {expr: *firing, eval_time: 45m, exp_samples: [{labels: '{alertname="HeliographNodeDown"}', value: 2}]}

  - interval: 1m
    input_series:
      - {series: 'heliograph_cluster_ready', values: '1x20 0x60'}
    promql_expr_test:
      - {expr: *firing, eval_time: 35m, exp_samples: []}
      - {expr: *firing, eval_time: 50m, exp_samples: [{labels: '{alertname="HeliographNodeNotReady"}', value: 1}]}

  - interval: 1m
    input_series:
      - {series: 'heliograph_node_start_time_seconds', values: '1x30 2x30 3 4 5 6 7 8 9 9x90'}
    promql_expr_test:
      - {expr: *firing, eval_time: 60m, exp_samples: []}
      - {expr: *firing, eval_time: 70m, exp_samples: [{labels: '{alertname="HeliographNodeRestartLoop"}', value: 1}]}
      - {expr: *firing, eval_time: 150m, exp_samples: []}

  # Two nodes are disconnected from each other but not from the third. The alert must not fire for a
  # node that is down, or for a single-node cluster.
  - interval: 1m
    input_series:
      - {series: 'heliograph_node_build_info{job="heliograph-dev",instance="1"}', values: '1x100'}
      - {series: 'heliograph_transport_connected_peers{job="heliograph-dev",instance="1"}', values: '0x100'}
      - {series: 'heliograph_node_build_info{instance="1"}', values: '1x100'}
      - {series: 'heliograph_node_build_info{instance="2"}', values: '1x100'}
      - {series: 'heliograph_node_build_info{instance="3"}', values: '1x30 stale _x29 1x40'}
      - {series: 'heliograph_transport_connected_peers{instance="1"}', values: '2x30 1x30 1x40'}
      - {series: 'heliograph_transport_connected_peers{instance="2"}', values: '2x30 1x30 2x40'}
      - {series: 'heliograph_transport_connected_peers{instance="3"}', values: '2x30 stale _x29 1x40'}
    promql_expr_test:
      - {expr: *firing, eval_time: 55m, exp_samples: []}
      - {expr: *firing, eval_time: 70m, exp_samples: []}
      - {expr: *firing, eval_time: 90m, exp_samples: [{labels: '{alertname="HeliographPeersDisconnected"}', value: 2}]}

  # A node crashes, and 256 shards elect leaders. Later, a link fails repeatedly.
  - interval: 1m
    input_series:
      - {series: 'heliograph_cluster_elections_total', values: '0x10 300x60 300+4x60'}
    promql_expr_test:
      - {expr: *firing, eval_time: 45m, exp_samples: []}
      - {expr: *firing, eval_time: 95m, exp_samples: []}
      - {expr: *firing, eval_time: 110m, exp_samples: [{labels: '{alertname="HeliographFrequentElections"}', value: 1}]}

  - interval: 1m
    input_series:
      - {series: 'heliograph_cluster_metadata_lag_changes', values: '2 0x10 1+1x30'}
    promql_expr_test:
      - {expr: *firing, eval_time: 20m, exp_samples: []}
      - {expr: *firing, eval_time: 25m, exp_samples: [{labels: '{alertname="HeliographMetadataLag"}', value: 1}]}

  - interval: 1m
    input_series:
      - {series: 'heliograph_cluster_pending_issues{instance="1",reason="message-refused"}', values: '0x10 2x30'}
      - {series: 'heliograph_cluster_pending_issues{instance="2",reason="message-refused"}', values: '0x10 1x30'}
      - {series: 'heliograph_cluster_alarms{instance="1",kind="disk-space"}', values: '0x20 1x20'}
    promql_expr_test:
      - {expr: *firing, eval_time: 10m, exp_samples: []}
      - {expr: *firing, eval_time: 20m, exp_samples: [{labels: '{alertname="HeliographDeadLetters"}', value: 1}]}
      - expr: *firing
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="HeliographAlarmCritical",kind="disk-space"}', value: 1}
          - {labels: '{alertname="HeliographDeadLetters"}', value: 1}

  # The disk fails for one minute, and the node restarts.
  - interval: 1m
    input_series:
      - {series: 'heliograph_cluster_fail_safe', values: '0x10 1 0x60'}
    promql_expr_test:
      - {expr: *firing, eval_time: 10m, exp_samples: []}
      - {expr: *firing, eval_time: 20m, exp_samples: [{labels: '{alertname="HeliographDiskFailed"}', value: 1}]}
      - {expr: *firing, eval_time: 30m, exp_samples: []}

  - interval: 1m
    input_series:
      - {series: 'heliograph_storage_log_sync_seconds_bucket{le="0.1"}', values: '0+100x30 3000x60'}
      - {series: 'heliograph_storage_log_sync_seconds_bucket{le="0.5"}', values: '0+100x90'}
      - {series: 'heliograph_storage_log_sync_seconds_bucket{le="+Inf"}', values: '0+100x90'}
    promql_expr_test:
      - {expr: *firing, eval_time: 35m, exp_samples: []}
      - {expr: *firing, eval_time: 60m, exp_samples: [{labels: '{alertname="HeliographDiskSlow"}', value: 1}]}

  - interval: 1m
    input_series:
      - {series: 'heliograph_cluster_missing_blobs', values: '0x10 3x200'}
    promql_expr_test:
      - {expr: *firing, eval_time: 60m, exp_samples: []}
      - {expr: *firing, eval_time: 120m, exp_samples: [{labels: '{alertname="HeliographAlarmWarning",kind="blobs-missing"}', value: 1}]}

  # A node gets its certificate at the second attempt. Later, the certificate expires.
  - interval: 1m
    input_series:
      - {series: 'heliograph_cluster_alarms{kind="certificate-missing"}', values: '0x8 1x3 0x20 1x30'}
    promql_expr_test:
      - {expr: *firing, eval_time: 15m, exp_samples: []}
      - {expr: *firing, eval_time: 50m, exp_samples: [{labels: '{alertname="HeliographAlarmCritical",kind="certificate-missing"}', value: 1}]}
  # One configuration drift is fixed within minutes, and another one stays.
  - interval: 1m
    input_series:
      - {series: 'heliograph_cluster_alarms{kind="config-drift"}', values: '1x10 0x20 1x30'}
    promql_expr_test:
      - {expr: *firing, eval_time: 10m, exp_samples: []}
      - {expr: *firing, eval_time: 55m, exp_samples: [{labels: '{alertname="HeliographAlarmWarning",kind="config-drift"}', value: 1}]}
  # A node is blocked briefly, and later for a long time. Another node then takes over the alarm.
  - interval: 1m
    input_series:
      - {series: 'heliograph_cluster_alarms{instance="1",kind="node-blocked"}', values: '1x10 0x20 1x15 0x15'}
      - {series: 'heliograph_cluster_alarms{instance="2",kind="node-blocked"}', values: '0x47 1x15'}
    promql_expr_test:
      - {expr: *firing, eval_time: 10m, exp_samples: []}
      - {expr: *firing, eval_time: 55m, exp_samples: [{labels: '{alertname="HeliographAlarmWarning",kind="node-blocked"}', value: 1}]}
  # A handler is missing during an upgrade, and later for a long time.
  - interval: 1m
    input_series:
      - {series: 'heliograph_cluster_alarms{kind="handler-missing"}', values: '1x10 0x20 1x30'}
    promql_expr_test:
      - {expr: *firing, eval_time: 10m, exp_samples: []}
      - {expr: *firing, eval_time: 55m, exp_samples: [{labels: '{alertname="HeliographAlarmWarning",kind="handler-missing"}', value: 1}]}
  # A scale-down makes progress for an hour and then stalls.
  - interval: 1m
    input_series:
      - {series: 'heliograph_cluster_desired_state_differences{kind="leaving-nodes"}', values: '2x140'}
      - {series: 'heliograph_cluster_placement_changes_total{reason="evacuate"}', values: '0+1x60 60x80'}
    promql_expr_test:
      - {expr: *firing, eval_time: 100m, exp_samples: []}
      - {expr: *firing, eval_time: 135m, exp_samples: [{labels: '{alertname="HeliographDesiredStateNotReached"}', value: 1}]}
  # A repair of blobs makes progress for an hour and then stalls.
  - interval: 1m
    input_series:
      - {series: 'heliograph_cluster_alarms{kind="blobs-missing"}', values: '1x120'}
      - {series: 'heliograph_cluster_fetched_blobs_total', values: '0+10x60 600x60'}
    promql_expr_test:
      - {expr: *firing, eval_time: 60m, exp_samples: []}
      - {expr: *firing, eval_time: 115m, exp_samples: [{labels: '{alertname="HeliographAlarmWarning",kind="blobs-missing"}', value: 1}]}
  # A lost blob raises the alarm. Later, only a read reveals another one.
  - interval: 1m
    input_series:
      - {series: 'heliograph_cluster_alarms{kind="blobs-lost"}', values: '0x10 1x10 0x40'}
      - {series: 'heliograph_cluster_lost_blob_reads_total', values: '0x40 1x20'}
    promql_expr_test:
      - {expr: *firing, eval_time: 20m, exp_samples: [{labels: '{alertname="HeliographAlarmCritical",kind="blobs-lost"}', value: 1}]}
      - {expr: *firing, eval_time: 30m, exp_samples: []}
      - {expr: *firing, eval_time: 50m, exp_samples: [{labels: '{alertname="HeliographAlarmCritical",kind="blobs-lost"}', value: 1}]}
  # One error every two minutes is 20% of a low request rate, but must not fire the alert.
  - interval: 1m
    input_series:
      - {series: 'heliograph_server_requests_total{route="send",status="202"}', values: '0+2x60 120+100x60'}
      - {series: 'heliograph_server_requests_total{route="send",status="503"}', values: '0+0.5x60 30+10x60'}
    promql_expr_test:
      - {expr: *firing, eval_time: 60m, exp_samples: []}
      - {expr: *firing, eval_time: 80m, exp_samples: [{labels: '{alertname="HeliographHighRequestErrorRate"}', value: 1}]}
  # All client requests fail. Successful scrapes of many nodes must not hide that.
  - interval: 1m
    input_series:
      - {series: 'heliograph_server_requests_total{route="metrics",status="200"}', values: '0+240x30'}
      - {series: 'heliograph_server_requests_total{route="send",status="503"}', values: '0+10x30'}
    promql_expr_test:
      - {expr: *firing, eval_time: 25m, exp_samples: [{labels: '{alertname="HeliographHighRequestErrorRate"}', value: 1}]}

  - interval: 1m
    input_series:
      - {series: 'heliograph_server_connections_rejected_total', values: '0x30 900x30 900+200x60'}
      - {series: 'heliograph_server_client_memory_rejections_total', values: '0x30 900x30 900x60 900+200x60'}
    promql_expr_test:
      - {expr: *firing, eval_time: 40m, exp_samples: []}
      - {expr: *firing, eval_time: 90m, exp_samples: [{labels: '{alertname="HeliographConnectionsRejected"}', value: 1}]}
      - {expr: *firing, eval_time: 150m, exp_samples: [{labels: '{alertname="HeliographClientMemoryFull"}', value: 1}]}

  - interval: 1m
    input_series:
      - {series: 'heliograph_server_accept_errors_total', values: '0x10 3x30 3+1x30'}
    promql_expr_test:
      - {expr: *firing, eval_time: 20m, exp_samples: []}
      - {expr: *firing, eval_time: 60m, exp_samples: [{labels: '{alertname="HeliographAcceptErrors"}', value: 1}]}

  - interval: 1m
    input_series:
      - {series: 'heliograph_server_panics_total', values: '0x200'}
      - {series: 'heliograph_cluster_session_panics_total', values: '0x20 1x180'}
      - {series: 'heliograph_transport_handler_panics_total', values: '0x200'}
    promql_expr_test:
      - {expr: *firing, eval_time: 20m, exp_samples: []}
      - {expr: *firing, eval_time: 30m, exp_samples: [{labels: '{alertname="HeliographPanics"}', value: 1}]}
      - {expr: *firing, eval_time: 100m, exp_samples: []}

  - interval: 1m
    input_series:
      - {series: 'heliograph_tasks_failures_total', values: '0x20 1x180'}
    promql_expr_test:
      - {expr: *firing, eval_time: 20m, exp_samples: []}
      - {expr: *firing, eval_time: 30m, exp_samples: [{labels: '{alertname="HeliographPanics"}', value: 1}]}

  # Every node reports the same takeover requests.
  - interval: 1m
    input_series:
      - {series: 'heliograph_mosa_takeover_requests{instance="1"}', values: '0x10 2x50'}
      - {series: 'heliograph_mosa_takeover_requests{instance="2"}', values: '0x10 2x50'}
    promql_expr_test:
      - {expr: *firing, eval_time: 15m, exp_samples: []}
      - {expr: *firing, eval_time: 30m, exp_samples: [{labels: '{alertname="HeliographTakeoverRequestsPending"}', value: 1}]}

  - interval: 1m
    input_series:
      - {series: 'heliograph_mosaic_submissions_total{outcome="accepted"}', values: '0+10x90'}
      - {series: 'heliograph_mosaic_submissions_total{outcome="failed"}', values: '0x30 0+10x60'}
    promql_expr_test:
      - {expr: *firing, eval_time: 40m, exp_samples: []}
      - {expr: *firing, eval_time: 60m, exp_samples: [{labels: '{alertname="HeliographMosaicSubmissionsFailing"}', value: 1}]}

  # Mosaic fills its share of the disk, and an operator frees space half an hour later.
  - interval: 1m
    input_series:
      - {series: 'heliograph_cluster_alarms{kind="mosaic-storage-full"}', values: '0x10 1x30 0x20'}
    promql_expr_test:
      - {expr: *firing, eval_time: 13m, exp_samples: []}
      - {expr: *firing, eval_time: 30m, exp_samples: [{labels: '{alertname="HeliographAlarmWarning",kind="mosaic-storage-full"}', value: 1}]}
      - {expr: *firing, eval_time: 50m, exp_samples: []}

  # A gateway disconnects. A cluster that never had a gateway does not fire the alert.
  - interval: 1m
    input_series:
      - {series: 'heliograph_mesh_gateways{instance="1"}', values: '1x30 0x60'}
      - {series: 'heliograph_mesh_gateways{instance="2"}', values: '0x90'}
    promql_expr_test:
      - {expr: *firing, eval_time: 35m, exp_samples: []}
      - {expr: *firing, eval_time: 45m, exp_samples: [{labels: '{alertname="HeliographMeshNoGateway"}', value: 1}]}
  - interval: 1m
    input_series:
      - {series: 'heliograph_mesh_gateways{instance="1"}', values: '0x90'}
    promql_expr_test:
      - {expr: *firing, eval_time: 80m, exp_samples: []}
  - interval: 1m
    input_series:
      - {series: 'heliograph_mesh_oldest_queued_message_age_seconds', values: '0+60x90'}
      - {series: 'heliograph_mesh_irregular_orders', values: '0x80 1x10'}
    promql_expr_test:
      - {expr: *firing, eval_time: 65m, exp_samples: []}
      - {expr: *firing, eval_time: 75m, exp_samples: [{labels: '{alertname="HeliographMeshQueueDelayed"}', value: 1}]}
      - expr: *firing
        eval_time: 90m
        exp_samples:
          - {labels: '{alertname="HeliographMeshQueueDelayed"}', value: 1}
          - {labels: '{alertname="HeliographMeshIrregularOrders"}', value: 1}
  # Node 2 is restored and re-seeded between two scrapes. Node 1 later returns with diverged
  # replicas. Finally, node 3 waits for a majority after a rollback.
  - interval: 1m
    input_series:
      - {series: 'heliograph_cluster_disk_rollbacks_total{instance="2"}', values: '0x19 1x150'}
      - {series: 'heliograph_cluster_alarms{instance="1",kind="replica-diverged"}', values: '0x99 2x20 0x50'}
      - {series: 'heliograph_cluster_alarms{instance="3",kind="disk-rollback"}', values: '0x139 1x30'}
    promql_expr_test:
      - {expr: *firing, eval_time: 15m, exp_samples: []}
      - {expr: *firing, eval_time: 35m, exp_samples: [{labels: '{alertname="HeliographAlarmWarning",kind="disk-rollback"}', value: 1}]}
      - {expr: *firing, eval_time: 95m, exp_samples: []}
      - {expr: *firing, eval_time: 110m, exp_samples: [{labels: '{alertname="HeliographAlarmCritical",kind="replica-diverged"}', value: 1}]}
      - {expr: *firing, eval_time: 130m, exp_samples: []}
      - {expr: *firing, eval_time: 160m, exp_samples: [{labels: '{alertname="HeliographAlarmWarning",kind="disk-rollback"}', value: 1}]}
  # A node detects a rollback before its first scrape. Another node has the alarm for one minute.
  - interval: 1m
    input_series:
      - {series: 'heliograph_cluster_disk_rollbacks_total{instance="1"}', values: '_x10 1x30'}
      - {series: 'heliograph_cluster_alarms{instance="2",kind="disk-rollback"}', values: '0x10 1 0x30'}
    promql_expr_test:
      - {expr: *firing, eval_time: 35m, exp_samples: [{labels: '{alertname="HeliographAlarmWarning",kind="disk-rollback"}', value: 2}]}
  # The clocks jump after 20 minutes and return after 60. The leader changes in between.
  - interval: 1m
    input_series:
      - {series: 'heliograph_cluster_alarms{kind="clock-jump",instance="1"}', values: '0x20 4x18 0x50'}
      - {series: 'heliograph_cluster_alarms{kind="clock-jump",instance="2"}', values: '0x39 4x20 0x30'}
    promql_expr_test:
      - {expr: *firing, eval_time: 15m, exp_samples: []}
      - {expr: *firing, eval_time: 40m, exp_samples: [{labels: '{alertname="HeliographAlarmCritical",kind="clock-jump"}', value: 1}]}
      - {expr: *firing, eval_time: 75m, exp_samples: []}
  # Full mailboxes do not fire the alert. Later, the cluster is overloaded.
  - interval: 1m
    input_series:
      - {series: 'heliograph_cluster_messages_accepted_total{instance="1"}', values: '0+600x90'}
      - {series: 'heliograph_cluster_messages_rejected_total{instance="2",reason="mailbox-full"}', values: '0+600x90'}
      - {series: 'heliograph_cluster_messages_rejected_total{instance="2",reason="overloaded"}', values: '0+6x60 360+60x30'}
    promql_expr_test:
      - {expr: *firing, eval_time: 55m, exp_samples: []}
      - {expr: *firing, eval_time: 85m, exp_samples: [{labels: '{alertname="HeliographMessagesRejected"}', value: 1}]}
  # After an hour, 10% of sends take more than 1 second.
  - interval: 1m
    input_series:
      - {series: 'heliograph_cluster_message_accept_duration_seconds_bucket{le="1"}', values: '0+600x60 36000+540x30'}
      - {series: 'heliograph_cluster_message_accept_duration_seconds_bucket{le="5"}', values: '0+600x91'}
      - {series: 'heliograph_cluster_message_accept_duration_seconds_bucket{le="+Inf"}', values: '0+600x91'}
      - {series: 'heliograph_cluster_message_accept_duration_seconds_count', values: '0+600x91'}
    promql_expr_test:
      - {expr: *firing, eval_time: 55m, exp_samples: []}
      - {expr: *firing, eval_time: 90m, exp_samples: [{labels: '{alertname="HeliographSendLatencyHigh"}', value: 1}]}
  # Half of the recipients are offline, which is normal. Later, acknowledgements stop.
  - interval: 1m
    input_series:
      - {series: 'heliograph_cluster_messages_accepted_total', values: '0+600x120'}
      - {series: 'heliograph_cluster_messages_acknowledged_total', values: '0+300x60 18000x60'}
    promql_expr_test:
      - {expr: *firing, eval_time: 55m, exp_samples: []}
      - {expr: *firing, eval_time: 115m, exp_samples: [{labels: '{alertname="HeliographBacklogGrowing"}', value: 1}]}
  # A few messages always expire. Later, half of them do.
  - interval: 1m
    input_series:
      - {series: 'heliograph_cluster_messages_acknowledged_total', values: '0+600x240'}
      - {series: 'heliograph_cluster_messages_expired_total', values: '0+30x120 3600+600x120'}
    promql_expr_test:
      - {expr: *firing, eval_time: 115m, exp_samples: []}
      - {expr: *firing, eval_time: 235m, exp_samples: [{labels: '{alertname="HeliographMessagesExpiring"}', value: 1}]}
  # A window below the configured hour and a brief burst are harmless. Later, the shard on one node
  # stays too busy.
  - interval: 1m
    input_series:
      - {series: 'heliograph_cluster_dedup_window_seconds{instance="1"}', values: '3600x40'}
      - {series: 'heliograph_cluster_dedup_window_seconds{instance="2"}', values: '60x10 45x2 120x10 45x15'}
    promql_expr_test:
      - {expr: *firing, eval_time: 10m, exp_samples: []}
      - {expr: *firing, eval_time: 13m, exp_samples: []}
      - {expr: *firing, eval_time: 35m, exp_samples: [{labels: '{alertname="HeliographDedupWindowShort"}', value: 1}]}
  # A restart is too short to fire the alert. A long outage fires it, although the leader
  # changes.
  - interval: 1m
    input_series:
      - {series: 'heliograph_cluster_under_replicated_shards{instance="1"}', values: '0x10 4x10 0x38 4x20 0x30'}
      - {series: 'heliograph_cluster_under_replicated_shards{instance="2"}', values: '0x80 4x30'}
    promql_expr_test:
      - {expr: *firing, eval_time: 25m, exp_samples: []}
      - {expr: *firing, eval_time: 100m, exp_samples: [{labels: '{alertname="HeliographShardsUnderReplicated"}', value: 1}]}
  # A replica catches up after a restart. Later, it falls further and further behind.
  - interval: 1m
    input_series:
      - {series: 'heliograph_cluster_replica_lag_seconds{instance="1"}', values: '0x9 50 20 0x48 0+30x30'}
    promql_expr_test:
      - {expr: *firing, eval_time: 15m, exp_samples: []}
      - {expr: *firing, eval_time: 85m, exp_samples: [{labels: '{alertname="HeliographReplicaLagging"}', value: 1}]}
  # Two gateways each transmit for 6 minutes per hour, which is 10%.
  - interval: 1m
    input_series:
      - {series: 'heliograph_mesh_gateways{instance="1"}', values: '2x200'}
      - {series: 'heliograph_mesh_airtime_seconds_sum{instance="1"}', values: '0+8x100 800+12x100'}
    promql_expr_test:
      - {expr: *firing, eval_time: 95m, exp_samples: []}
      - {expr: *firing, eval_time: 195m, exp_samples: [{labels: '{alertname="HeliographMeshAirtimeExhausted"}', value: 1}]}
  # The only gateway of a cluster transmits 1% of the time, and then disconnects. The gateway of
  # another cluster must not hide the outage.
  - interval: 1m
    input_series:
      - {series: 'heliograph_mesh_gateways{job="heliograph"}', values: '1x60 0x60'}
      - {series: 'heliograph_mesh_airtime_seconds_sum{job="heliograph"}', values: '0+0.6x60 36x60'}
      - {series: 'heliograph_mesh_gateways{job="heliograph-other"}', values: '1x121'}
    promql_expr_test:
      - {expr: *firing, eval_time: 100m, exp_samples: [{labels: '{alertname="HeliographMeshNoGateway"}', value: 1}]}
  # Without a gateway, the airtime of the last hour must not count as exhausted.
  - interval: 1m
    input_series:
      - {series: 'heliograph_mesh_gateways', values: '1x60 0x60'}
      - {series: 'heliograph_mesh_airtime_seconds_sum', values: '0+0.6x60 36x60'}
    promql_expr_test:
      - {expr: *firing, eval_time: 100m, exp_samples: [{labels: '{alertname="HeliographMeshNoGateway"}', value: 1}]}
  # A few webhook deliveries always fail, which must not fire an alert.
  - interval: 1m
    input_series:
      - {series: 'heliograph_egress_requests_total{dependency="webhooks",outcome="ok"}', values: '0+10x200'}
      - {series: 'heliograph_egress_requests_total{dependency="webhooks",outcome="rejected"}', values: '0+1x200'}
      - {series: 'heliograph_egress_requests_total{dependency="webhooks",outcome="unreachable"}', values: '0+1x100 100+20x100'}
    promql_expr_test:
      - {expr: *firing, eval_time: 95m, exp_samples: []}
      - {expr: *firing, eval_time: 190m, exp_samples: [{labels: '{alertname="HeliographUserEndpointsFailing"}', value: 1}]}
  # A stranger's push endpoint is the only one, and always fails.
  - interval: 1m
    input_series:
      - {series: 'heliograph_egress_requests_total{dependency="user-push",outcome="ok"}', values: '0x200'}
      - {series: 'heliograph_egress_requests_total{dependency="user-push",outcome="timeout"}', values: '0+5x200'}
    promql_expr_test:
      - {expr: *firing, eval_time: 190m, exp_samples: [{labels: '{alertname="HeliographUserEndpointsFailing"}', value: 1}]}
  # A major push service rejects all notifications for a stranger's endpoint.
  - interval: 1m
    input_series:
      - {series: 'heliograph_egress_requests_total{dependency="push",outcome="ok"}', values: '0x200'}
      - {series: 'heliograph_egress_requests_total{dependency="push",outcome="rejected"}', values: '0+5x200'}
    promql_expr_test:
      - {expr: *firing, eval_time: 190m, exp_samples: [{labels: '{alertname="HeliographUserEndpointsFailing"}', value: 1}]}
  # A few requests to the major push services time out. Later, connections are refused.
  - interval: 1m
    input_series:
      - {series: 'heliograph_egress_requests_total{dependency="push",outcome="ok"}', values: '0+10x100 1000x100'}
      - {series: 'heliograph_egress_requests_total{dependency="push",outcome="timeout"}', values: '0+1x200'}
      - {series: 'heliograph_egress_requests_total{dependency="push",outcome="unreachable"}', values: '0x100 0+10x100'}
    promql_expr_test:
      - {expr: *firing, eval_time: 95m, exp_samples: []}
      - {expr: *firing, eval_time: 135m, exp_samples: [{labels: '{alertname="HeliographDependencyFailing"}', value: 1}]}
  # The idle billing server fails twice. Later, it responds to every request with 404.
  - interval: 1m
    input_series:
      - {series: 'heliograph_egress_requests_total{dependency="billing",outcome="ok"}', values: '0x200'}
      - {series: 'heliograph_egress_requests_total{dependency="billing",outcome="rejected"}', values: '0x50 2x49 2+1x100'}
    promql_expr_test:
      - {expr: *firing, eval_time: 70m, exp_samples: []}
      - {expr: *firing, eval_time: 125m, exp_samples: [{labels: '{alertname="HeliographDependencyFailing"}', value: 1}]}
  # The proxy is down. No user's URL can cause that.
  - interval: 1m
    input_series:
      - {series: 'heliograph_egress_requests_total{dependency="webhooks",outcome="ok"}', values: '0x200'}
      - {series: 'heliograph_egress_requests_total{dependency="webhooks",outcome="proxy"}', values: '0+1x200'}
    promql_expr_test:
      - {expr: *firing, eval_time: 190m, exp_samples: [{labels: '{alertname="HeliographDependencyFailing"}', value: 1}]}
