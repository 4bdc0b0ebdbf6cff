# Tests of rules.yml: `promtool test rules rules_test.yml`. Each alert fires for n1, and not for n2.

rule_files: [../../../deploy/monitoring/rules.yml]
evaluation_interval: 1m

tests:
  - interval: 1m
    input_series:
      - {series: 'up{job="nezha",instance="n1"}', values: '0x30'}
      - {series: 'up{job="nezha",instance="n2"}', values: '1x30'}
      - {series: 'etcd_server_has_leader{job="nezha",instance="n1"}', values: '0x30'}
      - {series: 'etcd_server_has_leader{job="nezha",instance="n2"}', values: '1x30'}
      - {series: 'etcd_server_leader_changes_seen_total{job="nezha",instance="n1"}', values: '0+1x30'}
      - {series: 'etcd_server_leader_changes_seen_total{job="nezha",instance="n2"}', values: '3x30'}
      - {series: 'nezha_peer_unreachable_seconds{instance="n1",peer="n3",cause="tls"}', values: '0+60x30'}
      - {series: 'nezha_peer_unreachable_seconds{instance="n2",peer="n3",cause="refused"}', values: '20x30'}
      - {series: 'nezha_corrupt_files{instance="n1"}', values: '1x30'}
      - {series: 'nezha_corrupt_files{instance="n2"}', values: '0x30'}
      - {series: 'nezha_certificate_expiry_timestamp_seconds{instance="n1",port="peer"}', values: '2500000x30'}
      - {series: 'nezha_certificate_expiry_timestamp_seconds{instance="n2",port="peer"}', values: '2700000x30'}
      - {series: 'nezha_replica_inconsistent{instance="n1"}', values: '1x30'}
      - {series: 'nezha_replica_inconsistent{instance="n2"}', values: '0x30'}
      - {series: 'nezha_replica_inconsistent{instance="n3"}', values: '1x30'}
      - {series: 'nezha_replica_in_minority{instance="n1"}', values: '1x30'}
      - {series: 'nezha_replica_in_minority{instance="n2"}', values: '0x30'}
      - {series: 'nezha_replica_in_minority{instance="n3"}', values: '0x30'}
      - {series: 'nezha_disk_free_bytes{instance="n1"}', values: '200x30'}
      - {series: 'nezha_disk_free_bytes{instance="n2"}', values: '900x30'}
      - {series: 'nezha_disk_used_ratio{instance="n2"}', values: '0.85x30'}
      - {series: 'nezha_disk_used_ratio{instance="n3"}', values: '0.86x30'}
      - {series: 'nezha_disk_reserve_bytes{instance="n1"}', values: '100x30'}
      - {series: 'nezha_disk_reserve_bytes{instance="n2"}', values: '100x30'}
      - {series: 'nezha_write_stalls_total{instance="n1",action="rejected"}', values: '0+10x30'}
      - {series: 'nezha_write_stalls_total{instance="n2",action="rejected"}', values: '5x30'}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="nezha",instance="n1",le="0.1"}', values: '0x30'}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="nezha",instance="n1",le="1"}', values: '0+60x30'}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="nezha",instance="n1",le="+Inf"}', values: '0+60x30'}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="nezha",instance="n2",le="0.1"}', values: '0+60x30'}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="nezha",instance="n2",le="+Inf"}', values: '0+60x30'}
      - {series: 'nezha_raft_pending_commit_seconds{instance="n1"}', values: '0+60x30'}
      - {series: 'nezha_raft_pending_commit_seconds{instance="n2"}', values: '1x30'}
      - {series: 'nezha_raft_member_lag_entries{instance="n3",member="n1"}', values: '200000x30'}
      - {series: 'nezha_raft_member_lag_entries{instance="n3",member="n2"}', values: '10x30'}
      - {series: 'grpc_server_handled_total{job="nezha",instance="n1",grpc_code="OK"}', values: '0+80x30'}
      - {series: 'grpc_server_handled_total{job="nezha",instance="n1",grpc_code="Unavailable"}', values: '0+20x30'}
      - {series: 'grpc_server_handled_total{job="nezha",instance="n2",grpc_code="OK"}', values: '0+100x30'}
      - series: 'grpc_server_handled_total{job="nezha",instance="n2",grpc_service="nezha.v1.MaintenanceService",grpc_code="Unavailable"}'
        values: '0+20x30'
    alert_rule_test:
      - eval_time: 20m
        alertname: NezhaMemberDown
        exp_alerts:
          - exp_labels: {severity: warning, job: nezha, instance: n1}
            exp_annotations: {summary: "n1 does not respond"}
      - eval_time: 20m
        alertname: NezhaNoLeader
        exp_alerts:
          - exp_labels: {severity: critical, job: nezha, instance: n1}
            exp_annotations: {summary: "n1 knows no leader, and serves neither writes nor linearizable reads"}
      - eval_time: 20m
        alertname: NezhaManyLeaderChanges
        exp_alerts:
          - exp_labels: {severity: warning, job: nezha, instance: n1}
            exp_annotations: {summary: "n1 saw 15 leader changes in 15 minutes"}
      - eval_time: 20m
        alertname: NezhaCorruptFiles
        exp_alerts:
          - exp_labels: {severity: critical, instance: n1}
            exp_annotations: {summary: "n1 has 1 corrupt files"}
      - eval_time: 20m
        alertname: NezhaCertificateExpires
        exp_alerts:
          - exp_labels: {severity: warning, instance: n1, port: peer}
            exp_annotations: {summary: "The certificate of the peer port of n1 expires within 30 days"}
      - eval_time: 20m
        alertname: NezhaInconsistentReplica
        exp_alerts:
          - exp_labels: {severity: critical, instance: n1}
            exp_annotations: {summary: "The keys of n1 differ from those of the majority"}
      - eval_time: 20m
        alertname: NezhaReplicasDisagree
        exp_alerts:
          - exp_labels: {severity: critical, instance: n3}
            exp_annotations: {summary: "The keys of n3 differ from others, and no majority shows which are correct; keep all data"}
      - eval_time: 20m
        alertname: NezhaDiskAlmostFull
        exp_alerts:
          - exp_labels: {severity: warning, instance: n1}
            exp_annotations: {summary: "n1 will soon reject writes for lack of disk space"}
          - exp_labels: {severity: warning, instance: n3}
            exp_annotations: {summary: "n3 will soon reject writes for lack of disk space"}
      - eval_time: 20m
        alertname: NezhaWritesRejected
        exp_alerts:
          - exp_labels: {severity: critical, instance: n1, action: rejected}
            exp_annotations: {summary: "n1 rejects writes for lack of space"}
      - eval_time: 20m
        alertname: NezhaSlowDisk
        exp_alerts:
          - exp_labels: {severity: warning, job: nezha, instance: n1}
            exp_annotations: {summary: "1 % of the log writes on n1 take more than 0.991 s"}
      - eval_time: 20m
        alertname: NezhaSlowCommits
        exp_alerts:
          - exp_labels: {severity: critical, instance: n1}
            exp_annotations: {summary: "Writes wait: the oldest log entry on n1 has waited 1200 s for its commit"}
      - eval_time: 20m
        alertname: NezhaPeerUnreachable
        exp_alerts:
          - exp_labels: {severity: warning, instance: n1, peer: n3, cause: tls}
            exp_annotations: {summary: "n1 cannot call n3: tls"}
      - eval_time: 20m
        alertname: NezhaMemberLags
        exp_alerts:
          - exp_labels: {severity: warning, instance: n3, member: n1}
            exp_annotations: {summary: "n1 lacks 200000 log entries"}
      - eval_time: 20m
        alertname: NezhaFailingRequests
        exp_alerts:
          - exp_labels: {severity: warning, instance: n1}
            exp_annotations: {summary: "20% of the requests to n1 fail"}

  - interval: 1m
    input_series:
      # The continuous backup ends after a minute.
      - {series: 'etcd_server_is_leader{instance="n1"}', values: '1x1600'}
      - {series: 'nezha_backup_timestamp_seconds{instance="n1",kind="continuous"}', values: '60x1600'}
      # It continues, and a single backup is old.
      - {series: 'etcd_server_is_leader{instance="n2"}', values: '1x1600'}
      - {series: 'nezha_backup_timestamp_seconds{instance="n2",kind="continuous"}', values: '0+60x1600'}
      - {series: 'nezha_backup_timestamp_seconds{instance="n2",kind="single"}', values: '60x1600'}
      # A lagging follower.
      - {series: 'etcd_server_is_leader{instance="n3"}', values: '0x1600'}
      - {series: 'nezha_backup_timestamp_seconds{instance="n3",kind="continuous"}', values: '60x1600'}
      # Single backups replace the continuous one.
      - {series: 'etcd_server_is_leader{instance="n4"}', values: '1x1600'}
      - {series: 'nezha_backup_timestamp_seconds{instance="n4",kind="continuous"}', values: '0+60x30 1800x1570'}
      - {series: 'nezha_backup_timestamp_seconds{instance="n4",kind="single"}', values: '0+60x1600'}
    alert_rule_test:
      - {eval_time: 6m, alertname: NezhaBackupLags, exp_alerts: []}
      - eval_time: 8m
        alertname: NezhaBackupLags
        exp_alerts:
          - exp_labels: {severity: warning, instance: n1, kind: continuous}
            exp_annotations: {summary: "The continuous backup of the cluster of n1 is 7m 0s behind"}
      - {eval_time: 25h, alertname: NezhaBackupLags, exp_alerts: []}
      - {eval_time: 25h, alertname: NezhaBackupTooOld, exp_alerts: []}
      - eval_time: 26h
        alertname: NezhaBackupTooOld
        exp_alerts:
          - exp_labels: {severity: critical, instance: n1}
            exp_annotations: {summary: "The newest backup of the cluster of n1 is 1d 1h 59m 0s old"}
