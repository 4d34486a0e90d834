# What somebody has to know of the nodes' disks: rules for Prometheus. What to do is in docs/runbooks.md.
groups:
  - name: heliograph-disks
    rules:
      # The process begins anew by itself once the disk works, and may fail again: what was is kept for a while.
      - alert: HeliographDiskFailed
        expr: max_over_time(heliograph_cluster_fail_safe[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: A node's disk failed; other nodes do its work
          runbook: docs/runbooks.md#heliographdiskfailed
          action: >-
            Look at the disk: `dmesg`, free space, whether it can be written to. The node comes back by itself once it is
            well.
      # A disk that stalls repeatedly may be working at each scrape, so the alert looks back.
      - alert: HeliographDiskStalled
        expr: max_over_time(heliograph_cluster_alarms{kind="disk-stalled"}[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: A node's disk stopped completing syncs, and other nodes took over its work
          runbook: docs/runbooks.md#heliographdiskstalled
          action: Check the volume and the kernel log. Do not stop any other node meanwhile.
      # All nodes hold about as much, so where one is short the others soon are, and then nothing is accepted.
      - alert: HeliographDiskSpaceLow
        expr: heliograph_cluster_pending_issues{reason="disk-space"} > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: A node is short of disk space, takes no new messages and leads nothing
          runbook: docs/runbooks.md#heliographdiskspacelow
          action: Enlarge its volume, or free some space. It goes on by itself.
      # Below 1.5 GiB, three times `storage.disk-free-min`, nothing large is taken any more. A day tells the trend without
      # the tides of day and night, an hour tells of a disk that fills up now.
      - alert: HeliographDiskFillingUp
        expr: >-
          (predict_linear(heliograph_cluster_disk_free_bytes[1d], 3 * 86400) < 1.5 * 2^30
          and heliograph_cluster_disk_free_bytes offset 1d)
          or predict_linear(heliograph_cluster_disk_free_bytes[1h], 4 * 3600) < 1.5 * 2^30
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: A node's disk will be short of space, within hours or three days
          runbook: docs/runbooks.md#heliographdiskfillingup
          action: Enlarge the volumes of all nodes, or find out who stores so much with `heliograph devices list`.
      # What a start finds was counted before Prometheus looked: there is nothing yet that it could have increased from.
      - alert: HeliographDiskCorruption
        expr: >-
          increase(heliograph_cluster_corrupt_replicas_total[1d]) + increase(heliograph_cluster_scrub_corruptions_total[1d])
          + increase(heliograph_storage_state_corruptions_total[1d]) > 0
          or (heliograph_cluster_corrupt_replicas_total > 0 unless heliograph_cluster_corrupt_replicas_total offset 1d)
        labels: {severity: warning}
        annotations:
          summary: A disk gave back other bytes than were written to it; they are mended from other nodes
          runbook: docs/runbooks.md#heliographdiskcorruption
          action: Replace the disk soon. What was damaged once is soon damaged again.
      # Re-seeding can finish between two scrapes, so the counter keeps the alert active for an hour.
      - alert: HeliographDiskRollback
        expr: >-
          heliograph_cluster_alarms{kind="disk-rollback"} > 0
          or ignoring (kind) increase(heliograph_cluster_disk_rollbacks_total[1h]) > 0
          or ignoring (kind) (heliograph_cluster_disk_rollbacks_total > 0
          unless heliograph_cluster_disk_rollbacks_total offset 1h)
        labels: {severity: warning}
        annotations:
          summary: A node started from an older copy of its data directory
          runbook: docs/runbooks.md#heliographdiskrollback
          action: Keep all other nodes running until it is re-seeded, and do not restore any of them.
      - alert: HeliographReplicaDiverged
        expr: heliograph_cluster_alarms{kind="replica-diverged"} > 0
        labels: {severity: critical}
        annotations:
          summary: A replica diverged from the majority, and accepted messages may be missing
          runbook: docs/runbooks.md#heliographreplicadiverged
          action: Keep that node's disk, and run `heliograph cluster salvage` for the node.
      # Fast disks sync within a millisecond, slow ones within 30. Every message waits for it.
      - alert: HeliographDiskSlow
        expr: histogram_quantile(0.9, rate(heliograph_storage_log_sync_seconds_bucket[10m])) > 0.25
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: A node's disk takes more than a quarter of a second for a write
          runbook: docs/runbooks.md#heliographdiskslow
          action: Find out who else uses it. `heliograph cluster drain` has others lead meanwhile.
      # A new replica lacks many and fetches them, which may take hours: then they become fewer.
      - alert: HeliographBlobsMissing
        expr: >-
          (min_over_time(heliograph_cluster_missing_blobs[1h]) > 0 and delta(heliograph_cluster_missing_blobs[1h]) >= 0)
          or (heliograph_cluster_alarms{kind="blobs-missing"} > 0
          unless ignoring (kind) rate(heliograph_cluster_fetched_blobs_total[15m]) > 0)
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: A node lacks contents of large messages or files, and does not get them from others
          runbook: docs/runbooks.md#heliographblobsmissing
          action: Bring nodes back that are away, with their disks. `heliograph cluster status` names them.
      # A recipient can acknowledge a lost message before the alarm is scraped, so reads count too.
      - alert: HeliographBlobsLost
        expr: >-
          heliograph_cluster_alarms{kind="blobs-lost"} > 0
          or ignoring (kind) increase(heliograph_cluster_lost_blob_reads_total[1h]) > 0
        labels: {severity: critical}
        annotations:
          summary: Every copy of a large message or file is lost
          runbook: docs/runbooks.md#heliographblobslost
          action: >-
            Copy the files back from a backup, or run
            `heliograph cluster accept-blob-loss --yes-lose-data`.
      # Twice `storage.key-epoch`, as each node tells it.
      - alert: HeliographKeyRotationOverdue
        expr: heliograph_storage_oldest_key_age_seconds > 2 * heliograph_node_key_rotation_interval_seconds
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: A node still has keys to what it should have forgotten
          runbook: docs/runbooks.md#heliographkeyrotationoverdue
          action: Its log says which group or disk holds that up.
