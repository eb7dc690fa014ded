# Like prod.yaml, but spread across three zones, so that a group survives the loss of one zone.
spread: zones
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
