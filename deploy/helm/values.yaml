# Everything that can be set. values.schema.json refuses what is not here; profiles/ has values for whole clusters.

image: raftmq:latest

# The user and group id of all pods: any but 0. null where the cluster chooses it, as OpenShift does.
userId: 10001

# Broker groups: "broker-" and letters. Each has nodes and disks of its own. One more line is one more group, and adding
# it restarts nobody. A group can override any value of `broker`: {nodes: 5}
groups:
  broker-a: {}

broker:
  nodes: 3
  storage:
    # Empty: the default one of the Kubernetes cluster.
    class: ""
    size: 10Gi
  resources:
    requests: {cpu: 250m, memory: 512Mi}
    # No limit of CPU: a throttled leader misses heartbeats, and loses its leadership.
    limits: {memory: 1Gi}
  # Settings, by the names of their environment variables, such as RAFTMQ_RETENTION_MS: "86400000"
  env: {}
  # The first two digits of the ports with external.access nodePorts: 30, 31 or 32, another one for each group.
  nodePorts: 30
  # How long a pod that is to stop waits for the other nodes of its group to be ready. Then clients get 35 s to move.
  drainSeconds: 240

namesrv:
  resources:
    requests: {cpu: 50m, memory: 32Mi}
    limits: {memory: 256Mi}

# hosts: never two nodes of a group on one machine, and in different zones if possible. zones: evenly over three zones or
# more, or not at all. preferred: on different machines if possible.
spread: hosts

# Needs the Secret <release>-security, which deploy/README.md shows how to make.
security:
  # Between servers, and for clients that want it.
  tls: true
  # Clients and operators sign in.
  users: true
  # Who can connect without TLS: clients, nobody, or everybody while a running cluster is switched over.
  plaintext: clients
  # Of cert-manager, such as {name: my-ca, kind: ClusterIssuer}. It makes the certificates then.
  issuer: {}

# Clients outside the Kubernetes cluster: "From outside the cluster" in deploy/README.md.
external:
  # loadBalancers: one for each node. oneLoadBalancer: for all nodes of a group. nodePorts: ports of the machines.
  access: none
  # Where the names of the load balancers are, such as mq.example.com. For nodePorts: a name or IPv4 address of the machines.
  domain: ""
  # Of the Services, for your cloud.
  annotations: {}

# Who can connect to which ports, as lists of NetworkPolicyPeer. Empty: everybody.
networkPolicy:
  clients: []
  # And to the console, which has the same port.
  metrics: []

# For the Prometheus operator, and for Grafana's sidecar.
monitoring:
  podMonitor: false
  rules: false
  dashboards: false
  # By which your Prometheus finds them, such as {release: prometheus}
  labels: {}

# More fields of every pod: nodeSelector, tolerations, imagePullSecrets, priorityClassName.
pod: {}
