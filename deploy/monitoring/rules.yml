# Alerts for a cluster. docs/operating/monitoring.md explains what to do.
# The job in Prometheus must have the name `nezha`.

groups:
  - name: nezha
    rules:
      - alert: NezhaMemberDown
        expr: up{job="nezha"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not respond"

      # Without `for`, which would start again when the cause changes.
      - alert: NezhaPeerUnreachable
        expr: nezha_peer_unreachable_seconds > 60
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot call {{ $labels.peer }}: {{ $labels.cause }}"

      - alert: NezhaNoLeader
        expr: etcd_server_has_leader{job="nezha"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} knows no leader, and serves neither writes nor linearizable reads"

      - alert: NezhaManyLeaderChanges
        expr: increase(etcd_server_leader_changes_seen_total{job="nezha"}[15m]) > 4
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} saw {{ $value }} leader changes in 15 minutes"

      - alert: NezhaCorruptFiles
        expr: nezha_corrupt_files > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} corrupt files"

      - alert: NezhaCertificateExpires
        expr: nezha_certificate_expiry_timestamp_seconds - time() < 30 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The certificate of the {{ $labels.port }} port of {{ $labels.instance }} expires within 30 days"

      - alert: NezhaInconsistentReplica
        expr: nezha_replica_in_minority > 0
        labels: {severity: critical}
        annotations:
          summary: "The keys of {{ $labels.instance }} differ from those of the majority"

      - alert: NezhaReplicasDisagree
        expr: nezha_replica_inconsistent > nezha_replica_in_minority
        labels: {severity: critical}
        annotations:
          summary: "The keys of {{ $labels.instance }} differ from others, and no majority shows which are correct; keep all data"

      - alert: NezhaDiskAlmostFull
        expr: nezha_disk_used_ratio > 0.85 or nezha_disk_free_bytes / nezha_disk_reserve_bytes < 3
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} will soon reject writes for lack of disk space"

      - alert: NezhaHistoryShortened
        expr: nezha_history_shortened == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has shortened the history for lack of space"

      - alert: NezhaWritesRejected
        expr: rate(nezha_write_stalls_total{action="rejected"}[5m]) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} rejects writes for lack of space"

      - alert: NezhaSlowDisk
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job="nezha"}[5m])) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "1 % of the log writes on {{ $labels.instance }} take more than {{ $value }} s"

      - alert: NezhaSlowCommits
        expr: nezha_raft_pending_commit_seconds > 5
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Writes wait: the oldest log entry on {{ $labels.instance }} has waited {{ $value }} s for its commit"

      - alert: NezhaMemberLags
        expr: nezha_raft_member_lag_entries > 100000
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.member }} lacks {{ $value }} log entries"

      # Both rules use only the leader, because a lagging member has an older time. A continuous backup that has ended more than a
      # day ago counts as switched off.
      - alert: NezhaBackupLags
        expr: >-
          time() - nezha_backup_timestamp_seconds{kind="continuous"} > 300 <= 86400
          and ignoring (kind) etcd_server_is_leader == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The continuous backup of the cluster of {{ $labels.instance }} is {{ $value | humanizeDuration }} behind"

      - alert: NezhaBackupTooOld
        expr: time() - max without (kind) (nezha_backup_timestamp_seconds > 0) > 25 * 3600 and etcd_server_is_leader == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The newest backup of the cluster of {{ $labels.instance }} is {{ $value | humanizeDuration }} old"

      # Without MaintenanceService: the members call it on each other, and repeat these calls after a timeout.
      - alert: NezhaFailingRequests
        expr: >-
          1 - sum by (instance) (rate(grpc_server_handled_total{job="nezha",grpc_service!="nezha.v1.MaintenanceService",grpc_code!~"Unknown|ResourceExhausted|Internal|Unavailable|DataLoss|DeadlineExceeded"}[5m]))
          / sum by (instance) (rate(grpc_server_handled_total{job="nezha",grpc_service!="nezha.v1.MaintenanceService"}[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.instance }} fail"
