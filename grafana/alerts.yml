# RaftMQ alerts. Each has a runbook in docs/runbooks and a test in alerts_test.yml.
#
# The servers compute their problems, and the first group of rules only forwards them. The other
# groups cover what a server cannot know: missing targets, and trends whose thresholds you may adjust.
# docs/guides/monitor.md shows how to set the base of runbook_url.
groups:
  - name: raftmq-problems
    rules:
      # Every node exports the problems of its broker group, but a node that is cut off blames its peers.
      # Like the CLI, this rule uses the view of a ready leader, or else of the ready nodes, or else of all.
      # A replaced node is never ready, and no other node reports its problem.
      - record: raftmq:problem
        expr: |
          max by (cluster, kind, severity, subject) (
            raftmq_problem
            unless on (cluster, node) (raftmq_ready == 0 and on (cluster, broker_group) raftmq_ready == 1)
            unless on (cluster, node) (
              raftmq_raft_is_leader == 0
              and on (cluster, broker_group) (raftmq_raft_is_leader == 1 and on (cluster, node) raftmq_ready == 1)
            )
            or raftmq_problem{kind="site_replaced"}
          )
      - alert: RaftmqCriticalProblem
        expr: raftmq:problem{severity="critical"}
        for: 15s
        annotations:
          summary: "Cluster {{ $labels.cluster }} has the problem {{ $labels.kind }} at {{ $labels.subject }}. Run raftmq cluster status for its remedy."
          runbook_url: docs/runbooks/problems.md#{{ $labels.kind }}
      # A restart of a node takes less than two minutes.
      - alert: RaftmqProblem
        expr: raftmq:problem{severity="warning"}
        for: 2m
        annotations:
          summary: "Cluster {{ $labels.cluster }} has the problem {{ $labels.kind }} at {{ $labels.subject }}. Run raftmq cluster status for its remedy."
          runbook_url: docs/runbooks/problems.md#{{ $labels.kind }}
      - alert: RaftmqNotice
        expr: raftmq:problem{severity="info"}
        for: 1h
        annotations:
          summary: "Cluster {{ $labels.cluster }} has the problem {{ $labels.kind }} at {{ $labels.subject }}. Run raftmq cluster status for its remedy."
          runbook_url: docs/runbooks/problems.md#{{ $labels.kind }}
  - name: raftmq-targets
    rules:
      - alert: RaftmqBrokerGroupMissing
        # Drained broker groups are excluded, because they may be removed on purpose.
        expr: |
          group by (cluster, broker_group) (last_over_time(raftmq_raft_term[1d]))
          unless on (cluster, broker_group) raftmq_raft_term
          unless on (cluster, broker_group) last_over_time(raftmq_draining[1d]) == 1
          or absent_over_time(raftmq_raft_term[1d])
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ with $labels.broker_group }}No node of broker group {{ . }} is scraped any more.{{ else }}No broker is scraped at all.{{ end }}"
          runbook_url: docs/runbooks/trends.md#raftmqbrokergroupmissing
      - alert: RaftmqNodeMissing
        # A standby node is no voter, and its site may have a Prometheus server that scrapes no voter.
        expr: |
          count by (cluster, broker_group) (
            max by (cluster, broker_group, node) (raftmq_raft_term) unless on (cluster, node) raftmq_is_standby == 1
          )
            < max by (cluster, broker_group) (raftmq_raft_voters and on (cluster, node) raftmq_ready == 1)
          unless on (cluster, broker_group) raftmq_problem{kind="node_unreachable"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus scrapes only {{ $value }} nodes of broker group {{ $labels.broker_group }}, although all are running."
          runbook_url: docs/runbooks/trends.md#raftmqnodemissing
      - alert: RaftmqMetricsAnonymous
        # A second, anonymous job does no harm if another one gets the node's whole page.
        expr: max by (cluster, broker_group) (min by (cluster, broker_group, node) (raftmq_metrics_anonymous)) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus scrapes broker group {{ $labels.broker_group }} without the metrics token, so problems have no subject, and the alerts about topics and consumer groups cannot fire."
          runbook_url: docs/runbooks/trends.md#raftmqmetricsanonymous
      - alert: RaftmqMetricsTruncated
        expr: max by (cluster, broker_group, metric) (raftmq_metrics_truncated) == 1
        for: 15m
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.metric }} of broker group {{ $labels.broker_group }} has reached its series limit; alerts may miss some topics or consumer groups."
          runbook_url: docs/runbooks/trends.md#raftmqmetricstruncated
  # These rules recognize a name server by its own metric, because a scrape job can add any label, such as `node`.
  - name: raftmq-name-servers
    rules:
      - alert: RaftmqNameServerWithoutRoutes
        expr: max by (job, instance) (raftmq_namesrv_broker_groups) == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "No broker group is registered with name server {{ $labels.instance }}, so its clients get no routes."
          runbook_url: docs/runbooks/trends.md#raftmqnameserverwithoutroutes
      - alert: RaftmqNameServerOverloaded
        expr: |
          (
            sum by (job, instance) (rate(raftmq_requests_rejected_total[2m])) > 0
            or sum by (job, instance) (rate(raftmq_connections_rejected_total{reason="too_many_connections"}[2m])) > 0
          ) and on (job, instance) raftmq_namesrv_broker_groups
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Name server {{ $labels.instance }} rejects clients, because it has reached a limit."
          runbook_url: docs/runbooks/trends.md#raftmqnameserveroverloaded
      - alert: RaftmqNameServerCertificateExpiring
        expr: |
          min by (job, instance, file) (raftmq_certificate_expiry_seconds) - time() < 14 * 86400
          and on (job, instance) raftmq_namesrv_broker_groups
        labels: {severity: warning}
        annotations:
          summary: "The certificate in {{ $labels.file }} of name server {{ $labels.instance }} expires in {{ $value | humanizeDuration }}."
          runbook_url: docs/runbooks/trends.md#raftmqnameservercertificateexpiring
  - name: raftmq-node-trends
    rules:
      - alert: RaftmqLeaderFlapping
        expr: max by (cluster, broker_group) (max_over_time(raftmq_raft_term[10m]) - min_over_time(raftmq_raft_term[10m])) > 5
        labels: {severity: warning}
        annotations:
          summary: "Broker group {{ $labels.broker_group }} had {{ $value }} elections in ten minutes."
          runbook_url: docs/runbooks/trends.md#raftmqleaderflapping
      - alert: RaftmqRestartLoop
        expr: max by (cluster, broker_group, node) (resets(raftmq_uptime_seconds[15m])) >= 3
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.node }} restarted {{ $value }} times in 15 minutes."
          runbook_url: docs/runbooks/trends.md#raftmqrestartloop
      - alert: RaftmqFlushSlow
        expr: histogram_quantile(0.99, sum by (le, cluster, broker_group, node) (rate(raftmq_log_flush_seconds_bucket[5m]))) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.node }}: the p99 flush latency is {{ $value | printf \"%.2f\" }} s, which delays sends."
          runbook_url: docs/runbooks/trends.md#raftmqflushslow
      - alert: RaftmqDiskFillingUp
        expr: |
          min by (cluster, broker_group, node) (
            (raftmq_disk_free_bytes - raftmq_disk_reserve_bytes > 0)
            / clamp_min(-deriv(raftmq_disk_free_bytes[1h]), 1) / 3600
          ) < 24
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "At the current rate, the disk of node {{ $labels.node }} will be nearly full in {{ $value | printf \"%.0f\" }} hours, and sends will be rejected."
          runbook_url: docs/runbooks/trends.md#raftmqdiskfillingup
      - alert: RaftmqDataRepaired
        # A repair can end between two scrapes. The last condition covers a series that starts above zero.
        expr: |
          sum by (cluster, broker_group, node) (increase(raftmq_log_corrupt_segments_total[1h])) > 0
          or sum by (cluster, broker_group, node) (increase(raftmq_log_lost_total[1h])) > 0
          or sum by (cluster, broker_group, node) (increase(raftmq_state_rebuilds_total[1h])) > 0
          or sum by (cluster, broker_group, node) (
            raftmq_log_corrupt_segments_total + raftmq_log_lost_total unless raftmq_log_lost_total offset 1h
          ) > 0
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.node }} has found corrupt data in the last hour, so its disk may be faulty."
          runbook_url: docs/runbooks/trends.md#raftmqdatarepaired
  - name: raftmq-client-trends
    rules:
      # These sums cover all topics and broker groups, and neither drop nor double during a failover.
      - record: raftmq:consumer_lag_messages
        expr: |
          sum by (cluster, consumer_group) (
            max by (cluster, broker_group, consumer_group, topic) (last_over_time(rocketmq_consumer_lag_messages[1m]))
          )
      - record: raftmq:consumer_retry_messages
        expr: |
          sum by (cluster, consumer_group) (
            max by (cluster, broker_group, consumer_group, topic) (last_over_time(raftmq_consumer_retry_messages[1m]))
          )
      # A failed delivery still waits for its retry, has been delivered again, or is a dead letter.
      - record: raftmq:consumer_failures:increase5m
        expr: |
          sum by (cluster, consumer_group) (
            raftmq:consumer_retry_messages - (raftmq:consumer_retry_messages offset 5m or 0 * raftmq:consumer_retry_messages)
            or increase(rocketmq_messages_out_total{is_retry="true"}[5m])
            or increase(rocketmq_send_to_dlq_messages_total[5m])
          )
      - alert: RaftmqConsumerFailing
        expr: |
          raftmq:consumer_failures:increase5m >= 5 unless
          sum by (cluster, consumer_group) (increase(rocketmq_messages_out_total[5m])) > 2 * raftmq:consumer_failures:increase5m
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "Consumer group {{ $labels.consumer_group }} fails most of its messages."
          runbook_url: docs/runbooks/trends.md#raftmqconsumerfailing
      - alert: RaftmqConsumerLagGrowing
        expr: raftmq:consumer_lag_messages > 1000 and deriv(raftmq:consumer_lag_messages[10m]) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The lag of consumer group {{ $labels.consumer_group }} is growing: {{ $value }} messages."
          runbook_url: docs/runbooks/trends.md#raftmqconsumerlaggrowing
      - alert: RaftmqConsumerStuck
        # A remoting consumer sends its failed messages back, so its oldest message stays only if a listener
        # is blocked, or is orderly and keeps failing.
        expr: |
          max by (cluster, consumer_group) (
            rocketmq_consumer_lag_latency_milliseconds > 3600e3
            or (
              rocketmq_consumer_lag_latency_milliseconds{is_retry="false"}
              and delta(rocketmq_consumer_lag_latency_milliseconds[3m]) > 170e3
              and on (cluster, consumer_group) rocketmq_consumer_connections{protocol_type="remoting"}
            )
          ) / 1000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Consumer group {{ $labels.consumer_group }} has not acknowledged its oldest message for {{ $value | humanizeDuration }}."
          runbook_url: docs/runbooks/trends.md#raftmqconsumerstuck
      - alert: RaftmqGroupWithoutConsumers
        expr: |
          raftmq:consumer_lag_messages and on (cluster, consumer_group) rocketmq_consumer_lag_latency_milliseconds > 60e3
          unless on (cluster, consumer_group) rocketmq_consumer_connections
          unless on (cluster) raftmq_metrics_truncated{metric="rocketmq_consumer_connections"} == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} messages are waiting for consumer group {{ $labels.consumer_group }}, which has no consumer."
          runbook_url: docs/runbooks/trends.md#raftmqgroupwithoutconsumers
      - alert: RaftmqDeadLetters
        # The series starts with the first dead letter, which increase() misses.
        expr: |
          sum by (cluster, consumer_group, topic) (
            increase(rocketmq_send_to_dlq_messages_total[10m]) > 0
            or (rocketmq_send_to_dlq_messages_total unless rocketmq_send_to_dlq_messages_total offset 10m)
          ) > 0
        labels: {severity: warning}
        annotations:
          summary: "Consumer group {{ $labels.consumer_group }} dead-lettered messages of topic {{ $labels.topic }}."
          runbook_url: docs/runbooks/trends.md#raftmqdeadletters
      - alert: RaftmqMessagesExpired
        expr: sum by (cluster, consumer_group, topic) (increase(raftmq_expired_unconsumed_messages_total[10m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "Messages of topic {{ $labels.topic }} expired before consumer group {{ $labels.consumer_group }} consumed them."
          runbook_url: docs/runbooks/trends.md#raftmqmessagesexpired
      - alert: RaftmqAccessDenied
        expr: sum by (cluster) (rate(raftmq_requests_rejected_total{cause="access"}[5m])) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Access control rejects {{ $value | printf \"%.0f\" }} requests per second in cluster {{ $labels.cluster }}."
          runbook_url: docs/runbooks/trends.md#raftmqaccessdenied
      # The fraction of sends that failed with a server-side error. It is absent while there are no
      # sends, because NaN would propagate to the average.
      - record: raftmq:failed_sends:ratio_rate5m
        expr: |
          (
            sum by (cluster) (rate(rocketmq_rpc_latency_milliseconds_count{request_code=~"send_message|send_batch_message", response_code=~"HA_NOT_AVAILABLE|INTERNAL.*|service_not_available|error"}[5m]))
            or 0 * sum by (cluster) (rate(rocketmq_rpc_latency_milliseconds_count{request_code=~"send_message|send_batch_message"}[5m]))
          ) / (sum by (cluster) (rate(rocketmq_rpc_latency_milliseconds_count{request_code=~"send_message|send_batch_message"}[5m])) > 0)
      # The error budget is 0.1 % of the sends in 30 days. This burn rate exhausts it in two days.
      - alert: RaftmqErrorBudget
        expr: avg_over_time(raftmq:failed_sends:ratio_rate5m[1h]) > 0.0144 and raftmq:failed_sends:ratio_rate5m > 0.0144
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the sends to cluster {{ $labels.cluster }} failed in the last hour."
          runbook_url: docs/runbooks/trends.md#raftmqerrorbudget
