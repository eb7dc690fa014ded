# Broker groups. A node is known by its number and its DNS name, both of which come back with the pod and its volume; a
# pod's IP address is never written down. Needs Kubernetes 1.28 (ordinals, the label pod-index).
#
# Each node has a service, and so an address that stays while its pod comes and goes: DNS answers for
# pods are old for some seconds after a pod moved, and packets to the address of a pod that is gone are
# answered by nobody. A service without a pod refuses connections at once, which is how clients and
# peers learn in a millisecond what a timeout would tell them in seconds. Not always: for some tenths of
# a second after a pod's network is gone the service still leads there, and the kernel limits how often
# it refuses the same peer (6 at once, then one a second). A connection begun then is not answered, and
# one that fell to the gone pod never will be: clients should give up on it early and begin another.
---
# Without certificates (README.md), anybody who can connect to the peer and admin ports can do everything. So only
# RaftMQ's own pods can. Operators work from inside one: kubectl exec raftmq-broker-1 -- raftmq cluster status
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: raftmq-broker
  labels: {app.kubernetes.io/name: raftmq, app.kubernetes.io/component: broker}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: raftmq, app.kubernetes.io/component: broker}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - {port: client}
        # RocketMQ 4 clients: the brokers' ports that they expect, and those of the "VIP channel".
        - {port: classic-0}
        - {port: classic-1}
        - {port: classic-2}
        - {port: vip-0}
        - {port: vip-1}
        - {port: vip-2}
    - ports:
        - {port: http}
    - ports:
        - {port: peer}
        - {port: admin}
      from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: raftmq}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: raftmq-broker
  labels: {app.kubernetes.io/name: raftmq, app.kubernetes.io/component: broker}
spec:
  # Three nodes go on with two.
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: raftmq, app.kubernetes.io/component: broker}
---
apiVersion: v1
kind: Service
metadata:
  name: raftmq-broker
  labels: {app.kubernetes.io/name: raftmq, app.kubernetes.io/component: broker}
spec:
  # Governs the StatefulSet; scrapers find each pod by it.
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: raftmq, app.kubernetes.io/component: broker}
  ports:
    - {name: http, port: 8084, targetPort: http}
---
apiVersion: v1
kind: Service
metadata:
  name: raftmq-broker-1
  labels: {app.kubernetes.io/name: raftmq, app.kubernetes.io/component: broker}
spec:
  # The nodes must find each other before a group exists, and a node is ready only within a group.
  publishNotReadyAddresses: true
  selector: {statefulset.kubernetes.io/pod-name: raftmq-broker-1}
  ports:
    - {name: client, port: 8081, targetPort: client}
    - {name: peer, port: 8082, targetPort: peer}
    - {name: admin, port: 8083, targetPort: admin}
    - {name: classic-0, port: 10911, targetPort: classic-0}
    - {name: classic-1, port: 10914, targetPort: classic-1}
    - {name: classic-2, port: 10917, targetPort: classic-2}
    - {name: vip-0, port: 10909, targetPort: vip-0}
    - {name: vip-1, port: 10912, targetPort: vip-1}
    - {name: vip-2, port: 10915, targetPort: vip-2}
---
apiVersion: v1
kind: Service
metadata:
  name: raftmq-broker-2
  labels: {app.kubernetes.io/name: raftmq, app.kubernetes.io/component: broker}
spec:
  # The nodes must find each other before a group exists, and a node is ready only within a group.
  publishNotReadyAddresses: true
  selector: {statefulset.kubernetes.io/pod-name: raftmq-broker-2}
  ports:
    - {name: client, port: 8081, targetPort: client}
    - {name: peer, port: 8082, targetPort: peer}
    - {name: admin, port: 8083, targetPort: admin}
    - {name: classic-0, port: 10911, targetPort: classic-0}
    - {name: classic-1, port: 10914, targetPort: classic-1}
    - {name: classic-2, port: 10917, targetPort: classic-2}
    - {name: vip-0, port: 10909, targetPort: vip-0}
    - {name: vip-1, port: 10912, targetPort: vip-1}
    - {name: vip-2, port: 10915, targetPort: vip-2}
---
apiVersion: v1
kind: Service
metadata:
  name: raftmq-broker-3
  labels: {app.kubernetes.io/name: raftmq, app.kubernetes.io/component: broker}
spec:
  # The nodes must find each other before a group exists, and a node is ready only within a group.
  publishNotReadyAddresses: true
  selector: {statefulset.kubernetes.io/pod-name: raftmq-broker-3}
  ports:
    - {name: client, port: 8081, targetPort: client}
    - {name: peer, port: 8082, targetPort: peer}
    - {name: admin, port: 8083, targetPort: admin}
    - {name: classic-0, port: 10911, targetPort: classic-0}
    - {name: classic-1, port: 10914, targetPort: classic-1}
    - {name: classic-2, port: 10917, targetPort: classic-2}
    - {name: vip-0, port: 10909, targetPort: vip-0}
    - {name: vip-1, port: 10912, targetPort: vip-1}
    - {name: vip-2, port: 10915, targetPort: vip-2}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: raftmq-broker
  labels: {app.kubernetes.io/name: raftmq, app.kubernetes.io/component: broker}
spec:
  serviceName: raftmq-broker
  replicas: 3
  # Node ids count from 1: so the pod's ordinal is the node id, and no script has to add one.
  ordinals: {start: 1}
  # A group is founded only when all its members are up.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app.kubernetes.io/name: raftmq, app.kubernetes.io/component: broker}
  template:
    metadata:
      labels: {app.kubernetes.io/name: raftmq, app.kubernetes.io/component: broker}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "8084"}
    spec:
      automountServiceAccountToken: false
      # The variables it would add begin with RAFTMQ_, like those that are configuration.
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
          # So that one machine is enough to try it. The chart's other profiles require a machine for each.
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector: {matchLabels: {app.kubernetes.io/name: raftmq, app.kubernetes.io/component: broker}}
      # And 35 s for clients to move. After the preStop hook, a hand-over takes at most 10 s, calls under way a few seconds more.
      terminationGracePeriodSeconds: 180
      containers:
        - name: broker
          image: raftmq:latest
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          # More settings of all servers, if there are any: README.md.
          envFrom:
            - configMapRef: {name: raftmq-security, optional: true}
            # Keys of an object store, such as AWS_ACCESS_KEY_ID.
            - secretRef: {name: raftmq-object-store, optional: true}
          args: [broker]
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: RAFTMQ_NODE_ID
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}
            # With the namespace: clients of other namespaces resolve it too. Without the cluster's
            # domain: it has a name of its own in some clusters.
            - {name: RAFTMQ_CLIENT_ADVERTISE, value: "$(POD_NAME).$(POD_NAMESPACE).svc:8081"}
            - {name: RAFTMQ_GROUP, value: broker-a}
            - {name: RAFTMQ_MEMBERS, value: "1=raftmq-broker-1:8082,2=raftmq-broker-2:8082,3=raftmq-broker-3:8082"}
            - {name: RAFTMQ_NAME_SERVERS, value: "raftmq-namesrv-a:8081,raftmq-namesrv-b:8081"}
            - {name: RAFTMQ_CLIENT_LISTEN, value: "[::]:8081"}
            - {name: RAFTMQ_REMOTING_LISTEN, value: "[::]:10911"}
            - {name: RAFTMQ_PEER_LISTEN, value: "[::]:8082"}
            - {name: RAFTMQ_ADMIN_LISTEN, value: "[::]:8083"}
            - {name: RAFTMQ_HTTP_LISTEN, value: "[::]:8084"}
            - {name: RAFTMQ_DATA_DIR, value: /data}
            # For the operator's commands in this pod.
            - {name: RAFTMQ_ADMIN, value: "raftmq-broker-1:8083,raftmq-broker-2:8083,raftmq-broker-3:8083"}
            - {name: RAFTMQ_ENDPOINT, value: "raftmq-namesrv:8081"}
            # Settings. The log has three quarters of the volume.
            - {name: RAFTMQ_LOG_FORMAT, value: "json"}
            - {name: RAFTMQ_RETENTION_BYTES, value: "8053063680"}
          ports:
            - {name: client, containerPort: 8081}
            - {name: peer, containerPort: 8082}
            - {name: admin, containerPort: 8083}
            - {name: http, containerPort: 8084}
            - {name: classic-0, containerPort: 10911}
            - {name: classic-1, containerPort: 10914}
            - {name: classic-2, containerPort: 10917}
            - {name: vip-0, containerPort: 10909}
            - {name: vip-1, containerPort: 10912}
            - {name: vip-2, containerPort: 10915}
          lifecycle:
            preStop:
              exec:
                # Hands leadership over, waits while another node is not ready or is stopping, and then for 35 s, in which
                # clients move to the other nodes. If it waits in vain, the pod stops anyway, with the event FailedPreStopHook.
                command: [raftmq, cluster, drain-node, --admin, "127.0.0.1:8083", --wait, 120s]
          startupProbe:
            # Until the node is a member. It may be copying a full disk, or waiting for another pod: a restart only delays
            # that, so it has 23 days.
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
              - secret: {name: raftmq-security, optional: true}
  # Volumes outlive pods and the StatefulSet. This is also the default.
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 10Gi}}
