# For production: requires at least three machines and the Prometheus operator.
broker:
  storage:
    size: 200Gi
  resources:
    requests: {cpu: "2", memory: 4Gi}
    limits: {memory: 4Gi}
monitoring:
  podMonitor: true
  rules: true
  dashboards: true
