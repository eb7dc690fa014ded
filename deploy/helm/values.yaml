# All supported values. values.schema.json rejects any other key. profiles/ has complete examples.

# Objects are named after the release. `nameOverride` is appended to that name, and becomes the label app.kubernetes.io/name.
# In a dependency, it defaults to the chart's name. `fullnameOverride` replaces the whole name. Neither can change after the installation.
nameOverride: ""
fullnameOverride: ""
# Labels for all generated objects and pods, apart from volume claims, whose template cannot change.
commonLabels: {}
# Further objects to install. Each is a map or a string, and may contain Helm template actions.
extraObjects: []

image:
  # `global.imageRegistry` replaces the registry of this repository, or is prepended if it has none.
  repository: raftmq
  # Empty selects the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent

# The non-zero user and group id of all pods. Set it to null if the cluster assigns the id, as
# OpenShift does.
userId: 10001

# The broker groups, each with separate nodes and disks. A name is "broker-" followed by lowercase
# letters. Adding a broker group restarts no existing pod. Each can override any value of `broker`,
# for example {nodes: 5}.
brokerGroups:
  broker-a: {}

# The broker group that founds the cluster and configures its cluster-wide settings. Empty selects
# broker-a if it exists, and otherwise the first name. A new founder restarts all brokers, so set this
# before you add or remove a broker group in a way that changes the default.
founder: ""

# The site of this release. Empty selects `main`.
site: ""
# The sites of a cluster with a standby, by name. Each has one release, with the same name and the same `sites`.
# See "Standby site" in docs/guides/kubernetes.md.
#   west:
#     domain: west.example.com   All sites reach a Service of this site at SERVICE.DOMAIN.
#     firstNodeId: 11            1 for the site that starts as the active one, and otherwise 11, 21 or 31.
#     nodes: 1                   Optional. It replaces the `nodes` of each broker group in this site.
#     loadBalancers: {}          Optional. It gives these Services load balancers, with these annotations.
sites: {}

broker:
  # 1, 3, 5 or 7. One change may remove only a minority, so a broker group never returns to one node.
  nodes: 3
  # Moves all data of a broker group to the others, and removes it from the cluster. Set it in
  # `brokerGroups`.
  retire: false
  # false deletes the pods of a broker group. Set it in `brokerGroups`, and only after the Job has
  # retired the broker group.
  enabled: true
  # The zone in which the leader should run. A node takes its own zone from its pod's label
  # topology.kubernetes.io/zone, unless `env` sets RAFTMQ_ZONE (docs/guides/kubernetes.md#zones).
  leaderZone: ""
  storage:
    # The storage class. Empty selects the cluster's default class.
    class: ""
    # When a volume is nearly full, brokers reject sends. They delete messages by size, including
    # unconsumed ones, only if you set the cluster-wide setting `retention_size`.
    size: 10Gi
  resources:
    requests: {cpu: 250m, memory: 512Mi}
    # There is no CPU limit, because a throttled leader misses heartbeats and loses its leadership.
    # A broker sizes its budgets to the memory limit, up to 4 GiB (docs/reference/limits.md).
    limits: {memory: 1Gi}
  # Environment variables, including the settings in docs/reference/settings.md. A value is a string, or the
  # source of one:
  #   RAFTMQ_SEGMENT_SIZE: 256MiB
  #   RUST_LOG: debug
  #   HTTPS_PROXY: {secretKeyRef: {name: proxy, key: url}}
  # A change restarts the brokers. Put cluster-wide settings, such as the retention, into `definitions`.
  env: {}
  # A pod template that is merged over the generated one, for placement, sidecars, volumes, pull secrets
  # and so on. The container is called `broker`. See "Pod templates" in docs/guides/kubernetes.md.
  podTemplate: {}
  # The first two digits of the node ports if external.access is nodePorts: 30, 31 or 32. Each
  # broker group needs a different value.
  nodePorts: 30
  # The maximum time that a terminating pod waits for the other nodes of its broker group to be
  # ready. Clients then have another 35 s to move to those nodes.
  drainSeconds: 240

namesrv:
  # Changing the number restarts all brokers, because their settings list the name servers.
  replicas: 2
  resources:
    requests: {cpu: 50m, memory: 32Mi}
    limits: {memory: 256Mi}
  # As in `broker`.
  env: {}
  podTemplate: {}

# The placement of a broker group's nodes, and of the name servers:
#   hosts       on different machines, and in different zones if possible
#   zones       evenly across at least three zones; otherwise pods stay pending
#   preferred   on different machines if possible
spread: hosts

security:
  # The Secret with the certificates and the bootstrap user. Empty selects <release>-security.
  # docs/guides/kubernetes.md shows how to create it.
  existingSecret: ""
  # Enables TLS between servers, and offers it to clients.
  tls: true
  # Requires clients and admins to authenticate. false sets `allow_anonymous`, so that everyone who can
  # connect has full access. To disable it in an existing cluster, also run
  # `raftmq config set require_auth false` as a super user after the upgrade.
  users: true
  # The callers that may connect without TLS: `clients`, `none`, or `all` (for migrating a running
  # cluster to TLS). The production profiles set `none`.
  allowPlaintext: clients
  # A cert-manager issuer, such as {name: my-ca, kind: ClusterIssuer}. If it is set, cert-manager
  # issues the certificates, and `ca` is required.
  issuer: {}
  # The CA certificates that all pods and the PodMonitor trust. Without a ConfigMap or Secret here, they are
  # the ca.crt of `existingSecret`. See "Certificates from cert-manager" in docs/guides/kubernetes.md.
  ca:
    # Set at most one of these names. Pods load a change of the contents without a restart.
    configMap: ""
    secret: ""
    # The key with one or more PEM certificates. Leave out any root that also signs other CAs. For a
    # Secret, it cannot be ca.crt or tls.crt, which cert-manager writes.
    key: ca-bundle.crt

objectStore:
  # The Secret with the credentials for tiered storage and backups, such as AWS_ACCESS_KEY_ID. Empty
  # selects <release>-object-store, if that Secret exists.
  existingSecret: ""

# The chart creates one service account for brokers and jobs, and another for name servers. To use
# an existing account instead, set spec.serviceAccountName in each podTemplate.
serviceAccount:
  # Annotations for the account of brokers and jobs, such as a cloud identity for a bucket.
  annotations: {}

# Topics, consumer groups, users and policies. After each installation, upgrade and rollback, a Job runs
# `raftmq apply` for the broker groups and then for this file, and retries until it succeeds.
definitions:
  # The contents of the file: --set-file definitions.file=definitions.toml
  file: ""
  # A ConfigMap with the key definitions.toml, as an alternative to `file`.
  existingConfigMap: ""
  # A Secret whose keys become files in /etc/raftmq/secrets, for `secret_key_file`.
  existingSecret: ""
  # Additional arguments. Without --execute, the Job makes no destructive change.
  extraArgs: []
  resources:
    requests: {cpu: 50m, memory: 32Mi}
    limits: {memory: 256Mi}
  # As in `broker`. The variables are available to `secret_key_env`.
  env: {}
  podTemplate: {}

# A CronJob that backs up all broker groups with `raftmq backup create`.
backup:
  enabled: false
  schedule: "0 3 * * *"
  timeZone: Etc/UTC
  # A URL such as s3://bucket/backups, or a directory on a mounted volume.
  location: /backups
  # A PersistentVolumeClaim to mount at /backups.
  existingClaim: ""
  # If one of these is set, a second CronJob deletes the backups that neither selects: the newest
  # `keepLast` of each broker group, and those younger than `keepWithin`, such as 30d.
  keepLast: 0
  keepWithin: ""
  # Choose a time at which no backup runs, because the prune fails otherwise.
  pruneSchedule: "0 15 * * *"
  # Additional arguments, such as --skip-tiered.
  extraArgs: []
  resources:
    requests: {cpu: 100m, memory: 128Mi}
    limits: {memory: 1Gi}
  # As in `broker`.
  env: {}
  podTemplate: {}

# Access for clients outside Kubernetes. See "From outside the cluster" in docs/guides/kubernetes.md.
external:
  # `none`, `oneLoadBalancer` (one per broker group), `nodePorts` or `loadBalancers` (one per node). The last
  # gives remoting clients no address that survives a node.
  access: none
  # The DNS domain of the load balancers, such as mq.example.com. For nodePorts, a host name or IPv4
  # address of the machines.
  domain: ""
  # The addresses or CIDR blocks of load balancers that send the PROXY protocol (docs/guides/listeners.md).
  proxies: []
  # Cloud-specific annotations for the external Services.
  annotations: {}

# An Ingress for the console and the HTTP API. See "Console" in docs/guides/kubernetes.md.
ingress:
  enabled: false
  className: ""
  host: ""
  # The Secret with the certificate for `host`. Empty selects the controller's default certificate.
  tlsSecret: ""
  # The controller must connect with HTTPS, or brokers reject every sign-in.
  # The chart sets the annotation for ingress-nginx; add that of another controller.
  annotations: {}
  # For controllers that read such options from the Service.
  serviceAnnotations: {}

# The sources that may connect, as lists of NetworkPolicyPeer. An empty list allows all sources.
networkPolicy:
  clients: []
  # Also applies to the console, which shares the metrics port. The production profiles allow only
  # Prometheus in the namespace `monitoring`, and the development profile also its own namespace.
  metrics: []
  # If `metrics` is not empty, these sources may also connect to the console. List the ingress
  # controller here.
  console: []
  # The sources from which the pods of all `sites` connect, to every port except that of the metrics.
  # A release with `sites` must list at least one.
  sites: []

# Resources for the Prometheus operator and for Grafana's dashboard sidecar.
monitoring:
  podMonitor: false
  # A Secret whose key `token` is the brokers' `metrics_token`. If it is empty, the chart generates and keeps
  # <release>-metrics. `helm template` and Argo CD cannot do that, so with them `podMonitor` requires this value.
  existingSecret: ""
  rules: false
  dashboards: false
  # The URL at which your team can read the directory docs/runbooks. Each alert's runbook_url is this URL,
  # a Markdown file and an anchor. If it is empty, runbook_url is a path in the source tree.
  runbookUrl: ""
  # The labels by which Prometheus selects these resources, such as {release: prometheus}.
  labels: {}
