# Alerting rules for Prometheus. docs/guides/monitoring.md describes the metrics.
groups:
  - name: maniac
    rules:
      # Set this to the size that one database or lake may have.
      - record: maniac:storage_quota_bytes
        expr: vector(100e9)

      - alert: ManiacDown
        expr: up{job="maniac"} == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} does not answer. Check that its process runs."

      - alert: ManiacMirrorFailed
        expr: maniac_mirror_up == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The mirror {{ $labels.mirror }} has failed. See maniac_status()."

      - alert: ManiacMirrorStarved
        expr: maniac_mirror_starved == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: >-
            Another writer of the lake keeps the mirror {{ $labels.mirror }} from committing.
            Give the mirror a catalog of its own, with METADATA_SCHEMA.

      - alert: ManiacReplicationLag
        expr: maniac_replication_lag_seconds > 1 + 2 * maniac_batch_interval_seconds unless maniac_mirror_paused == 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "The mirror {{ $labels.mirror }} is more than a second and two batch intervals behind."

      - alert: ManiacChangesetsPending
        expr: maniac_changesets_pending >= 10000 unless maniac_replication_lag_seconds < 2 * maniac_batch_interval_seconds
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "At least 10,000 transactions wait for the mirror {{ $labels.mirror }}."

      - alert: ManiacApplyRateLow
        expr: >-
          maniac_apply_rate < 1000 and maniac_changesets_pending > 1000 unless maniac_mirror_paused == 1
          unless maniac_replication_lag_seconds < 2 * maniac_batch_interval_seconds
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "The mirror {{ $labels.mirror }} applies its backlog at under 1,000 transactions a second."

      - alert: ManiacTransformErrors
        expr: increase(maniac_transform_errors_total[10m]) > 0
        for: 0m
        labels: { severity: warning }
        annotations:
          summary: "A mapping of the mirror {{ $labels.mirror }} fails on some rows. See its rejects."

      - alert: ManiacStorageOverQuota
        expr: maniac_storage_bytes > scalar(maniac:storage_quota_bytes)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The database {{ $labels.database }} is larger than its quota."

      - alert: ManiacStoreFailed
        expr: maniac_store_up == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The store {{ $labels.store }} cannot be read or checkpointed. See /healthz."

      - alert: ManiacDiskSpaceLow
        expr: maniac_store_free_bytes < maniac_store_min_free_bytes
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The history of {{ $labels.store }} is being pruned for lack of disk space."

      - alert: ManiacPublisherStopped
        expr: maniac_publisher_up == 0 or maniac_publisher_lag_seconds > 600
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "The events of {{ $labels.publisher }} are not sent. See the service's log."

      - alert: ManiacVerificationFailed
        expr: maniac_verify_up == 0
        labels: { severity: critical }
        annotations:
          summary: "The verification on {{ $labels.instance }} has failed. See the service's log."

      - alert: ManiacCaptureStopped
        expr: maniac_capture_up == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "The store {{ $labels.store }} no longer follows its file. See /healthz."

      - alert: ManiacBackupStopped
        expr: maniac_backup_up == 0 or maniac_backup_lag_seconds > 600
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "Commits of {{ $labels.store }} do not reach its bucket. See /healthz."

      - alert: ManiacHistoryDiverged
        expr: maniac_backup_diverged_histories > 0
        labels: { severity: critical }
        annotations:
          summary: >-
            The bucket of {{ $labels.store }} has acknowledged commits that the database lacks.
            Rescue them from the diverged history that `maniac histories` lists.

      - alert: ManiacPossibleLoss
        expr: maniac_backup_possible_loss > 0
        labels: { severity: critical }
        annotations:
          summary: "An earlier owner of {{ $labels.store }} did not finish, so commits may be missing. Run maniac status."

      - alert: ManiacWriteLockHeld
        expr: maniac_write_lock_held_seconds > 60
        labels: { severity: warning }
        annotations:
          summary: "One transaction blocks the writers of {{ $labels.branch }} in {{ $labels.store }}. Run maniac status."

      - alert: ManiacClusterWithoutLeader
        expr: maniac_cluster_has_leader == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "The node {{ $labels.store }} has no live leader. Start a majority of the nodes."

      - alert: ManiacClusterNodeUnhealthy
        expr: maniac_cluster_is_healthy == 0 and maniac_cluster_has_leader == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "The node {{ $labels.store }} lags or is unfit. Run maniac status."

      - alert: ManiacClusterCertificateExpiring
        expr: maniac_cluster_certificate_expires_in_seconds < 7 * 86400
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The certificate of {{ $labels.store }} expires within a week. Replace its files."

      - alert: ManiacClusterNodeUnreachable
        expr: maniac_cluster_node_last_contact_seconds > 30 or maniac_cluster_node_is_reachable == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "Node {{ $labels.node }} does not answer {{ $labels.store }}."
