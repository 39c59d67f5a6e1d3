# Alert rules for Prometheus. After a change: promtool test rules alerts_test.yml
groups:
  - name: raftkv
    rules:
      - alert: RaftkvNoLeader
        # A node that does not answer counts as one without a leader, so this also fires when all nodes are down.
        expr: max by (job) (etcd_server_has_leader{job=~"raftkv.*"} or up{job=~"raftkv.*"} * 0) == 0
        for: 10s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has no leader and takes no writes. Bring a majority of its nodes back."

      - alert: RaftkvMemberAway
        expr: |
          up{job=~"raftkv.*"} == 0
          or (etcd_server_has_leader{job=~"raftkv.*"} == 0 and on (job) etcd_server_has_leader == 1)
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is down or cut off from the leader. Run raftkv status."

      - alert: RaftkvSlowDisk
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job=~"raftkv.*"}[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "More than 1 % of the syncs of {{ $labels.instance }} take over 100 ms. Check its disk."

      - alert: RaftkvDatabaseFull
        # A healthy node drops old history at seven eighths of the quota, so a lower threshold would fire for nothing.
        expr: etcd_mvcc_db_total_size_in_use_in_bytes{job=~"raftkv.*"} / etcd_server_quota_backend_bytes > 0.95
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its quota. Delete keys or raise it."

      - alert: RaftkvLostWrites
        expr: max by (job) (raftkv_alarm{job=~"raftkv.*", alarm="LOST_WRITES"}) == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} lacks writes that a member had committed. Run raftkv alarm list."

      # A series may begin with the first calls that end with its code. increase() misses those, so a series that is
      # new on a node that was scraped before counts with its whole value.
      - record: job_code:raftkv_calls:increase5m
        expr: |
          sum by (job, grpc_code) (
            (grpc_server_handled_total{job=~"raftkv.*"} unless grpc_server_handled_total offset 5m)
              and on (job, instance) up offset 5m == 1
            or increase(grpc_server_handled_total{job=~"raftkv.*"}[5m])
          )

      # The codes for which the cluster is at fault. The others answer a wrong request, or a caller beyond its limits.
      - record: job:raftkv_errors:increase5m
        expr: |
          sum by (job) (
            job_code:raftkv_calls:increase5m{grpc_code=~"Unavailable|DeadlineExceeded|Internal|DataLoss|Unknown"}
          )

      - alert: RaftkvManyErrors
        expr: job:raftkv_errors:increase5m > 10
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "More than 10 calls to {{ $labels.job }} failed in 5 minutes. Read the logs of its nodes."

      - alert: RaftkvHighFailureRate
        expr: job:raftkv_errors:increase5m / sum by (job) (job_code:raftkv_calls:increase5m) > 0.05
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the calls to {{ $labels.job }} fail. Run raftkv status."
