# The name servers, which are independent of each other.
#
# Brokers register with every address in their name_servers list. Behind a single Service, only one
# name server would receive each registration. Each name server therefore has a dedicated Service
# for brokers, and clients use another Service that covers all of them.
#
# Name servers are stateless. They run as a StatefulSet because its rolling update restarts them one
# at a time, and stops if one does not become ready.
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: raftmq-namesrv
  labels:
    app.kubernetes.io/component: namesrv
    app.kubernetes.io/instance: raftmq
    app.kubernetes.io/name: raftmq
    app.kubernetes.io/version: 0.5.0
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: raftmq, app.kubernetes.io/instance: "raftmq", app.kubernetes.io/component: namesrv}
  policyTypes: [Ingress]
  ingress:
    # Brokers register on the same port on which clients query routes.
    - ports:
        - {port: client}
        - {port: remoting}
      from: [{"podSelector":{}},{"podSelector":{"matchLabels":{"app.kubernetes.io/instance":"raftmq","app.kubernetes.io/name":"raftmq"}}}]
    - ports:
        - {port: http}
      from: [{"podSelector":{}},{"namespaceSelector":{"matchLabels":{"kubernetes.io/metadata.name":"monitoring"}},"podSelector":{"matchLabels":{"app.kubernetes.io/name":"prometheus"}}}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: raftmq-namesrv
  labels:
    app.kubernetes.io/component: namesrv
    app.kubernetes.io/instance: raftmq
    app.kubernetes.io/name: raftmq
    app.kubernetes.io/version: 0.5.0
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: raftmq, app.kubernetes.io/instance: "raftmq", app.kubernetes.io/component: namesrv}
---
# Name servers have a separate account, so that they do not share the brokers' cloud identity.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: raftmq-namesrv
  labels:
    app.kubernetes.io/component: namesrv
    app.kubernetes.io/instance: raftmq
    app.kubernetes.io/name: raftmq
    app.kubernetes.io/version: 0.5.0
automountServiceAccountToken: false
---
apiVersion: v1
kind: Service
metadata:
  name: raftmq-namesrv
  labels:
    app.kubernetes.io/component: namesrv
    app.kubernetes.io/instance: raftmq
    app.kubernetes.io/name: raftmq
    app.kubernetes.io/version: 0.5.0
spec:
  selector: {app.kubernetes.io/name: raftmq, app.kubernetes.io/instance: "raftmq", app.kubernetes.io/component: namesrv}
  ports:
    - {name: client, port: 8081, targetPort: client}
    - {name: remoting, port: 9876, targetPort: remoting}
---
apiVersion: v1
kind: Service
metadata:
  name: raftmq-namesrv-0
  labels:
    app.kubernetes.io/component: namesrv
    app.kubernetes.io/instance: raftmq
    app.kubernetes.io/name: raftmq
    app.kubernetes.io/version: 0.5.0
spec:
  # A name server becomes ready when brokers register, so they must be able to reach it before that.
  publishNotReadyAddresses: true
  selector: {statefulset.kubernetes.io/pod-name: raftmq-namesrv-0}
  ports:
    - {name: client, port: 8081, targetPort: client}
    - {name: remoting, port: 9876, targetPort: remoting}
---
apiVersion: v1
kind: Service
metadata:
  name: raftmq-namesrv-1
  labels:
    app.kubernetes.io/component: namesrv
    app.kubernetes.io/instance: raftmq
    app.kubernetes.io/name: raftmq
    app.kubernetes.io/version: 0.5.0
spec:
  # A name server becomes ready when brokers register, so they must be able to reach it before that.
  publishNotReadyAddresses: true
  selector: {statefulset.kubernetes.io/pod-name: raftmq-namesrv-1}
  ports:
    - {name: client, port: 8081, targetPort: client}
    - {name: remoting, port: 9876, targetPort: remoting}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: raftmq-namesrv
  labels:
    app.kubernetes.io/component: namesrv
    app.kubernetes.io/instance: raftmq
    app.kubernetes.io/name: raftmq
    app.kubernetes.io/version: 0.5.0
spec:
  serviceName: raftmq-namesrv
  replicas: 2
  podManagementPolicy: Parallel
  # All machines need a few seconds to route clients to a restarted name server. The next name
  # server must not restart before then.
  minReadySeconds: 5
  selector:
    matchLabels: {app.kubernetes.io/name: raftmq, app.kubernetes.io/instance: "raftmq", app.kubernetes.io/component: namesrv}
  template:
    metadata:
      labels:
        app.kubernetes.io/component: namesrv
        app.kubernetes.io/instance: raftmq
        app.kubernetes.io/name: raftmq
        app.kubernetes.io/version: 0.5.0
      annotations:
        prometheus.io/port: "8080"
        prometheus.io/scrape: "true"
    spec:
      serviceAccountName: "raftmq-namesrv"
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
                labelSelector: {matchLabels: {app.kubernetes.io/name: raftmq, app.kubernetes.io/instance: "raftmq", app.kubernetes.io/component: namesrv}}
      terminationGracePeriodSeconds: 15
      containers:
        - name: namesrv
          image: "raftmq:0.5.0"
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          # Optional extra settings for all servers. See docs/guides/kubernetes.md.
          envFrom:
            - configMapRef: {name: raftmq-security, optional: true}
          # Without a CA, a name server starts only if it may accept plaintext from brokers. A plain variable
          # would also apply when the optional ConfigMap supplies a CA, and would then disable its checks.
          command: [sh, -c, '[ -n "$RAFTMQ_TLS_CA" ] || export RAFTMQ_ALLOW_PLAINTEXT=all; exec raftmq "$@"', sh]
          args: [namesrv]
          env:
            - {name: RAFTMQ_LISTEN, value: "[::]:8081"}
            - {name: RAFTMQ_REMOTING_LISTEN, value: "[::]:9876"}
            - {name: RAFTMQ_HTTP_LISTEN, value: "[::]:8080"}
            - {name: RAFTMQ_TLS_NAMES, value: "raftmq-namesrv,localhost,raftmq-namesrv-0,raftmq-namesrv-1"}
            - {name: "RAFTMQ_LOG_FORMAT", value: "json"}
          ports:
            - {name: client, containerPort: 8081}
            - {name: remoting, containerPort: 9876}
            - {name: http, containerPort: 8080}
          startupProbe:
            httpGet: {path: /startupz, port: http}
            periodSeconds: 1
            timeoutSeconds: 5
            failureThreshold: 60
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            # A name server starts without routes, and leaders register every 2 s. The delay keeps
            # clients away until then.
            initialDelaySeconds: 5
            periodSeconds: 5
            timeoutSeconds: 5
          livenessProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          resources:
            limits:
              memory: 256Mi
            requests:
              cpu: 50m
              memory: 32Mi
          volumeMounts:
            - {name: security, mountPath: /security, readOnly: true}
      volumes:
        - name: security
          projected:
            sources:
              - secret:
                  name: "raftmq-security"
                  optional: true
                  # Omits the brokers' key and the bootstrap user, which grant access to all data.
                  items: [{key: ca.crt, path: ca.crt}, {key: namesrv.crt, path: tls.crt}, {key: namesrv.key, path: tls.key}]
