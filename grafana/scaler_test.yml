# Tests the KEDA query of docs/guides/monitor.md. queries.py checks that the two are identical.
tests:
  - interval: 15s
    input_series:
      # The leader of a fails at 1m15s, and its successor is first scraped at 1m45s.
      - series: 'rocketmq_consumer_lag_messages{cluster="DefaultCluster", broker_group="a", node="a-1", consumer_group="billing", topic="orders"}'
        values: '100x4 stale'
      - series: 'rocketmq_consumer_lag_messages{cluster="DefaultCluster", broker_group="a", node="a-2", consumer_group="billing", topic="orders"}'
        values: '_x7 70x13 0x8 stale'
      # The old and the new leader of b are both scraped at 4m.
      - series: 'rocketmq_consumer_lag_messages{cluster="DefaultCluster", broker_group="b", node="b-1", consumer_group="billing", topic="orders"}'
        values: '20x16 stale'
      - series: 'rocketmq_consumer_lag_messages{cluster="DefaultCluster", broker_group="b", node="b-3", consumer_group="billing", topic="orders"}'
        values: '_x16 20x4 0x8 stale'
      - series: 'rocketmq_consumer_lag_messages{cluster="DefaultCluster", broker_group="b", node="b-1", consumer_group="billing", topic="refunds"}'
        values: '3x16 stale'
      - series: 'rocketmq_consumer_lag_messages{cluster="DefaultCluster", broker_group="b", node="b-3", consumer_group="billing", topic="refunds"}'
        values: '_x16 3x4 0x8 stale'
      - series: 'rocketmq_consumer_lag_messages{cluster="other", broker_group="a", node="a-1", consumer_group="billing", topic="orders"}'
        values: '5000x40'
      - series: 'rocketmq_consumer_lag_messages{cluster="DefaultCluster", broker_group="a", node="a-1", consumer_group="other", topic="orders"}'
        values: '5000x40'
    promql_expr_test:
      # Broker groups and topics add up.
      - expr: &query |
          sum(max by (broker_group, topic) (last_over_time(
            rocketmq_consumer_lag_messages{cluster="DefaultCluster", consumer_group="billing"}[1m]
          )))
        eval_time: 1m
        exp_samples: [{value: 123}]
      # The lag does not drop while a broker group has no leader.
      - {expr: *query, eval_time: 1m30s, exp_samples: [{value: 123}]}
      # The last value of the failed leader is not added to that of its successor.
      - {expr: *query, eval_time: 1m45s, exp_samples: [{value: 123}]}
      # That value then expires.
      - {expr: *query, eval_time: 2m15s, exp_samples: [{value: 93}]}
      # Two leaders count once.
      - {expr: *query, eval_time: 4m, exp_samples: [{value: 93}]}
      # The consumers have caught up.
      - {expr: *query, eval_time: 7m, exp_samples: [{value: 0}]}
      # An outage is not reported as a lag of 0.
      - {expr: *query, eval_time: 9m, exp_samples: []}
