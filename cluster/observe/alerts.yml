# Alert rules for Prometheus. After a change: promtool test rules alerts_test.yml
# Each `runbook` is a section of the manual, given as a path in the source tree.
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
          runbook: docs/operate/troubleshooting.md#no-leader

      - alert: RaftkvMemberAway
        expr: |
          up{job=~"raftkv.*"} == 0
          or (etcd_server_has_leader{job=~"raftkv.*"} == 0 and on (job) etcd_server_has_leader == 1)
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is down or cut off from the leader. Run raftkv status."
          runbook: docs/operate/troubleshooting.md#a-member-is-away

      - alert: RaftkvSlowDisk
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job=~"raftkv.*"}[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "More than 1 % of the syncs of {{ $labels.instance }} take over 100 ms. Check its disk."
          runbook: docs/operate/troubleshooting.md#a-disk-is-slow

      - alert: RaftkvDatabaseFull
        # A healthy node drops old history at seven eighths of the quota, so a lower threshold would fire for nothing.
        expr: etcd_mvcc_db_total_size_in_use_in_bytes{job=~"raftkv.*"} / etcd_server_quota_backend_bytes > 0.95
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its quota. Delete keys or raise it."
          runbook: docs/operate/troubleshooting.md#out-of-space

      - alert: RaftkvLostWrites
        expr: max by (job) (raftkv_alarm{job=~"raftkv.*", alarm="LOST_WRITES"}) == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} lacks writes that a member had committed. Run raftkv alarm list."
          runbook: docs/operate/troubleshooting.md#lost-writes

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
          runbook: docs/operate/troubleshooting.md#requests-time-out

      - alert: RaftkvHighFailureRate
        expr: job:raftkv_errors:increase5m / sum by (job) (job_code:raftkv_calls:increase5m) > 0.05
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the calls to {{ $labels.job }} fail. Run raftkv status."
          runbook: docs/operate/troubleshooting.md#requests-time-out

      # Not by condition, because a node may alternate between reasons for not serving.
      - alert: RaftkvNotReady
        expr: raftkv_serving{job=~"raftkv.*"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has not served for 5 minutes. Run raftkv status."
          runbook: docs/operate/troubleshooting.md#a-node-is-not-ready

      # The remaining rules follow the table in raftkv/common/conditions.py. What concerns the whole cluster, or is
      # reported by whichever node leads, is one alert per job.
      - alert: RaftkvNoSpace
        expr: max by (job) (raftkv_condition{job=~"raftkv.*", condition="nospace"}) == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }}: The NOSPACE alarm is active, so the cluster refuses writes that need space."
          runbook: docs/operate/troubleshooting.md#out-of-space

      - alert: RaftkvCorrupt
        expr: max by (job) (raftkv_condition{job=~"raftkv.*", condition="corrupt"}) == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }}: The CORRUPT alarm is active, because the members' data differs."
          runbook: docs/operate/troubleshooting.md#replicas-differ

      - alert: RaftkvNoQuorum
        expr: raftkv_condition{job=~"raftkv.*", condition="no_quorum"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: The leader hears from too few followers to commit writes."
          runbook: docs/operate/troubleshooting.md#no-leader

      - alert: RaftkvWritesStopped
        expr: raftkv_condition{job=~"raftkv.*", condition="writes_stopped"} == 1
        for: 10s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: Writes have stopped, because too few members store the leader's entries."
          runbook: docs/operate/troubleshooting.md#requests-time-out

      - alert: RaftkvLeaderUnreachable
        expr: raftkv_condition{job=~"raftkv.*", condition="leader_unreachable"} == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: The node hears the leader, but gets no replies from it."
          runbook: docs/operate/troubleshooting.md#a-member-is-away

      - alert: RaftkvNotCatchingUp
        expr: raftkv_condition{job=~"raftkv.*", condition="not_catching_up"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: The entries that the node lacks arrive too slowly or not at all."
          runbook: docs/operate/troubleshooting.md#a-follower-is-behind

      - alert: RaftkvDiskStalled
        expr: raftkv_condition{job=~"raftkv.*", condition="disk_stalled"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: A write to the node's log does not finish."
          runbook: docs/operate/troubleshooting.md#a-disk-is-slow

      - alert: RaftkvStoreNotOnRecord
        expr: raftkv_condition{job=~"raftkv.*", condition="store_not_on_record"} == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: The data directory is new, copied or rolled back, so it has no vote."
          runbook: docs/operate/troubleshooting.md#a-member-has-no-vote

      - alert: RaftkvReplicaDiffers
        expr: raftkv_condition{job=~"raftkv.*", condition="replica_differs"} == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: The node's data differs from that of the majority."
          runbook: docs/operate/troubleshooting.md#replicas-differ

      - alert: RaftkvAnotherHistory
        expr: raftkv_condition{job=~"raftkv.*", condition="another_history"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: The node's data comes from another bootstrap, restore or recovery."
          runbook: docs/operate/troubleshooting.md#a-node-has-other-data

      - alert: RaftkvAheadOfCluster
        expr: raftkv_condition{job=~"raftkv.*", condition="ahead_of_cluster"} == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: The node has committed writes that the cluster lacks."
          runbook: docs/operate/troubleshooting.md#lost-writes

      - alert: RaftkvNotAMember
        expr: raftkv_condition{job=~"raftkv.*", condition="not_a_member"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: The node was removed from the cluster, or was never added."
          runbook: docs/operate/troubleshooting.md#a-node-has-other-data

      - alert: RaftkvElectionWithheld
        expr: raftkv_condition{job=~"raftkv.*", condition="election_withheld"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: The node withholds its vote, because it lacks committed log entries."
          runbook: docs/operate/troubleshooting.md#no-leader

      - alert: RaftkvReplicasDisagree
        expr: max by (job) (raftkv_condition{job=~"raftkv.*", condition="replicas_disagree"}) == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }}: The members' data differs, and no majority agrees on it."
          runbook: docs/operate/troubleshooting.md#replicas-differ

      - alert: RaftkvDiskFull
        expr: raftkv_condition{job=~"raftkv.*", condition="disk_full"} == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: The node's disk is full, so writes depend on a majority of the others."
          runbook: docs/operate/troubleshooting.md#out-of-space

      - alert: RaftkvDiskLow
        expr: raftkv_condition{job=~"raftkv.*", condition="disk_low"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: The node's disk is running out of space."
          runbook: docs/operate/troubleshooting.md#out-of-space

      - alert: RaftkvLearner
        expr: raftkv_condition{job=~"raftkv.*", condition="learner"} == 1
        for: 60m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: The node is a learner, which has no vote."
          runbook: docs/operate/troubleshooting.md#a-member-has-no-vote

      - alert: RaftkvMemberUnreachable
        # For a member that Prometheus does not scrape, or that still hears the leader.
        expr: |
          max by (job) (raftkv_condition{job=~"raftkv.*", condition="member_unreachable"}) == 1
          unless on (job) ALERTS{alertname="RaftkvMemberAway"}
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: The leader gets no replies from a member."
          runbook: docs/operate/troubleshooting.md#a-member-is-away

      - alert: RaftkvFollowerBehind
        expr: max by (job) (raftkv_condition{job=~"raftkv.*", condition="follower_behind"}) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: A follower is far behind the leader."
          runbook: docs/operate/troubleshooting.md#a-follower-is-behind

      - alert: RaftkvMixedVersions
        # Nodes notice only versions that differ in their features.
        expr: |
          max by (job) (raftkv_condition{job=~"raftkv.*", condition="mixed_versions"}) == 1
          or count by (job) (count by (job, version) (raftkv_node_info{job=~"raftkv.*"})) > 1
        for: 60m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: The members run different versions, so the newer features are unavailable."
          runbook: docs/operate/troubleshooting.md#an-upgrade-is-unfinished

      - alert: RaftkvCertificateExpiring
        expr: raftkv_condition{job=~"raftkv.*", condition="certificate_expiring"} == 1
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: A certificate expires soon."
          runbook: docs/operate/troubleshooting.md#a-certificate-needs-replacing

      - alert: RaftkvCertificateExpired
        expr: raftkv_condition{job=~"raftkv.*", condition="certificate_expired"} == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: A certificate has expired, so new connections fail."
          runbook: docs/operate/troubleshooting.md#a-certificate-needs-replacing

      - alert: RaftkvClientCertificateExpiring
        expr: raftkv_condition{job=~"raftkv.*", condition="client_certificate_expiring"} == 1
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: A client uses a certificate that expires soon."
          runbook: docs/operate/troubleshooting.md#a-certificate-needs-replacing

      - alert: RaftkvClientCertificateExpired
        expr: raftkv_condition{job=~"raftkv.*", condition="client_certificate_expired"} == 1
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: A client's certificate has expired, so it cannot connect again."
          runbook: docs/operate/troubleshooting.md#a-certificate-needs-replacing

      - alert: RaftkvCertificateUnusable
        expr: raftkv_condition{job=~"raftkv.*", condition="certificate_unusable"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: The node cannot load its changed TLS files, and may not start with them."
          runbook: docs/operate/troubleshooting.md#a-certificate-needs-replacing

      - alert: RaftkvConnectionsFull
        expr: raftkv_condition{job=~"raftkv.*", condition="connections_full"} == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: The node has as many clients as its open-file limit allows, and refuses more."
          runbook: docs/operate/troubleshooting.md#clients-cannot-connect

      - alert: RaftkvBackupOverdue
        expr: raftkv_condition{job=~"raftkv.*", condition="backup_overdue"} == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: No backup has been taken from the node within --backup-max-age."
          runbook: docs/operate/troubleshooting.md#backups-have-stopped

      - alert: RaftkvRejoinedAfterDamage
        expr: raftkv_condition{job=~"raftkv.*", condition="rejoined_after_damage"} == 1
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: The node's files were damaged, so it has set them aside and rejoined."
          runbook: docs/operate/troubleshooting.md#a-node-cannot-run-because-of-damage

      - alert: RaftkvReplicaDamaged
        expr: raftkv_condition{job=~"raftkv.*", condition="replica_damaged"} == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: The node's data is damaged, so it cannot provide snapshots or backups."
          runbook: docs/operate/troubleshooting.md#stored-data-is-damaged

      - alert: RaftkvScrubOverdue
        expr: raftkv_condition{job=~"raftkv.*", condition="scrub_overdue"} == 1
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: The node has not finished a check of its stored data for three hours."
          runbook: docs/operate/troubleshooting.md#the-scrub-has-stopped

      - alert: RaftkvQuotaFilling
        # A node that has just joined has no forecast yet, so one node is enough.
        expr: |
          min by (job) (
            raftkv_quota_full_timestamp_seconds
            and on (job, instance) raftkv_condition{job=~"raftkv.*", condition="quota_filling"} == 1
          )
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} will reach its quota at about {{ $value | humanizeTimestamp }}. Run raftkv doctor."
          runbook: docs/operate/troubleshooting.md#the-data-keeps-growing
