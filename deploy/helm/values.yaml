# All supported values. values.schema.json rejects any other key. profiles/ has complete examples.

image: raftmq:latest

# The non-zero user and group id of all pods. Set it to null if the cluster assigns the id, as
# OpenShift does.
userId: 10001

# The broker groups, each with separate nodes and disks. A name is "broker-" followed by lowercase
# letters. Adding a group restarts no existing pod. A group can override any value of `broker`, for
# example {nodes: 5}.
groups:
  broker-a: {}

broker:
  nodes: 3
  storage:
    # The storage class. Empty selects the cluster's default class.
    class: ""
    size: 10Gi
  resources:
    requests: {cpu: 250m, memory: 512Mi}
    # There is no CPU limit, because a throttled leader misses heartbeats and loses its leadership.
    # A broker sizes its budgets to the memory limit, up to 4 GiB (docs/limits.md).
    limits: {memory: 1Gi}
  # Broker settings as environment variables, such as RAFTMQ_RETENTION_MS: "86400000".
  env: {}
  # The first two digits of the node ports if external.access is nodePorts: 30, 31 or 32. Each group
  # needs a different value.
  nodePorts: 30
  # The maximum time that a terminating pod waits for the other nodes of its group to be ready.
  # Clients then have another 35 s to move to those nodes.
  drainSeconds: 240

namesrv:
  resources:
    requests: {cpu: 50m, memory: 32Mi}
    limits: {memory: 256Mi}

# The placement of a group's nodes:
#   hosts       on different machines, and in different zones if possible
#   zones       evenly across at least three zones; otherwise pods stay pending
#   preferred   on different machines if possible
spread: hosts

# Requires the Secret <release>-security. deploy/README.md shows how to create it.
security:
  # Enables TLS between servers, and offers it to clients.
  tls: true
  # Requires clients and admins to authenticate.
  users: true
  # The callers that may connect without TLS: `clients`, `nobody`, or `everybody` (for migrating a
  # running cluster to TLS). The production profiles set `nobody`.
  plaintext: clients
  # A cert-manager issuer, such as {name: my-ca, kind: ClusterIssuer}. If it is set, cert-manager
  # issues the certificates.
  issuer: {}

# Access for clients outside Kubernetes. See "From outside the cluster" in deploy/README.md.
external:
  # `none`, `loadBalancers` (one per node), `oneLoadBalancer` (one per group) or `nodePorts`.
  access: none
  # The DNS domain of the load balancers, such as mq.example.com. For nodePorts, a host name or IPv4
  # address of the machines.
  domain: ""
  # Cloud-specific annotations for the external Services.
  annotations: {}

# The sources that may connect, as lists of NetworkPolicyPeer. An empty list allows all sources.
networkPolicy:
  clients: []
  # Also applies to the console, which shares the metrics port. The production profiles allow only
  # Prometheus in the namespace `monitoring`.
  metrics: []

# Resources for the Prometheus operator and for Grafana's dashboard sidecar.
monitoring:
  podMonitor: false
  rules: false
  dashboards: false
  # The labels by which Prometheus selects these resources, such as {release: prometheus}.
  labels: {}

# Extra fields for every pod spec, such as nodeSelector, tolerations, imagePullSecrets or
# priorityClassName.
pod: {}
