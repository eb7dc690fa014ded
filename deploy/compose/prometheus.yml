global:
  scrape_interval: 5s
  evaluation_interval: 5s
rule_files: [alerts.yml]
scrape_configs:
  - job_name: raftmq
    static_configs:
      - targets: ["raftmq:8080", "raftmq:8184", "raftmq:8284", "raftmq:8384"]
