# RaftMQ alerts. Each has a runbook in docs/runbooks.md and a test in alerts_test.yml.
#
# The thresholds assume the defaults: three nodes, and an election within two seconds. The `for`
# durations are long enough that a rolling restart triggers no alert. Only the leader reports the
# metrics for consumer lag, followers, timers and half messages.
groups:
  - name: raftmq-group
    rules:
      - alert: RaftmqNoLeader
        expr: sum by (cluster, node_id) (max by (cluster, node_id, member_id) (raftmq_raft_is_leader)) == 0
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "Broker group {{ $labels.node_id }} has no leader and cannot serve sends or receives."
          runbook: docs/runbooks.md#raftmqnoleader
      - alert: RaftmqTwoLeaders
        expr: sum by (cluster, node_id) (max by (cluster, node_id, member_id) (raftmq_raft_is_leader)) > 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "More than one node of broker group {{ $labels.node_id }} claims to be the leader."
          runbook: docs/runbooks.md#raftmqtwoleaders
      - alert: RaftmqMemberMissing
        # The second condition covers a node that Prometheus can reach but the leader cannot.
        expr: |
          count by (cluster, node_id) (max by (cluster, node_id, member_id) (raftmq_raft_term))
            < max by (cluster, node_id) (raftmq_raft_voters)
          or max by (cluster, node_id) (raftmq_raft_failures_survivable + floor(raftmq_raft_voters / 2) + 1)
            < max by (cluster, node_id) (raftmq_raft_voters)
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Only {{ $value }} members of broker group {{ $labels.node_id }} are reachable; one more failure may cost it its quorum."
          runbook: docs/runbooks.md#raftmqmembermissing
      - alert: RaftmqGroupMissing
        # Drained groups are excluded, because they may be removed on purpose.
        expr: |
          group by (cluster, node_id) (last_over_time(raftmq_raft_term[1d]))
          unless on (cluster, node_id) raftmq_raft_term
          unless on (cluster, node_id) last_over_time(raftmq_draining[1d]) == 1
          or absent_over_time(raftmq_raft_term[1d])
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ with $labels.node_id }}No node of broker group {{ . }} is scraped any more.{{ else }}No broker is scraped at all.{{ end }}"
          runbook: docs/runbooks.md#raftmqgroupmissing
      - alert: RaftmqMemberLagging
        expr: max by (cluster, node_id, follower_id) (raftmq_raft_follower_lag) > 10000
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.follower_id }} of group {{ $labels.node_id }} is {{ $value }} log entries behind its leader."
          runbook: docs/runbooks.md#raftmqmemberlagging
      - alert: RaftmqApplyBehind
        expr: max by (cluster, node_id, member_id) (raftmq_raft_commit_index - raftmq_raft_applied_index) > 10000
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.member_id }} of group {{ $labels.node_id }} has {{ $value }} committed entries that are not applied yet."
          runbook: docs/runbooks.md#raftmqapplybehind
      - alert: RaftmqLeaderFlapping
        expr: max by (cluster, node_id) (max_over_time(raftmq_raft_term[10m]) - min_over_time(raftmq_raft_term[10m])) > 5
        labels: {severity: warning}
        annotations:
          summary: "Group {{ $labels.node_id }} had {{ $value }} elections in ten minutes."
          runbook: docs/runbooks.md#raftmqleaderflapping
      - alert: RaftmqNodeInTrouble
        expr: max by (cluster, node_id, member_id) (raftmq_healthy) == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.member_id }} of group {{ $labels.node_id }} is unhealthy."
          runbook: docs/runbooks.md#raftmqnodeintrouble
      - alert: RaftmqRestartLoop
        expr: max by (cluster, node_id, member_id) (resets(raftmq_uptime_seconds[15m])) >= 3
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.member_id }} of group {{ $labels.node_id }} restarted {{ $value }} times in 15 minutes."
          runbook: docs/runbooks.md#raftmqrestartloop
      - alert: RaftmqClockSkew
        expr: max by (cluster, node_id, member_id) (abs(timestamp(raftmq_clock_seconds) - raftmq_clock_seconds)) > 5
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The clock of node {{ $labels.member_id }} of group {{ $labels.node_id }} differs from the Prometheus clock by {{ $value | printf \"%.0f\" }} s."
          runbook: docs/runbooks.md#raftmqclockskew
      - alert: RaftmqVersionSkew
        expr: count by (cluster) (count by (cluster, version) (raftmq_build_info)) > 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The brokers of cluster {{ $labels.cluster }} have been running {{ $value }} different versions for an hour."
          runbook: docs/runbooks.md#raftmqversionskew
      - alert: RaftmqFlushAsync
        expr: min by (cluster, node_id, member_id) (raftmq_flush_sync) == 0
        for: 1m
        labels: {severity: info}
        annotations:
          summary: "Node {{ $labels.member_id }} of group {{ $labels.node_id }} acknowledges messages before flushing them to disk."
          runbook: docs/runbooks.md#raftmqflushasync
      - alert: RaftmqBackupOld
        expr: min by (cluster, node_id) (raftmq_backup_age_seconds) > 2 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The newest backup of broker group {{ $labels.node_id }} is {{ $value | humanizeDuration }} old."
          runbook: docs/runbooks.md#raftmqbackupold
  - name: raftmq-certificates
    rules:
      - alert: RaftmqCertificateExpires
        expr: min by (job, instance, file) (raftmq_certificate_expiry_seconds) - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the certificate in {{ $labels.file }} expires in {{ $value | humanizeDuration }}."
          runbook: docs/runbooks.md#raftmqcertificateexpires
  - name: raftmq-disk
    rules:
      - alert: RaftmqFlushSlow
        expr: histogram_quantile(0.99, sum by (le, job, instance) (rate(raftmq_log_flush_seconds_bucket[5m]))) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the p99 flush latency is {{ $value | printf \"%.2f\" }} s, which delays sends."
          runbook: docs/runbooks.md#raftmqflushslow
      - alert: RaftmqDiskStall
        expr: max by (job, instance) (raftmq_log_oldest_unflushed_seconds) > 1 or sum by (job, instance) (increase(raftmq_disk_stalls_total[5m])) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }}: commit log writes are stalled on the disk."
          runbook: docs/runbooks.md#raftmqdiskstall
      - alert: RaftmqDiskFull
        expr: min by (cluster, node_id, member_id) (raftmq_disk_free_bytes / (raftmq_disk_reserve_bytes > 0)) < 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The disk of node {{ $labels.member_id }} of group {{ $labels.node_id }} is nearly full; sends are being rejected or soon will be."
          runbook: docs/runbooks.md#raftmqdiskfull
      - alert: RaftmqDiskFillsUp
        expr: |
          min by (cluster, node_id, member_id) (
            (raftmq_disk_free_bytes - raftmq_disk_reserve_bytes > 0)
            / clamp_min(-deriv(raftmq_disk_free_bytes[1h]), 1) / 3600
          ) < 24
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "At the current rate, the disk of node {{ $labels.member_id }} of group {{ $labels.node_id }} will be nearly full in {{ $value | printf \"%.0f\" }} hours, and sends will be rejected."
          runbook: docs/runbooks.md#raftmqdiskfillsup
      - alert: RaftmqLogDamaged
        # Corruption is often detected at startup. If the process has a new address, its series
        # starts above zero and increase() misses it.
        expr: |
          sum by (job, instance) (increase(raftmq_log_damaged_segments_total[1h])) > 0
          or sum by (job, instance) (increase(raftmq_log_lost_total[1h])) > 0
          or sum by (job, instance) (
            raftmq_log_damaged_segments_total + raftmq_log_lost_total unless raftmq_log_lost_total offset 1h
          ) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} detected corruption in its commit log, and repairs it if the group has other nodes."
          runbook: docs/runbooks.md#raftmqlogdamaged
      - alert: RaftmqStateDiffers
        # The counter catches a rebuild that starts and finishes between two scrapes.
        expr: |
          max by (job, instance) (raftmq_state_differs) > 0
          or sum by (job, instance) (increase(raftmq_state_rebuilds_total[1h])) > 0
        labels: {severity: critical}
        annotations:
          summary: "The state store of {{ $labels.instance }} has diverged from its peers, or was rebuilt."
          runbook: docs/runbooks.md#raftmqstatediffers
      - alert: RaftmqUnreadableMessages
        expr: sum by (job, instance) (increase(raftmq_unreadable_messages_total[10m])) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} failed to read stored messages."
          runbook: docs/runbooks.md#raftmqunreadablemessages
  - name: raftmq-messages
    rules:
      - alert: RaftmqConsumerLagGrowing
        expr: max by (cluster, node_id, consumer_group, topic) (rocketmq_consumer_lag_messages > 1000 and deriv(rocketmq_consumer_lag_messages[10m]) > 0)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The lag of consumer group {{ $labels.consumer_group }} on topic {{ $labels.topic }} is growing: {{ $value }} messages."
          runbook: docs/runbooks.md#raftmqconsumerlaggrowing
      - alert: RaftmqConsumerStuck
        expr: max by (cluster, node_id, consumer_group, topic) (rocketmq_consumer_lag_latency_milliseconds) > 3600e3
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Consumer group {{ $labels.consumer_group }} has not acknowledged the oldest message of topic {{ $labels.topic }} for an hour."
          runbook: docs/runbooks.md#raftmqconsumerstuck
      - alert: RaftmqGroupWithoutConsumers
        expr: |
          max by (cluster, node_id, consumer_group, topic) (
            rocketmq_consumer_lag_messages and rocketmq_consumer_lag_latency_milliseconds > 60e3
          )
          unless on (cluster, node_id, consumer_group) rocketmq_consumer_connections
          unless on (cluster, node_id) raftmq_metrics_cut{metric="rocketmq_consumer_connections"} == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} messages of topic {{ $labels.topic }} are waiting for consumer group {{ $labels.consumer_group }}, which has no consumer."
          runbook: docs/runbooks.md#raftmqgroupwithoutconsumers
      - alert: RaftmqDeadLetters
        # The series starts with the first dead letter, which increase() misses.
        expr: |
          sum by (cluster, node_id, consumer_group, topic) (
            increase(rocketmq_send_to_dlq_messages_total[10m]) > 0
            or (rocketmq_send_to_dlq_messages_total unless rocketmq_send_to_dlq_messages_total offset 10m)
          ) > 0
        labels: {severity: warning}
        annotations:
          summary: "Consumer group {{ $labels.consumer_group }} dead-lettered messages of topic {{ $labels.topic }}."
          runbook: docs/runbooks.md#raftmqdeadletters
      - alert: RaftmqMessagesExpired
        expr: sum by (cluster, node_id, consumer_group, topic) (increase(raftmq_expired_unconsumed_messages_total[10m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "Messages of topic {{ $labels.topic }} expired before consumer group {{ $labels.consumer_group }} consumed them."
          runbook: docs/runbooks.md#raftmqmessagesexpired
      - alert: RaftmqTimersLate
        expr: max by (cluster, node_id) (raftmq_timer_late_seconds) > 5
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Delayed messages in broker group {{ $labels.node_id }} are {{ $value }} s overdue."
          runbook: docs/runbooks.md#raftmqtimerslate
      - alert: RaftmqHalfMessagesStuck
        expr: max by (cluster, node_id, topic) (raftmq_half_message_age_seconds) > 300
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A transaction on topic {{ $labels.topic }} has been unresolved for {{ $value }} s."
          runbook: docs/runbooks.md#raftmqhalfmessagesstuck
      - alert: RaftmqMetricsCut
        expr: max by (cluster, node_id, metric) (raftmq_metrics_cut) == 1
        for: 15m
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.metric }} of broker group {{ $labels.node_id }} has reached its series limit; alerts may miss some topics or consumer groups."
          runbook: docs/runbooks.md#raftmqmetricscut
  - name: raftmq-clients
    rules:
      # The fraction of sends that failed with a server-side error. It is absent while there are no
      # sends, because NaN would propagate to the average.
      - record: raftmq:failed_sends:ratio_rate5m
        expr: |
          (
            sum by (job) (rate(rocketmq_rpc_latency_milliseconds_count{request_code=~"send_message|send_batch_message", response_code=~"HA_NOT_AVAILABLE|INTERNAL.*|FORBIDDEN|service_not_available|error"}[5m]))
            or 0 * sum by (job) (rate(rocketmq_rpc_latency_milliseconds_count{request_code=~"send_message|send_batch_message"}[5m]))
          ) / (sum by (job) (rate(rocketmq_rpc_latency_milliseconds_count{request_code=~"send_message|send_batch_message"}[5m])) > 0)
      # The error budget is 0.1 % of the sends in 30 days. This burn rate exhausts it in two days.
      - alert: RaftmqErrorBudget
        expr: avg_over_time(raftmq:failed_sends:ratio_rate5m[1h]) > 0.0144 and raftmq:failed_sends:ratio_rate5m > 0.0144
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the sends to {{ $labels.job }} failed in the last hour."
          runbook: docs/runbooks.md#raftmqerrorbudget
      - alert: RaftmqRequestsRefused
        expr: sum by (job, instance, cause) (rate(raftmq_requests_refused_total{cause!~"send_rate|disk_full"}[5m])) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is rejecting {{ $value }} requests per second (cause: {{ $labels.cause }})."
          runbook: docs/runbooks.md#raftmqrequestsrefused
      - alert: RaftmqRequestsWithoutLeader
        expr: sum by (job, instance) (increase(raftmq_requests_without_leader_total[5m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "Requests on {{ $labels.instance }} timed out waiting for a leader."
          runbook: docs/runbooks.md#raftmqrequestswithoutleader
      - alert: RaftmqConnectionsRefused
        expr: sum by (job, instance, port) (rate(raftmq_connections_refused_total{reason="too_many_connections"}[5m])) > 0 or sum by (job, instance, port) (rate(raftmq_accept_errors_total[5m])) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has too many connections on its {{ $labels.port }} port, and is closing some."
          runbook: docs/runbooks.md#raftmqconnectionsrefused
      - alert: RaftmqNameServerWithoutRoutes
        expr: max by (job, instance) (raftmq_namesrv_groups) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No broker group is registered with name server {{ $labels.instance }}, so new clients cannot get routes."
          runbook: docs/runbooks.md#raftmqnameserverwithoutroutes
