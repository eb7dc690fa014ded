# The broker groups. A node is identified by its id and its DNS name, which both survive pod
# restarts. Pod IP addresses are never stored. Requires Kubernetes 1.28 (start ordinals and the
# pod-index label).
#
# Each node has a dedicated Service, which gives it a stable IP address. Pod DNS records stay stale
# for several seconds after a pod moves, and packets to a deleted pod are silently dropped. A
# Service without a pod refuses connections immediately, so clients and peers detect the failure in
# a millisecond instead of waiting for a timeout.
#
# There are two exceptions. The Service still routes to a deleted pod for a few hundred
# milliseconds, and the kernel rate-limits refusals per peer (a burst of 6, then one per second). A
# connection attempt gets no response in either case, and an attempt that was routed to the deleted
# pod never will, so clients should use a short connect timeout and retry.
---
# Without certificates (docs/guides/kubernetes.md), the peer and admin ports grant full access, so only brokers may
# connect to both, and the chart's jobs to the admin port. Run commands inside a broker pod:
#   kubectl exec raftmq-broker-1 -- raftmq cluster status
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: raftmq-broker
  labels:
    app.kubernetes.io/component: broker
    app.kubernetes.io/instance: raftmq
    app.kubernetes.io/name: raftmq
    app.kubernetes.io/version: 0.5.0
    raftmq/broker-group: broker-a
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: raftmq, app.kubernetes.io/instance: "raftmq", app.kubernetes.io/component: broker, raftmq/broker-group: broker-a}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - {port: client}
        - {port: amqp}
        - {port: remoting}
        - {port: vip}
      from: [{"podSelector":{}},{"podSelector":{"matchLabels":{"app.kubernetes.io/instance":"raftmq","app.kubernetes.io/name":"raftmq"}}}]
    - ports:
        - {port: http}
      from: [{"podSelector":{}},{"namespaceSelector":{"matchLabels":{"kubernetes.io/metadata.name":"monitoring"}},"podSelector":{"matchLabels":{"app.kubernetes.io/name":"prometheus"}}}]
    - ports:
        - {port: peer}
      from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: raftmq, app.kubernetes.io/instance: "raftmq", app.kubernetes.io/component: broker}
    - ports:
        - {port: admin}
      from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: raftmq, app.kubernetes.io/instance: "raftmq"}
            matchExpressions:
              - {key: app.kubernetes.io/component, operator: In, values: [broker, apply, backup, test]}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: raftmq-broker
  labels:
    app.kubernetes.io/component: broker
    app.kubernetes.io/instance: raftmq
    app.kubernetes.io/name: raftmq
    app.kubernetes.io/version: 0.5.0
    raftmq/broker-group: broker-a
spec:
  # A three-node broker group keeps its quorum with one node down.
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: raftmq, app.kubernetes.io/instance: "raftmq", app.kubernetes.io/component: broker, raftmq/broker-group: broker-a}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: raftmq
  labels:
    app.kubernetes.io/component: broker
    app.kubernetes.io/instance: raftmq
    app.kubernetes.io/name: raftmq
    app.kubernetes.io/version: 0.5.0
automountServiceAccountToken: false
---
# A node reads this list when it starts. It is not part of the pod template, so that a different
# number of nodes restarts no pod.
apiVersion: v1
kind: ConfigMap
metadata:
  name: raftmq-broker-members
  labels:
    app.kubernetes.io/component: broker
    app.kubernetes.io/instance: raftmq
    app.kubernetes.io/name: raftmq
    app.kubernetes.io/version: 0.5.0
    raftmq/broker-group: broker-a
data:
  members: "1=raftmq-broker-1:8082,2=raftmq-broker-2:8082,3=raftmq-broker-3:8082"
---
apiVersion: v1
kind: Service
metadata:
  name: raftmq-broker
  labels:
    app.kubernetes.io/component: broker
    app.kubernetes.io/instance: raftmq
    app.kubernetes.io/name: raftmq
    app.kubernetes.io/version: 0.5.0
    raftmq/broker-group: broker-a
spec:
  # The headless Service of the StatefulSet. Metrics scrapers use it to discover the pods.
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: raftmq, app.kubernetes.io/instance: "raftmq", app.kubernetes.io/component: broker, raftmq/broker-group: broker-a}
  ports:
    - {name: http, port: 8084, targetPort: http}
---
# The load balancer for remoting (RocketMQ 4) clients, and for gRPC clients that cannot fail over by
# themselves. It selects only ready pods.
apiVersion: v1
kind: Service
metadata:
  name: raftmq-broker-clients
  labels:
    app.kubernetes.io/component: broker
    app.kubernetes.io/instance: raftmq
    app.kubernetes.io/name: raftmq
    app.kubernetes.io/version: 0.5.0
    raftmq/broker-group: broker-a
spec:
  selector: {app.kubernetes.io/name: raftmq, app.kubernetes.io/instance: "raftmq", app.kubernetes.io/component: broker, raftmq/broker-group: broker-a}
  ports:
    - {name: client, port: 8081, targetPort: client}
    # Remoting clients that use the "VIP channel" connect to the advertised port minus 2.
    - {name: vip, port: 8079, targetPort: vip}
---
apiVersion: v1
kind: Service
metadata:
  name: raftmq-broker-1
  labels:
    app.kubernetes.io/component: broker
    app.kubernetes.io/instance: raftmq
    app.kubernetes.io/name: raftmq
    app.kubernetes.io/version: 0.5.0
    raftmq/broker-group: broker-a
spec:
  # A node becomes ready only as a member of its broker group, so nodes must reach each other before
  # they are ready.
  publishNotReadyAddresses: true
  selector: {statefulset.kubernetes.io/pod-name: raftmq-broker-1}
  ports:
    - {name: client, port: 8081, targetPort: client}
    - {name: peer, port: 8082, targetPort: peer}
    - {name: admin, port: 8083, targetPort: admin}
    - {name: amqp, port: 5672, targetPort: amqp}
    - {name: remoting, port: 10911, targetPort: remoting}
    - {name: vip, port: 10909, targetPort: vip}
---
apiVersion: v1
kind: Service
metadata:
  name: raftmq-broker-2
  labels:
    app.kubernetes.io/component: broker
    app.kubernetes.io/instance: raftmq
    app.kubernetes.io/name: raftmq
    app.kubernetes.io/version: 0.5.0
    raftmq/broker-group: broker-a
spec:
  # A node becomes ready only as a member of its broker group, so nodes must reach each other before
  # they are ready.
  publishNotReadyAddresses: true
  selector: {statefulset.kubernetes.io/pod-name: raftmq-broker-2}
  ports:
    - {name: client, port: 8081, targetPort: client}
    - {name: peer, port: 8082, targetPort: peer}
    - {name: admin, port: 8083, targetPort: admin}
    - {name: amqp, port: 5672, targetPort: amqp}
    - {name: remoting, port: 10911, targetPort: remoting}
    - {name: vip, port: 10909, targetPort: vip}
---
apiVersion: v1
kind: Service
metadata:
  name: raftmq-broker-3
  labels:
    app.kubernetes.io/component: broker
    app.kubernetes.io/instance: raftmq
    app.kubernetes.io/name: raftmq
    app.kubernetes.io/version: 0.5.0
    raftmq/broker-group: broker-a
spec:
  # A node becomes ready only as a member of its broker group, so nodes must reach each other before
  # they are ready.
  publishNotReadyAddresses: true
  selector: {statefulset.kubernetes.io/pod-name: raftmq-broker-3}
  ports:
    - {name: client, port: 8081, targetPort: client}
    - {name: peer, port: 8082, targetPort: peer}
    - {name: admin, port: 8083, targetPort: admin}
    - {name: amqp, port: 5672, targetPort: amqp}
    - {name: remoting, port: 10911, targetPort: remoting}
    - {name: vip, port: 10909, targetPort: vip}
---
apiVersion: v1
kind: Service
metadata:
  name: raftmq-broker-4
  labels:
    app.kubernetes.io/component: broker
    app.kubernetes.io/instance: raftmq
    app.kubernetes.io/name: raftmq
    app.kubernetes.io/version: 0.5.0
    raftmq/broker-group: broker-a
spec:
  # A node becomes ready only as a member of its broker group, so nodes must reach each other before
  # they are ready.
  publishNotReadyAddresses: true
  selector: {statefulset.kubernetes.io/pod-name: raftmq-broker-4}
  ports:
    - {name: client, port: 8081, targetPort: client}
    - {name: peer, port: 8082, targetPort: peer}
    - {name: admin, port: 8083, targetPort: admin}
    - {name: amqp, port: 5672, targetPort: amqp}
    - {name: remoting, port: 10911, targetPort: remoting}
    - {name: vip, port: 10909, targetPort: vip}
---
apiVersion: v1
kind: Service
metadata:
  name: raftmq-broker-5
  labels:
    app.kubernetes.io/component: broker
    app.kubernetes.io/instance: raftmq
    app.kubernetes.io/name: raftmq
    app.kubernetes.io/version: 0.5.0
    raftmq/broker-group: broker-a
spec:
  # A node becomes ready only as a member of its broker group, so nodes must reach each other before
  # they are ready.
  publishNotReadyAddresses: true
  selector: {statefulset.kubernetes.io/pod-name: raftmq-broker-5}
  ports:
    - {name: client, port: 8081, targetPort: client}
    - {name: peer, port: 8082, targetPort: peer}
    - {name: admin, port: 8083, targetPort: admin}
    - {name: amqp, port: 5672, targetPort: amqp}
    - {name: remoting, port: 10911, targetPort: remoting}
    - {name: vip, port: 10909, targetPort: vip}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: raftmq-broker
  labels:
    app.kubernetes.io/component: broker
    app.kubernetes.io/instance: raftmq
    app.kubernetes.io/name: raftmq
    app.kubernetes.io/version: 0.5.0
    raftmq/broker-group: broker-a
spec:
  serviceName: raftmq-broker
  replicas: 3
  # Node ids start at 1, so the pod's ordinal can be used as the node id.
  ordinals: {start: 1}
  # A broker group bootstraps only when all of its initial members are running.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app.kubernetes.io/name: raftmq, app.kubernetes.io/instance: "raftmq", app.kubernetes.io/component: broker, raftmq/broker-group: broker-a}
  template:
    metadata:
      labels:
        app.kubernetes.io/component: broker
        app.kubernetes.io/instance: raftmq
        app.kubernetes.io/name: raftmq
        app.kubernetes.io/version: 0.5.0
        raftmq/broker-group: broker-a
      annotations:
        prometheus.io/port: "8084"
        prometheus.io/scrape: "true"
    spec:
      serviceAccountName: "raftmq"
      automountServiceAccountToken: false
      # Service link variables would start with RAFTMQ_ and collide with the configuration variables.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      affinity:
        podAntiAffinity:
          # Allows a trial on one machine. The chart's other profiles require one machine per pod.
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector: {matchLabels: {app.kubernetes.io/name: raftmq, app.kubernetes.io/instance: "raftmq", app.kubernetes.io/component: broker, raftmq/broker-group: broker-a}}
      # The drain wait, plus 35 s for clients to move, up to 10 s for a leadership transfer after
      # the preStop hook, and a few seconds for in-flight requests.
      terminationGracePeriodSeconds: 180
      containers:
        - name: broker
          image: "raftmq:0.5.0"
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          # Optional extra settings for all servers. See docs/guides/kubernetes.md.
          envFrom:
            - configMapRef: {name: raftmq-security, optional: true}
            # Object store credentials, such as AWS_ACCESS_KEY_ID.
            - secretRef: {name: "raftmq-object-store", optional: true}
          args: [broker]
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: RAFTMQ_NODE_ID
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}
            # The name includes the namespace, so that clients in other namespaces can resolve it.
            # It omits the cluster domain, which differs between clusters.
            - {name: RAFTMQ_CLIENT_ADVERTISE, value: "$(POD_NAME).$(POD_NAMESPACE).svc:8081"}
            - {name: RAFTMQ_LOAD_BALANCER, value: "raftmq-broker-clients.$(POD_NAMESPACE).svc:8081"}
            # The admin port is never exposed outside the cluster.
            - {name: RAFTMQ_ADMIN_ADVERTISE, value: "$(POD_NAME).$(POD_NAMESPACE).svc:8083"}
            - {name: RAFTMQ_BROKER_GROUP, value: broker-a}
            - {name: RAFTMQ_FOUNDER, value: broker-a}
            # Kubernetes 1.35 and later copy this label from the machine to the pod.
            - name: RAFTMQ_ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            - name: RAFTMQ_MEMBERS
              valueFrom: {configMapKeyRef: {name: raftmq-broker-members, key: members}}
            - {name: RAFTMQ_NAME_SERVERS, value: "raftmq-namesrv-0:8081,raftmq-namesrv-1:8081"}
            - {name: RAFTMQ_CLIENT_LISTEN, value: "[::]:8081"}
            - {name: RAFTMQ_REMOTING_LISTEN, value: "[::]:10911"}
            - {name: RAFTMQ_AMQP_LISTEN, value: "[::]:5672"}
            - {name: RAFTMQ_PEER_LISTEN, value: "[::]:8082"}
            - {name: RAFTMQ_ADMIN_LISTEN, value: "[::]:8083"}
            - {name: RAFTMQ_HTTP_LISTEN, value: "[::]:8084"}
            - {name: RAFTMQ_DATA_DIR, value: /data}
            # The address for commands that run in this pod. This node is the fallback if no name
            # server is ready.
            - {name: RAFTMQ_ENDPOINT, value: "raftmq-namesrv:8081,127.0.0.1:8081"}
            # Without access control, only the network policy keeps strangers out.
            - {name: RAFTMQ_ALLOW_ANONYMOUS, value: "true"}
            - {name: "RAFTMQ_LOG_FORMAT", value: "json"}
          ports:
            - {name: client, containerPort: 8081}
            - {name: peer, containerPort: 8082}
            - {name: admin, containerPort: 8083}
            - {name: http, containerPort: 8084}
            - {name: amqp, containerPort: 5672}
            - {name: remoting, containerPort: 10911}
            - {name: vip, containerPort: 10909}
          lifecycle:
            preStop:
              exec:
                # Transfers leadership, waits until all other nodes are ready and none is stopping,
                # then gives clients 35 s to move. On timeout, the pod stops anyway and Kubernetes
                # records a FailedPreStopHook event.
                command: [raftmq, cluster, drain-node, --admin, "127.0.0.1:8083", --broker-group, broker-a, --wait, 120s]
          startupProbe:
            # Succeeds once the node is a member. The node may be copying a whole disk or waiting
            # for another pod. A restart would only delay that, so the limit is 23 days.
            httpGet: {path: /startupz, port: http}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 1000000
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 3
          livenessProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          resources:
            limits:
              memory: 1Gi
            requests:
              cpu: 250m
              memory: 512Mi
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: security, mountPath: /security, readOnly: true}
      volumes:
        - name: security
          projected:
            sources:
              - secret: {name: "raftmq-security", optional: true}
  # Volumes outlive pods and the StatefulSet. This is also the default.
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 10Gi}}
