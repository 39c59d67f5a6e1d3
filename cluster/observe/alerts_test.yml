# Each alert fires when it should, not sooner, and not just below its threshold: promtool test rules alerts_test.yml
# tests/compat/test_alerts.py tries the rules about conditions on the metrics of real nodes.
rule_files: [alerts.yml]
evaluation_interval: 5s

tests:
  - name: an election is no alert, a lost majority is
    interval: 5s
    input_series:
      - {series: 'up{job="raftkv", instance="a"}', values: 1+0x40}
      - {series: 'etcd_server_has_leader{job="raftkv", instance="a"}', values: 1 0 1 1 0+0x20 1+0x10}
      - {series: 'etcd_server_has_leader{job="raftkv-other", instance="b"}', values: 1+0x40}
      - {series: 'etcd_server_has_leader{job="etcd", instance="c"}', values: 0+0x40}
    alert_rule_test:
      - {alertname: RaftkvNoLeader, eval_time: 5s}
      - {alertname: RaftkvNoLeader, eval_time: 25s}
      - alertname: RaftkvNoLeader
        eval_time: 30s
        exp_alerts: &no_leader
          - exp_labels: {job: raftkv, severity: critical}
            exp_annotations:
              summary: raftkv has no leader and takes no writes. Bring a majority of its nodes back.
              runbook: docs/operate/troubleshooting.md#no-leader
      - {alertname: RaftkvMemberAway, eval_time: 2m}
      - {alertname: RaftkvNoLeader, eval_time: 2m5s}

  - name: all nodes are down
    interval: 5s
    input_series:
      - {series: 'up{job="raftkv", instance="a"}', values: 1 0+0x10}
      - {series: 'etcd_server_has_leader{job="raftkv", instance="a"}', values: 1 stale}
    alert_rule_test:
      - {alertname: RaftkvNoLeader, eval_time: 15s, exp_alerts: *no_leader}

  - name: one member is down and one is cut off
    interval: 1m
    input_series:
      - {series: 'up{job="raftkv", instance="a"}', values: 1 0 0}
      - {series: 'etcd_server_has_leader{job="raftkv", instance="b"}', values: 1 0 0}
      - {series: 'etcd_server_has_leader{job="raftkv", instance="c"}', values: 1 1 1}
    alert_rule_test:
      - {alertname: RaftkvMemberAway, eval_time: 1m55s}
      - {alertname: RaftkvNoLeader, eval_time: 2m}
      - alertname: RaftkvMemberAway
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: raftkv, instance: a, severity: warning}
            exp_annotations:
              summary: a is down or cut off from the leader. Run raftkv status.
              runbook: docs/operate/troubleshooting.md#a-member-is-away
          - exp_labels: {job: raftkv, instance: b, severity: warning}
            exp_annotations:
              summary: b is down or cut off from the leader. Run raftkv status.
              runbook: docs/operate/troubleshooting.md#a-member-is-away

  - name: 2 % of the syncs of a are slow, and 0.5 % of those of b
    interval: 1m
    input_series:
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="raftkv", instance="a", le="0.064"}', values: 0+980x12}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="raftkv", instance="a", le="0.256"}', values: 0+1000x12}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="raftkv", instance="a", le="+Inf"}', values: 0+1000x12}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="raftkv", instance="b", le="0.064"}', values: 0+995x12}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="raftkv", instance="b", le="0.256"}', values: 0+1000x12}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="raftkv", instance="b", le="+Inf"}', values: 0+1000x12}
    alert_rule_test:
      - {alertname: RaftkvSlowDisk, eval_time: 10m}
      - alertname: RaftkvSlowDisk
        eval_time: 11m
        exp_alerts:
          - exp_labels: {job: raftkv, instance: a, severity: warning}
            exp_annotations:
              summary: More than 1 % of the syncs of a take over 100 ms. Check its disk.
              runbook: docs/operate/troubleshooting.md#a-disk-is-slow

  - name: the database fills
    interval: 1m
    input_series:
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="raftkv", instance="a"}', values: 88 95 95 96 97}
      - {series: 'etcd_server_quota_backend_bytes{job="raftkv", instance="a"}', values: 100+0x4}
    alert_rule_test:
      - {alertname: RaftkvDatabaseFull, eval_time: 3m55s}
      - alertname: RaftkvDatabaseFull
        eval_time: 4m
        exp_alerts:
          - exp_labels: {job: raftkv, instance: a, severity: critical}
            exp_annotations:
              summary: a uses 97% of its quota. Delete keys or raise it.
              runbook: docs/operate/troubleshooting.md#out-of-space

  - name: growth is one alert for the cluster, with the earliest date of a node that warns
    interval: 5m
    input_series:
      - {series: 'raftkv_condition{job="raftkv", instance="a", condition="quota_filling"}', values: 0 1 1 1}
      - {series: 'raftkv_condition{job="raftkv", instance="b", condition="quota_filling"}', values: 0 1 1 1}
      - {series: 'raftkv_quota_full_timestamp_seconds{job="raftkv", instance="a"}', values: 864000+0x3}
      - {series: 'raftkv_quota_full_timestamp_seconds{job="raftkv", instance="b"}', values: 950400+0x3}
    alert_rule_test:
      - {alertname: RaftkvQuotaFilling, eval_time: 14m}
      - alertname: RaftkvQuotaFilling
        eval_time: 15m
        exp_alerts:
          - exp_labels: {job: raftkv, severity: warning}
            exp_annotations:
              summary: raftkv will reach its quota at about 1970-01-11 00:00:00 +0000 UTC. Run raftkv doctor.
              runbook: docs/operate/troubleshooting.md#the-data-keeps-growing

  - name: lost writes are one alert for the cluster, until the alarm is cleared
    interval: 1m
    input_series:
      - {series: 'raftkv_alarm{job="raftkv", instance="a", alarm="LOST_WRITES"}', values: 0 1 0}
      - {series: 'raftkv_alarm{job="raftkv", instance="b", alarm="LOST_WRITES"}', values: 0 1 0}
      - {series: 'raftkv_alarm{job="raftkv", instance="a", alarm="NOSPACE"}', values: 1 1 1}
    alert_rule_test:
      - {alertname: RaftkvLostWrites, eval_time: 55s}
      - alertname: RaftkvLostWrites
        eval_time: 1m
        exp_alerts:
          - exp_labels: {job: raftkv, severity: critical}
            exp_annotations:
              summary: raftkv lacks writes that a member had committed. Run raftkv alarm list.
              runbook: docs/operate/troubleshooting.md#lost-writes
      - {alertname: RaftkvLostWrites, eval_time: 2m}

  - name: the first errors come all at once, 11 in one cluster and 10 in the other
    interval: 1m
    input_series:
      - {series: 'up{job="raftkv", instance="a"}', values: 1+0x20}
      - {series: 'grpc_server_handled_total{job="raftkv", instance="a", grpc_code="Unavailable"}', values: _x10 6+0x10}
      - {series: 'grpc_server_handled_total{job="raftkv", instance="a", grpc_code="Internal"}', values: _x10 5+0x10}
      - {series: 'up{job="raftkv-2", instance="b"}', values: 1+0x20}
      - {series: 'grpc_server_handled_total{job="raftkv-2", instance="b", grpc_code="Internal"}', values: _x10 10+0x10}
      - {series: 'grpc_server_handled_total{job="raftkv-2", instance="b", grpc_code="NotFound"}', values: 0+99x20}
    alert_rule_test:
      - {alertname: RaftkvManyErrors, eval_time: 11m55s}
      - alertname: RaftkvManyErrors
        eval_time: 12m
        exp_alerts:
          - exp_labels: {job: raftkv, severity: warning}
            exp_annotations:
              summary: More than 10 calls to raftkv failed in 5 minutes. Read the logs of its nodes.
              runbook: docs/operate/troubleshooting.md#requests-time-out
      - {alertname: RaftkvManyErrors, eval_time: 16m}

  - name: errors from before the first scrape do not count
    interval: 1m
    input_series:
      - {series: 'up{job="raftkv", instance="a"}', values: 1+0x5}
      - {series: 'grpc_server_handled_total{job="raftkv", instance="a", grpc_code="Unavailable"}', values: 500+0x5}
    alert_rule_test:
      - {alertname: RaftkvManyErrors, eval_time: 4m}
      - {alertname: RaftkvHighFailureRate, eval_time: 4m}

  - name: 6 % of the calls fail in one cluster, and 4 % in the other
    interval: 1m
    input_series:
      - {series: 'grpc_server_handled_total{job="raftkv", instance="a", grpc_code="OK"}', values: 0+94x5}
      - {series: 'grpc_server_handled_total{job="raftkv", instance="a", grpc_code="Unavailable"}', values: 0+6x5}
      - {series: 'grpc_server_handled_total{job="raftkv-2", instance="b", grpc_code="OK"}', values: 0+96x5}
      - {series: 'grpc_server_handled_total{job="raftkv-2", instance="b", grpc_code="Unavailable"}', values: 0+4x5}
    alert_rule_test:
      - {alertname: RaftkvHighFailureRate, eval_time: 2m55s}
      - alertname: RaftkvHighFailureRate
        eval_time: 3m
        exp_alerts:
          - exp_labels: {job: raftkv, severity: critical}
            exp_annotations:
              summary: 6% of the calls to raftkv fail. Run raftkv status.
              runbook: docs/operate/troubleshooting.md#requests-time-out

  - name: an upgrade between versions with the same features is left unfinished
    interval: 1m
    input_series:
      - {series: 'raftkv_node_info{job="raftkv", instance="a", version="1.0.0"}', values: 1+0x60}
      - {series: 'raftkv_node_info{job="raftkv", instance="b", version="1.0.1"}', values: 1+0x60}
    alert_rule_test:
      - {alertname: RaftkvMixedVersions, eval_time: 59m}
      - alertname: RaftkvMixedVersions
        eval_time: 60m
        exp_alerts:
          - exp_labels: {job: raftkv, severity: warning}
            exp_annotations:
              summary: "raftkv: The members run different versions, so the newer features are unavailable."
              runbook: docs/operate/troubleshooting.md#an-upgrade-is-unfinished
