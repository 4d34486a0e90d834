# Test cases for `promtool test rules`, with the rules that the chart renders for two releases of
# the same name. Only the release in the namespace `true` has a backup schedule. alerts.rs writes
# the rule files.
rule_files:
  - rules-*.json
evaluation_interval: 1h
# The interval is longer than the lookback of a query, so the recording rules must run first.
# An unlisted group can run at any time.
group_eval_order:
  - heliograph-expected
  - heliograph-alarms
  - heliograph-clients
  - heliograph-cluster
  - heliograph-dependencies
  - heliograph-disks
  - heliograph-mesh
  - heliograph-mosaic
  - heliograph-traffic
tests:
  # All pods of one release are deleted. A third cluster is down, but has its own rules.
  - interval: 1h
    input_series:
      - {series: 'up{namespace="123",job="heliograph/123/relay",instance="1"}', values: '1x2 stale'}
      - {series: 'up{namespace="123",job="heliograph/123/relay",instance="2"}', values: '1x2 stale'}
      - {series: 'up{namespace="123",job="heliograph/123/relay",instance="3"}', values: '1x2 stale'}
      - {series: 'up{namespace="true",job="heliograph/true/relay",instance="1"}', values: '1x5'}
      - {series: 'up{namespace="true",job="heliograph/true/relay",instance="2"}', values: '1x5'}
      - {series: 'up{namespace="true",job="heliograph/true/relay",instance="3"}', values: '1x5'}
      - {series: 'up{namespace="other",job="heliograph/other/relay",instance="1"}', values: '0x5'}
    promql_expr_test:
      - {expr: &firing 'count by (alertname, namespace) (ALERTS{alertstate="firing"})', eval_time: 2h, exp_samples: []}
      - expr: *firing
        eval_time: 4h
        exp_samples:
          - {labels: '{alertname="HeliographShardsWithoutLeader",namespace="123"}', value: 1}
          - {labels: '{alertname="HeliographNodeDown",namespace="123"}', value: 1}

  # No backup ever succeeds.
  - interval: 1h
    input_series:
      - {series: 'up{namespace="123",job="heliograph/123/relay",instance="1"}', values: '1x50'}
      - {series: 'up{namespace="123",job="heliograph/123/relay",instance="2"}', values: '1x50'}
      - {series: 'up{namespace="123",job="heliograph/123/relay",instance="3"}', values: '1x50'}
      - {series: 'up{namespace="true",job="heliograph/true/relay",instance="1"}', values: '1x50'}
      - {series: 'up{namespace="true",job="heliograph/true/relay",instance="2"}', values: '1x50'}
      - {series: 'up{namespace="true",job="heliograph/true/relay",instance="3"}', values: '1x50'}
      - {series: 'heliograph_admin_last_backup_time_seconds{namespace="123",job="heliograph/123/relay"}', values: '0x50'}
      - {series: 'heliograph_admin_last_backup_time_seconds{namespace="true",job="heliograph/true/relay"}', values: '0x50'}
    promql_expr_test:
      - {expr: *firing, eval_time: 48h, exp_samples: []}
      - {expr: *firing, eval_time: 50h, exp_samples: [{labels: '{alertname="HeliographBackupMissing",namespace="true"}', value: 1}]}
