apiVersion: 1
providers:
  - name: raftmq
    folder: RaftMQ
    type: file
    options:
      path: /etc/grafana/dashboards
