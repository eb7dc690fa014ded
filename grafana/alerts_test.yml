# Run with `promtool test rules`. Each test checks that an alert is inactive at first and fires
# later. Additional series cover the cases in which it must not fire.
rule_files: [alerts.yml]
evaluation_interval: 15s
tests:
  # Node 1 is cut off, and its view counts only after the rest of the broker group has failed.
  - interval: 1m
    input_series:
      - {series: 'raftmq_problem{cluster="c", broker_group="a", node="a-1", kind="no_leader", severity="critical", subject="a"}', values: '1x20'}
      - {series: 'raftmq_ready{cluster="c", broker_group="a", node="a-1"}', values: '0x20'}
      - {series: 'raftmq_ready{cluster="c", broker_group="a", node="a-2"}', values: '1x9 stale'}
    alert_rule_test:
      - {eval_time: 9m, alertname: RaftmqCriticalProblem, exp_alerts: []}
      - eval_time: 11m
        alertname: RaftmqCriticalProblem
        exp_alerts:
          - exp_labels: {severity: critical, cluster: c, kind: no_leader, subject: a}
            exp_annotations:
              summary: "Cluster c has the problem no_leader at a. Run raftmq cluster status for its remedy."
              runbook_url: docs/runbooks/problems.md#no_leader
  # Node 3 cannot reach its leader, and its view counts only after the leader has stopped being ready.
  - interval: 1m
    input_series:
      - {series: 'raftmq_problem{cluster="c", broker_group="a", node="a-3", kind="node_unreachable", severity="warning", subject="a-1"}', values: '1x20'}
      - {series: 'raftmq_raft_is_leader{cluster="c", broker_group="a", node="a-1"}', values: '1x20'}
      - {series: 'raftmq_raft_is_leader{cluster="c", broker_group="a", node="a-3"}', values: '0x20'}
      - {series: 'raftmq_ready{cluster="c", broker_group="a", node="a-1"}', values: '1x9 0x10'}
      - {series: 'raftmq_ready{cluster="c", broker_group="a", node="a-3"}', values: '1x20'}
    alert_rule_test:
      - {eval_time: 9m, alertname: RaftmqProblem, exp_alerts: []}
      - eval_time: 13m
        alertname: RaftmqProblem
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, kind: node_unreachable, subject: a-1}
            exp_annotations:
              summary: "Cluster c has the problem node_unreachable at a-1. Run raftmq cluster status for its remedy."
              runbook_url: docs/runbooks/problems.md#node_unreachable
  # A short restart raises no alert, and two reporting nodes raise one.
  - interval: 1m
    input_series:
      - {series: 'raftmq_problem{cluster="c", broker_group="a", node="a-1", kind="node_unreachable", severity="warning", subject="a-3"}', values: '1x1 stale _ _ 1x10'}
      - {series: 'raftmq_problem{cluster="c", broker_group="a", node="a-2", kind="node_unreachable", severity="warning", subject="a-3"}', values: '_x5 1x10'}
    alert_rule_test:
      - {eval_time: 6m, alertname: RaftmqProblem, exp_alerts: []}
      - eval_time: 8m
        alertname: RaftmqProblem
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, kind: node_unreachable, subject: a-3}
            exp_annotations:
              summary: "Cluster c has the problem node_unreachable at a-3. Run raftmq cluster status for its remedy."
              runbook_url: docs/runbooks/problems.md#node_unreachable
  # The standby of one broker group is down, and that of another is behind. The node that is cut off blames its leader.
  - interval: 1m
    input_series:
      - {series: 'raftmq_problem{cluster="c", broker_group="a", node="a-1", kind="standby_down", severity="warning", subject="a@west"}', values: '_x5 1x10'}
      - {series: 'raftmq_problem{cluster="c", broker_group="b", node="b-1", kind="standby_behind", severity="warning", subject="b@west"}', values: '_x5 1x10'}
      - {series: 'raftmq_problem{cluster="c", broker_group="a", node="a-11", kind="no_leader", severity="critical", subject="a"}', values: '1x15'}
      - {series: 'raftmq_ready{cluster="c", broker_group="a", node="a-1"}', values: '1x15'}
      - {series: 'raftmq_ready{cluster="c", broker_group="a", node="a-11"}', values: '0x15'}
    alert_rule_test:
      - {eval_time: 6m, alertname: RaftmqProblem, exp_alerts: []}
      - {eval_time: 8m, alertname: RaftmqCriticalProblem, exp_alerts: []}
      - eval_time: 8m
        alertname: RaftmqProblem
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, kind: standby_down, subject: a@west}
            exp_annotations:
              summary: "Cluster c has the problem standby_down at a@west. Run raftmq cluster status for its remedy."
              runbook_url: docs/runbooks/problems.md#standby_down
          - exp_labels: {severity: warning, cluster: c, kind: standby_behind, subject: b@west}
            exp_annotations:
              summary: "Cluster c has the problem standby_behind at b@west. Run raftmq cluster status for its remedy."
              runbook_url: docs/runbooks/problems.md#standby_behind
  # A replaced node raises its alert, although the site that has taken over is ready.
  - interval: 1m
    input_series:
      - {series: 'raftmq_problem{cluster="c", broker_group="a", node="a-1", kind="site_replaced", severity="warning", subject="a-1"}', values: '1x10'}
      - {series: 'raftmq_ready{cluster="c", broker_group="a", node="a-1"}', values: '0x10'}
      - {series: 'raftmq_ready{cluster="c", broker_group="a", node="a-11"}', values: '1x10'}
    alert_rule_test:
      - eval_time: 3m
        alertname: RaftmqProblem
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, kind: site_replaced, subject: a-1}
            exp_annotations:
              summary: "Cluster c has the problem site_replaced at a-1. Run raftmq cluster status for its remedy."
              runbook_url: docs/runbooks/problems.md#site_replaced
  # A standby node does not hide a missing voter in broker group a. Of broker group b, only the standby is scraped.
  - interval: 1m
    input_series:
      - {series: 'raftmq_raft_term{cluster="c", broker_group="a", node="a-1"}', values: '1x10'}
      - {series: 'raftmq_raft_term{cluster="c", broker_group="a", node="a-2"}', values: '1x10'}
      - {series: 'raftmq_raft_term{cluster="c", broker_group="a", node="a-11"}', values: '1x10'}
      - {series: 'raftmq_is_standby{cluster="c", broker_group="a", node="a-1"}', values: '0x10'}
      - {series: 'raftmq_raft_term{cluster="c", broker_group="b", node="b-11"}', values: '1x10'}
      - {series: 'raftmq_is_standby{cluster="c", broker_group="a", node="a-11"}', values: '1x10'}
      - {series: 'raftmq_raft_voters{cluster="c", broker_group="a", node="a-11"}', values: '3x10'}
      - {series: 'raftmq_ready{cluster="c", broker_group="a", node="a-11"}', values: '1x10'}
      - {series: 'raftmq_is_standby{cluster="c", broker_group="b", node="b-11"}', values: '1x10'}
      - {series: 'raftmq_raft_voters{cluster="c", broker_group="b", node="b-11"}', values: '3x10'}
      - {series: 'raftmq_ready{cluster="c", broker_group="b", node="b-11"}', values: '1x10'}
    alert_rule_test:
      - eval_time: 10m
        alertname: RaftmqNodeMissing
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, broker_group: a}
            exp_annotations:
              summary: "Prometheus scrapes only 2 nodes of broker group a, although all are running."
              runbook_url: docs/runbooks/trends.md#raftmqnodemissing
  - interval: 1m
    input_series:
      - {series: 'raftmq_problem{cluster="c", broker_group="a", node="a-1", kind="versions_differ", severity="info", subject="a"}', values: '1x70'}
    alert_rule_test:
      - {eval_time: 59m, alertname: RaftmqNotice, exp_alerts: []}
      - eval_time: 61m
        alertname: RaftmqNotice
        exp_alerts:
          - exp_labels: {severity: info, cluster: c, kind: versions_differ, subject: a}
            exp_annotations:
              summary: "Cluster c has the problem versions_differ at a. Run raftmq cluster status for its remedy."
              runbook_url: docs/runbooks/problems.md#versions_differ
  - interval: 1m
    input_series:
      - {series: 'raftmq_raft_term{cluster="c", broker_group="a", node="a-1"}', values: '1x30'}
      - {series: 'raftmq_raft_term{cluster="c", broker_group="a", node="a-2"}', values: '1x30'}
      - {series: 'raftmq_raft_voters{cluster="c", broker_group="a", node="a-1"}', values: '3x30'}
      - {series: 'raftmq_ready{cluster="c", broker_group="a", node="a-1"}', values: '1x30'}
      - {series: 'raftmq_problem{cluster="c", broker_group="a", node="a-1", kind="node_unreachable", severity="warning", subject="a-3"}', values: '1x10 stale'}
    alert_rule_test:
      - {eval_time: 10m, alertname: RaftmqNodeMissing, exp_alerts: []}
      - eval_time: 20m
        alertname: RaftmqNodeMissing
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, broker_group: a}
            exp_annotations:
              summary: "Prometheus scrapes only 2 nodes of broker group a, although all are running."
              runbook_url: docs/runbooks/trends.md#raftmqnodemissing
  - interval: 1m
    input_series:
      - {series: 'raftmq_namesrv_broker_groups{job="j", instance="x"}', values: '1x30'}
      - {series: 'raftmq_requests_rejected_total{job="j", instance="x", cause="request_bytes"}', values: '0x5 1+60x10'}
      - {series: 'raftmq_requests_rejected_total{job="j", instance="y", cluster="c", broker_group="a", node="a-1", cause="polls"}', values: '0+60x15'}
    alert_rule_test:
      - {eval_time: 5m, alertname: RaftmqNameServerOverloaded, exp_alerts: []}
      - eval_time: 12m
        alertname: RaftmqNameServerOverloaded
        exp_alerts:
          - exp_labels: {severity: warning, job: j, instance: x}
            exp_annotations:
              summary: "Name server x rejects clients, because it has reached a limit."
              runbook_url: docs/runbooks/trends.md#raftmqnameserveroverloaded
  - interval: 1m
    input_series:
      - {series: 'raftmq_namesrv_broker_groups{job="j", instance="x"}', values: '1x30'}
      - {series: 'raftmq_certificate_expiry_seconds{job="j", instance="x", file="f"}', values: '1210200x30'}
      - {series: 'raftmq_certificate_expiry_seconds{job="j", instance="y", cluster="c", broker_group="a", node="a-1", file="f"}', values: '0x30'}
    alert_rule_test:
      - {eval_time: 5m, alertname: RaftmqNameServerCertificateExpiring, exp_alerts: []}
      - eval_time: 20m
        alertname: RaftmqNameServerCertificateExpiring
        exp_alerts:
          - exp_labels: {severity: warning, job: j, instance: x, file: f}
            exp_annotations:
              summary: "The certificate in f of name server x expires in 13d 23h 50m 0s."
              runbook_url: docs/runbooks/trends.md#raftmqnameservercertificateexpiring
  # The scrape job adds the label `node` to the name servers x and z. The broker y raises none of their alerts.
  - interval: 1m
    input_series:
      - {series: 'raftmq_namesrv_broker_groups{job="j", instance="x", node="worker-1"}', values: '1x10'}
      - {series: 'raftmq_requests_rejected_total{job="j", instance="x", node="worker-1", cause="request_bytes"}', values: '0+60x10'}
      - {series: 'raftmq_certificate_expiry_seconds{job="j", instance="x", node="worker-1", file="f"}', values: '259800x10'}
      - {series: 'raftmq_namesrv_broker_groups{job="j", instance="z", node="worker-2"}', values: '0x10'}
      - {series: 'raftmq_connections_rejected_total{job="j", instance="z", node="worker-2", reason="too_many_connections"}', values: '0+60x10'}
      - {series: 'raftmq_connections_rejected_total{job="j", instance="y", broker_group="a", node="a-1", reason="too_many_connections"}', values: '0+60x10'}
      - {series: 'raftmq_certificate_expiry_seconds{job="j", instance="y", broker_group="a", node="a-1", file="f"}', values: '0x10'}
    alert_rule_test:
      - eval_time: 10m
        alertname: RaftmqNameServerCertificateExpiring
        exp_alerts:
          - exp_labels: {severity: warning, job: j, instance: x, file: f}
            exp_annotations:
              summary: "The certificate in f of name server x expires in 3d 0h 0m 0s."
              runbook_url: docs/runbooks/trends.md#raftmqnameservercertificateexpiring
      - eval_time: 10m
        alertname: RaftmqNameServerOverloaded
        exp_alerts:
          - exp_labels: {severity: warning, job: j, instance: x}
            exp_annotations:
              summary: "Name server x rejects clients, because it has reached a limit."
              runbook_url: docs/runbooks/trends.md#raftmqnameserveroverloaded
          - exp_labels: {severity: warning, job: j, instance: z}
            exp_annotations:
              summary: "Name server z rejects clients, because it has reached a limit."
              runbook_url: docs/runbooks/trends.md#raftmqnameserveroverloaded
      - eval_time: 10m
        alertname: RaftmqNameServerWithoutRoutes
        exp_alerts:
          - exp_labels: {severity: warning, job: j, instance: z}
            exp_annotations:
              summary: "No broker group is registered with name server z, so its clients get no routes."
              runbook_url: docs/runbooks/trends.md#raftmqnameserverwithoutroutes
  - interval: 1m
    input_series:
      - {series: 'raftmq_requests_rejected_total{cluster="c", broker_group="a", node="a-1", cause="access"}', values: '0x5 0+120x20'}
    alert_rule_test:
      - {eval_time: 5m, alertname: RaftmqAccessDenied, exp_alerts: []}
      - eval_time: 20m
        alertname: RaftmqAccessDenied
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c}
            exp_annotations:
              summary: "Access control rejects 2 requests per second in cluster c."
              runbook_url: docs/runbooks/trends.md#raftmqaccessdenied
  - interval: 1m
    input_series:
      - {series: 'raftmq_raft_term{cluster="c", broker_group="a", node="a-1"}', values: '1x5 stale'}
      - {series: 'raftmq_raft_term{cluster="c", broker_group="b", node="b-1"}', values: '1x5 stale'}
      - {series: 'raftmq_raft_term{cluster="c", broker_group="c", node="c-1"}', values: '1x20'}
      - {series: 'raftmq_draining{cluster="c", broker_group="a", node="a-1"}', values: '0x5 stale'}
      - {series: 'raftmq_draining{cluster="c", broker_group="b", node="b-1"}', values: '1x5 stale'}
    alert_rule_test:
      - {eval_time: 5m, alertname: RaftmqBrokerGroupMissing, exp_alerts: []}
      - eval_time: 10m
        alertname: RaftmqBrokerGroupMissing
        exp_alerts:
          - exp_labels: {severity: critical, cluster: c, broker_group: a}
            exp_annotations:
              summary: "No node of broker group a is scraped any more."
              runbook_url: docs/runbooks/trends.md#raftmqbrokergroupmissing
  - interval: 1m
    input_series: []
    alert_rule_test:
      - eval_time: 10m
        alertname: RaftmqBrokerGroupMissing
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: "No broker is scraped at all."
              runbook_url: docs/runbooks/trends.md#raftmqbrokergroupmissing
  - interval: 1m
    input_series:
      - {series: 'raftmq_raft_term{cluster="c", broker_group="a", node="a-1"}', values: '1x10 1+1x10'}
    alert_rule_test:
      - {eval_time: 10m, alertname: RaftmqLeaderFlapping, exp_alerts: []}
      - eval_time: 20m
        alertname: RaftmqLeaderFlapping
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, broker_group: a}
            exp_annotations:
              summary: "Broker group a had 9 elections in ten minutes."
              runbook_url: docs/runbooks/trends.md#raftmqleaderflapping
  - interval: 1m
    input_series:
      - {series: 'raftmq_uptime_seconds{cluster="c", broker_group="a", node="a-1"}', values: '0+60x5 0+60x25'}
      - {series: 'raftmq_uptime_seconds{cluster="c", broker_group="a", node="a-2"}', values: '0+60x15 0+60x3 0+60x3 0+60x6'}
    alert_rule_test:
      - {eval_time: 15m, alertname: RaftmqRestartLoop, exp_alerts: []}
      - eval_time: 30m
        alertname: RaftmqRestartLoop
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, broker_group: a, node: a-2}
            exp_annotations:
              summary: "Node a-2 restarted 3 times in 15 minutes."
              runbook_url: docs/runbooks/trends.md#raftmqrestartloop
  - interval: 1m
    input_series:
      - {series: 'raftmq_log_flush_seconds_bucket{cluster="c", broker_group="a", node="a-1", le="0.1"}', values: '0+100x10 1000+0x20'}
      - {series: 'raftmq_log_flush_seconds_bucket{cluster="c", broker_group="a", node="a-1", le="0.25"}', values: '0+100x30'}
      - {series: 'raftmq_log_flush_seconds_bucket{cluster="c", broker_group="a", node="a-1", le="+Inf"}', values: '0+100x30'}
    alert_rule_test:
      - {eval_time: 10m, alertname: RaftmqFlushSlow, exp_alerts: []}
      - eval_time: 25m
        alertname: RaftmqFlushSlow
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, broker_group: a, node: a-1}
            exp_annotations:
              summary: "a-1: the p99 flush latency is 0.25 s, which delays sends."
              runbook_url: docs/runbooks/trends.md#raftmqflushslow
  - interval: 1m
    input_series:
      - {series: 'raftmq_disk_free_bytes{cluster="c", broker_group="a", node="a-1"}', values: '7516192768x60 7516192768-5242880x120'}
      - {series: 'raftmq_disk_reserve_bytes{cluster="c", broker_group="a", node="a-1"}', values: '1073741824x180'}
    alert_rule_test:
      - {eval_time: 60m, alertname: RaftmqDiskFillingUp, exp_alerts: []}
      - eval_time: 170m
        alertname: RaftmqDiskFillingUp
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, broker_group: a, node: a-1}
            exp_annotations:
              summary: "At the current rate, the disk of node a-1 will be nearly full in 19 hours, and sends will be rejected."
              runbook_url: docs/runbooks/trends.md#raftmqdiskfillingup
  - interval: 1m
    input_series:
      - {series: 'raftmq_log_corrupt_segments_total{cluster="c", broker_group="a", node="a-1"}', values: '0x5 1x5'}
      - {series: 'raftmq_log_lost_total{cluster="c", broker_group="a", node="a-1"}', values: '0x10'}
      # A restarted pod has a new address.
      - {series: 'raftmq_log_corrupt_segments_total{cluster="c", broker_group="a", node="a-2", instance="new"}', values: '_x6 0x5'}
      - {series: 'raftmq_log_lost_total{cluster="c", broker_group="a", node="a-2", instance="new"}', values: '_x6 1x5'}
    alert_rule_test:
      - {eval_time: 5m, alertname: RaftmqDataRepaired, exp_alerts: []}
      - eval_time: 7m
        alertname: RaftmqDataRepaired
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, broker_group: a, node: a-1}
            exp_annotations:
              summary: "Node a-1 has found corrupt data in the last hour, so its disk may be faulty."
              runbook_url: docs/runbooks/trends.md#raftmqdatarepaired
          - exp_labels: {severity: warning, cluster: c, broker_group: a, node: a-2}
            exp_annotations:
              summary: "Node a-2 has found corrupt data in the last hour, so its disk may be faulty."
              runbook_url: docs/runbooks/trends.md#raftmqdatarepaired
  - interval: 1m
    input_series:
      # A remoting consumer sends everything back, in two broker groups, with a long delay.
      - {series: 'raftmq_consumer_retry_messages{cluster="c", broker_group="a", node="a-1", consumer_group="classic", topic="%RETRY%classic", is_retry="true"}', values: '_x10 60+60x20'}
      - {series: 'rocketmq_messages_out_total{cluster="c", broker_group="a", node="a-1", consumer_group="classic", topic="t", is_retry="false"}', values: '0+60x30'}
      - {series: 'raftmq_consumer_retry_messages{cluster="c", broker_group="b", node="b-1", consumer_group="classic", topic="%RETRY%classic", is_retry="true"}', values: '_x10 60+60x20'}
      - {series: 'rocketmq_messages_out_total{cluster="c", broker_group="b", node="b-1", consumer_group="classic", topic="t", is_retry="false"}', values: '0+60x30'}
      # A JMS consumer gets each failed message again at once.
      - {series: 'raftmq_consumer_retry_messages{cluster="c", broker_group="a", node="a-1", consumer_group="jms", topic="t", is_retry="false"}', values: '0x30'}
      - {series: 'rocketmq_messages_out_total{cluster="c", broker_group="a", node="a-1", consumer_group="jms", topic="t", is_retry="false"}', values: '0+60x30'}
      - {series: 'rocketmq_messages_out_total{cluster="c", broker_group="a", node="a-1", consumer_group="jms", topic="t", is_retry="true"}', values: '0x10 0+300x20'}
      # This consumer has one attempt, so each failure is a dead letter.
      - {series: 'rocketmq_messages_out_total{cluster="c", broker_group="a", node="a-1", consumer_group="once", topic="t", is_retry="false"}', values: '0+60x30'}
      - {series: 'rocketmq_send_to_dlq_messages_total{cluster="c", broker_group="a", node="a-1", consumer_group="once", topic="t"}', values: '0x10 0+60x20'}
      # This consumer fails a tenth of its messages.
      - {series: 'raftmq_consumer_retry_messages{cluster="c", broker_group="a", node="a-1", consumer_group="sound", topic="t", is_retry="false"}', values: '0+3x30'}
      - {series: 'rocketmq_messages_out_total{cluster="c", broker_group="a", node="a-1", consumer_group="sound", topic="t", is_retry="false"}', values: '0+60x30'}
      - {series: 'rocketmq_messages_out_total{cluster="c", broker_group="a", node="a-1", consumer_group="sound", topic="t", is_retry="true"}', values: '0+3x30'}
    alert_rule_test:
      - {eval_time: 9m, alertname: RaftmqConsumerFailing, exp_alerts: []}
      - eval_time: 18m
        alertname: RaftmqConsumerFailing
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, consumer_group: classic}
            exp_annotations:
              summary: "Consumer group classic fails most of its messages."
              runbook_url: docs/runbooks/trends.md#raftmqconsumerfailing
          - exp_labels: {severity: warning, cluster: c, consumer_group: once}
            exp_annotations:
              summary: "Consumer group once fails most of its messages."
              runbook_url: docs/runbooks/trends.md#raftmqconsumerfailing
          - exp_labels: {severity: warning, cluster: c, consumer_group: jms}
            exp_annotations:
              summary: "Consumer group jms fails most of its messages."
              runbook_url: docs/runbooks/trends.md#raftmqconsumerfailing
  - interval: 1m
    input_series:
      # Only the sum of both broker groups exceeds the threshold.
      - {series: 'rocketmq_consumer_lag_messages{cluster="c", broker_group="a", node="a-1", consumer_group="g", topic="t"}', values: '500x20 500+10x40'}
      - {series: 'rocketmq_consumer_lag_messages{cluster="c", broker_group="b", node="b-1", consumer_group="g", topic="t"}', values: '600x20 600+10x40'}
    alert_rule_test:
      - {eval_time: 20m, alertname: RaftmqConsumerLagGrowing, exp_alerts: []}
      - eval_time: 50m
        alertname: RaftmqConsumerLagGrowing
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, consumer_group: g}
            exp_annotations:
              summary: "The lag of consumer group g is growing: 1680 messages."
              runbook_url: docs/runbooks/trends.md#raftmqconsumerlaggrowing
  - interval: 1m
    input_series:
      - {series: 'rocketmq_consumer_lag_latency_milliseconds{cluster="c", broker_group="a", node="a-1", consumer_group="g", topic="t"}', values: '0+60000x90'}
    alert_rule_test:
      - {eval_time: 60m, alertname: RaftmqConsumerStuck, exp_alerts: []}
      - eval_time: 80m
        alertname: RaftmqConsumerStuck
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, consumer_group: g}
            exp_annotations:
              summary: "Consumer group g has not acknowledged its oldest message for 1h 20m 0s."
              runbook_url: docs/runbooks/trends.md#raftmqconsumerstuck
  - interval: 1m
    input_series:
      # An orderly remoting consumer fails every message, and another one is slow.
      - {series: 'rocketmq_consumer_lag_latency_milliseconds{cluster="c", consumer_group="orderly", topic="t", is_retry="false"}', values: '0+60000x20'}
      - {series: 'rocketmq_consumer_connections{cluster="c", consumer_group="orderly", protocol_type="remoting"}', values: '1x20'}
      - {series: 'rocketmq_consumer_lag_latency_milliseconds{cluster="c", consumer_group="slow", topic="t", is_retry="false"}', values: '0+40000x20'}
      - {series: 'rocketmq_consumer_connections{cluster="c", consumer_group="slow", protocol_type="remoting"}', values: '1x20'}
    alert_rule_test:
      - eval_time: 9m
        alertname: RaftmqConsumerStuck
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, consumer_group: orderly}
            exp_annotations:
              summary: "Consumer group orderly has not acknowledged its oldest message for 9m 0s."
              runbook_url: docs/runbooks/trends.md#raftmqconsumerstuck
  - interval: 1m
    input_series:
      - {series: 'rocketmq_consumer_lag_messages{cluster="c", broker_group="a", node="a-1", consumer_group="g", topic="t"}', values: '7x40'}
      - {series: 'rocketmq_consumer_lag_latency_milliseconds{cluster="c", broker_group="a", node="a-1", consumer_group="g", topic="t"}', values: '900000x40'}
      - {series: 'rocketmq_consumer_connections{cluster="c", broker_group="a", node="a-2", consumer_group="g", language="JAVA"}', values: '1x10 stale'}
      - {series: 'rocketmq_consumer_lag_messages{cluster="c", broker_group="b", node="b-1", consumer_group="g", topic="t"}', values: '7x40'}
      # The connection metric is truncated because there are too many consumer groups.
      - {series: 'rocketmq_consumer_lag_messages{cluster="large", broker_group="b", node="b-1", consumer_group="g", topic="t"}', values: '7x40'}
      - {series: 'rocketmq_consumer_lag_latency_milliseconds{cluster="large", broker_group="b", node="b-1", consumer_group="g", topic="t"}', values: '900000x40'}
      - {series: 'raftmq_metrics_truncated{cluster="large", broker_group="b", node="b-1", metric="rocketmq_consumer_connections"}', values: '1x40'}
      # The consumers of this group connect only briefly, and keep up.
      - {series: 'rocketmq_consumer_lag_messages{cluster="c", broker_group="a", node="a-1", consumer_group="h", topic="t"}', values: '7x40'}
      - {series: 'rocketmq_consumer_lag_latency_milliseconds{cluster="c", broker_group="a", node="a-1", consumer_group="h", topic="t"}', values: '5000x40'}
    alert_rule_test:
      - {eval_time: 10m, alertname: RaftmqGroupWithoutConsumers, exp_alerts: []}
      - eval_time: 25m
        alertname: RaftmqGroupWithoutConsumers
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, consumer_group: g}
            exp_annotations:
              summary: "14 messages are waiting for consumer group g, which has no consumer."
              runbook_url: docs/runbooks/trends.md#raftmqgroupwithoutconsumers
  - interval: 1m
    input_series:
      - {series: 'rocketmq_send_to_dlq_messages_total{cluster="c", broker_group="a", node="a-1", consumer_group="g", topic="t"}', values: '3x12 4x15'}
      - {series: 'rocketmq_send_to_dlq_messages_total{cluster="c", broker_group="b", node="b-1", consumer_group="g", topic="t"}', values: '3x12 4x15'}
      - {series: 'rocketmq_send_to_dlq_messages_total{cluster="c", broker_group="a", node="a-1", consumer_group="first", topic="t"}', values: '_x13 1x15'}
    alert_rule_test:
      - {eval_time: 12m, alertname: RaftmqDeadLetters, exp_alerts: []}
      - eval_time: 14m
        alertname: RaftmqDeadLetters
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, consumer_group: g, topic: t}
            exp_annotations:
              summary: "Consumer group g dead-lettered messages of topic t."
              runbook_url: docs/runbooks/trends.md#raftmqdeadletters
          - exp_labels: {severity: warning, cluster: c, consumer_group: first, topic: t}
            exp_annotations:
              summary: "Consumer group first dead-lettered messages of topic t."
              runbook_url: docs/runbooks/trends.md#raftmqdeadletters
      - {eval_time: 25m, alertname: RaftmqDeadLetters, exp_alerts: []}
  # Node 2 becomes the leader later, and reports the same count.
  - interval: 1m
    input_series:
      - {series: 'raftmq_expired_unconsumed_messages_total{cluster="c", broker_group="a", node="a-1", consumer_group="g", topic="t"}', values: '0x5 7x5 stale'}
      - {series: 'raftmq_expired_unconsumed_messages_total{cluster="c", broker_group="a", node="a-2", consumer_group="g", topic="t"}', values: '_x11 7x20'}
    alert_rule_test:
      - {eval_time: 5m, alertname: RaftmqMessagesExpired, exp_alerts: []}
      - eval_time: 8m
        alertname: RaftmqMessagesExpired
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, consumer_group: g, topic: t}
            exp_annotations:
              summary: "Messages of topic t expired before consumer group g consumed them."
              runbook_url: docs/runbooks/trends.md#raftmqmessagesexpired
      - {eval_time: 25m, alertname: RaftmqMessagesExpired, exp_alerts: []}
  # Broker group b is scraped both with and without the token.
  - interval: 1m
    input_series:
      - {series: 'raftmq_metrics_anonymous{cluster="c", broker_group="a", node="a-1"}', values: '0x9 1x10'}
      - {series: 'raftmq_metrics_anonymous{cluster="c", broker_group="a", node="a-2"}', values: '0x20'}
      - {series: 'raftmq_metrics_anonymous{cluster="c", broker_group="b", node="b-1", job="raftmq"}', values: '0x20'}
      - {series: 'raftmq_metrics_anonymous{cluster="c", broker_group="b", node="b-1", job="pods"}', values: '1x20'}
    alert_rule_test:
      - {eval_time: 14m, alertname: RaftmqMetricsAnonymous, exp_alerts: []}
      - eval_time: 16m
        alertname: RaftmqMetricsAnonymous
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c, broker_group: a}
            exp_annotations:
              summary: "Prometheus scrapes broker group a without the metrics token, so problems have no subject, and the alerts about topics and consumer groups cannot fire."
              runbook_url: docs/runbooks/trends.md#raftmqmetricsanonymous
  - interval: 1m
    input_series:
      - {series: 'raftmq_metrics_truncated{cluster="c", broker_group="a", node="a-1", metric="rocketmq_consumer_lag_messages"}', values: '0x20 1x20'}
      - {series: 'raftmq_metrics_truncated{cluster="c", broker_group="a", node="a-1", metric="raftmq_lite_topics"}', values: '0x40'}
    alert_rule_test:
      - {eval_time: 30m, alertname: RaftmqMetricsTruncated, exp_alerts: []}
      - eval_time: 40m
        alertname: RaftmqMetricsTruncated
        exp_alerts:
          - exp_labels: {severity: info, cluster: c, broker_group: a, metric: rocketmq_consumer_lag_messages}
            exp_annotations:
              summary: "rocketmq_consumer_lag_messages of broker group a has reached its series limit; alerts may miss some topics or consumer groups."
              runbook_url: docs/runbooks/trends.md#raftmqmetricstruncated
  - interval: 1m
    input_series:
      - {series: 'rocketmq_rpc_latency_milliseconds_count{cluster="c", request_code="send_message", response_code="ok"}', values: '0+950x150'}
      - {series: 'rocketmq_rpc_latency_milliseconds_count{cluster="c", request_code="send_message", response_code="HA_NOT_AVAILABLE"}', values: '0x60 0+50x90'}
    alert_rule_test:
      - {eval_time: 60m, alertname: RaftmqErrorBudget, exp_alerts: []}
      - eval_time: 140m
        alertname: RaftmqErrorBudget
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c}
            exp_annotations:
              summary: "5% of the sends to cluster c failed in the last hour."
              runbook_url: docs/runbooks/trends.md#raftmqerrorbudget
  # Remoting clients send batches.
  - interval: 1m
    input_series:
      - {series: 'rocketmq_rpc_latency_milliseconds_count{cluster="c", request_code="send_batch_message", response_code="success"}', values: '0+950x60'}
      - {series: 'rocketmq_rpc_latency_milliseconds_count{cluster="c", request_code="send_batch_message", response_code="service_not_available"}', values: '0+50x60'}
    alert_rule_test:
      - eval_time: 60m
        alertname: RaftmqErrorBudget
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c}
            exp_annotations:
              summary: "5% of the sends to cluster c failed in the last hour."
              runbook_url: docs/runbooks/trends.md#raftmqerrorbudget
  # The failures follow a period without any sends.
  - interval: 1m
    input_series:
      - {series: 'rocketmq_rpc_latency_milliseconds_count{cluster="c", request_code="send_message", response_code="ok"}', values: '0x30 0+950x30'}
      - {series: 'rocketmq_rpc_latency_milliseconds_count{cluster="c", request_code="send_message", response_code="HA_NOT_AVAILABLE"}', values: '0x30 0+50x30'}
    alert_rule_test:
      - eval_time: 60m
        alertname: RaftmqErrorBudget
        exp_alerts:
          - exp_labels: {severity: warning, cluster: c}
            exp_annotations:
              summary: "5% of the sends to cluster c failed in the last hour."
              runbook_url: docs/runbooks/trends.md#raftmqerrorbudget
  - interval: 1m
    input_series:
      - {series: 'raftmq_namesrv_broker_groups{job="j", instance="x"}', values: '1x5 0x15'}
    alert_rule_test:
      - {eval_time: 5m, alertname: RaftmqNameServerWithoutRoutes, exp_alerts: []}
      - eval_time: 10m
        alertname: RaftmqNameServerWithoutRoutes
        exp_alerts:
          - exp_labels: {severity: warning, job: j, instance: x}
            exp_annotations:
              summary: "No broker group is registered with name server x, so its clients get no routes."
              runbook_url: docs/runbooks/trends.md#raftmqnameserverwithoutroutes
