# For development: runs on one machine, without TLS or authentication. deploy/kubernetes/ is
# generated from these values.
spread: preferred
broker:
  drainSeconds: 120
security:
  tls: false
  users: false
networkPolicy:
  # Clients are anonymous and have full access, so only pods in the same namespace may connect.
  clients:
    - podSelector: {}
  # The console and the metrics show the names of all topics.
  metrics:
    - podSelector: {}
    - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}
      podSelector: {matchLabels: {app.kubernetes.io/name: prometheus}}
