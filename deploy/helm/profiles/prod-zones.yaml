# Like prod.yaml, but spread across three zones, so that a broker group survives the loss of one.
spread: zones
broker:
  storage:
    size: 200Gi
  resources:
    requests: {cpu: "2", memory: 4Gi}
    limits: {memory: 4Gi}
security:
  # Clients must use TLS, because a captured request can be replayed. Probes need none.
  allowPlaintext: none
  # For certificates from cert-manager, set both of these. The ConfigMap has the certificate of the issuer's own CA.
  # issuer: {name: raftmq-ca, kind: Issuer}
  # ca: {configMap: raftmq-ca}
networkPolicy:
  # The metrics port also serves the console. Adjust this to select your Prometheus.
  metrics:
    - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}
      podSelector: {matchLabels: {app.kubernetes.io/name: prometheus}}
monitoring:
  podMonitor: true
  rules: true
  dashboards: true
