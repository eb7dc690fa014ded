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
{{- include "raftmq.check" . }}
{{- $release := .Release.Name }}
{{- $own_pods := dict "podSelector" (dict "matchLabels" (dict "app.kubernetes.io/name" $release)) }}
{{- range $group, $own := .Values.groups }}
{{- $broker := mergeOverwrite (deepCopy $.Values.broker) $own }}
{{- $name := include "raftmq.name" (dict "release" $release "group" $group) }}
{{- $labels := printf "{app.kubernetes.io/name: %s, app.kubernetes.io/component: %s}" $release (trimPrefix (printf "%s-" $release) $name) }}
{{- $members := list }}
{{- $admins := list }}
{{- range $node := untilStep 1 (int (add1 $broker.nodes)) 1 }}
{{- $members = append $members (printf "%d=%s-%d:8082" $node $name $node) }}
{{- $admins = append $admins (printf "%s-%d:8083" $name $node) }}
{{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
spec:
  # The headless Service of the StatefulSet. Metrics scrapers use it to discover the pods.
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{ $labels }}
  ports:
    - {name: http, port: 8084, targetPort: http}
{{- range $node := untilStep 1 (int (add1 $broker.nodes)) 1 }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-{{ $node }}
  labels: {{ $labels }}
spec:
  # A node becomes ready only as a group member, so nodes must reach each other before they are
  # ready.
  publishNotReadyAddresses: true
  selector: {statefulset.kubernetes.io/pod-name: {{ $name }}-{{ $node }}}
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
{{- end }}
{{- $external := $.Values.external }}
{{- $ports := dict "client" 8081 "classic-0" 10911 "classic-1" 10914 "classic-2" 10917 "vip-0" 10909 "vip-1" 10912 "vip-2" 10915 }}
{{- if eq $external.access "oneLoadBalancer" }}
{{- include "raftmq.external" (dict "root" $ "name" $name "labels" $labels "selector" $labels "ports" $ports) }}
{{- else if ne $external.access "none" }}
{{- range $node := untilStep 1 (int (add1 $broker.nodes)) 1 }}
{{- $pod := printf "%s-%d" $name $node }}
{{- $selector := printf "{statefulset.kubernetes.io/pod-name: %s}" $pod }}
{{- $digits := printf "%v%d" $broker.nodePorts $node }}
{{- include "raftmq.external" (dict "root" $ "name" $pod "labels" $labels "selector" $selector "ports" $ports "digits" $digits) }}
{{- end }}
{{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
spec:
  # A three-node group keeps its quorum with one node down.
  maxUnavailable: 1
  selector:
    matchLabels: {{ $labels }}
---
# Without certificates (README.md), the peer and admin ports grant full access, so only RaftMQ's
# pods may connect to them, except for the name servers. Run admin commands inside a broker pod:
#   kubectl exec {{ $name }}-1 -- raftmq cluster status
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
spec:
  podSelector:
    matchLabels: {{ $labels }}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - {port: client}
        # The broker ports and the "VIP channel" ports that remoting (RocketMQ 4) clients expect.
        - {port: classic-0}
        - {port: classic-1}
        - {port: classic-2}
        - {port: vip-0}
        - {port: vip-1}
        - {port: vip-2}
      {{- with $.Values.networkPolicy.clients }}
      from: {{ append . $own_pods | toJson }}
      {{- end }}
    - ports:
        - {port: http}
      {{- with $.Values.networkPolicy.metrics }}
      from: {{ toJson . }}
      {{- end }}
    - ports:
        - {port: peer}
        - {port: admin}
      from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: {{ $release }}}
            matchExpressions: [{key: app.kubernetes.io/component, operator: NotIn, values: [namesrv]}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
spec:
  serviceName: {{ $name }}
  replicas: {{ $broker.nodes }}
  # Node ids start at 1, so the pod's ordinal can be used as the node id.
  ordinals: {start: 1}
  # A group bootstraps only when all of its initial members are running.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{ $labels }}
  template:
    metadata:
      labels: {{ $labels }}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "8084"}
    spec:
      {{- include "raftmq.pod" $ | nindent 6 }}
      {{- include "raftmq.spread" (dict "spread" $.Values.spread "labels" $labels) | nindent 6 }}
      # The drain wait, plus 35 s for clients to move, up to 10 s for a leadership transfer after
      # the preStop hook, and a few seconds for in-flight requests.
      terminationGracePeriodSeconds: {{ add $broker.drainSeconds 60 }}
      containers:
        - name: broker
          {{- include "raftmq.container" $ | nindent 10 }}
            # Object store credentials, such as AWS_ACCESS_KEY_ID.
            - secretRef: {name: {{ $release }}-object-store, optional: true}
          args: [broker]
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - name: RAFTMQ_NODE_ID
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}
            {{- if eq $external.access "loadBalancers" }}
            - {name: RAFTMQ_CLIENT_ADVERTISE, value: "$(POD_NAME).{{ $external.domain }}:8081"}
            {{- else if eq $external.access "oneLoadBalancer" }}
            - {name: RAFTMQ_CLIENT_ADVERTISE, value: "{{ $name }}.{{ $external.domain }}:8081"}
            {{- else if eq $external.access "nodePorts" }}
            - {name: RAFTMQ_CLIENT_ADVERTISE, value: "{{ $external.domain }}:{{ $broker.nodePorts }}$(RAFTMQ_NODE_ID)81"}
            - {name: RAFTMQ_REMOTING_ADVERTISE_PORT, value: "{{ $broker.nodePorts }}$(RAFTMQ_NODE_ID)11"}
            {{- else }}
            # The name includes the namespace, so that clients in other namespaces can resolve it.
            # It omits the cluster domain, which differs between clusters.
            - {name: RAFTMQ_CLIENT_ADVERTISE, value: "$(POD_NAME).$(POD_NAMESPACE).svc:8081"}
            {{- end }}
            - {name: RAFTMQ_GROUP, value: {{ $group }}}
            - {name: RAFTMQ_MEMBERS, value: {{ join "," $members | quote }}}
            - {name: RAFTMQ_NAME_SERVERS, value: "{{ $release }}-namesrv-a:8081,{{ $release }}-namesrv-b:8081"}
            - {name: RAFTMQ_CLIENT_LISTEN, value: "[::]:8081"}
            - {name: RAFTMQ_REMOTING_LISTEN, value: "[::]:10911"}
            - {name: RAFTMQ_PEER_LISTEN, value: "[::]:8082"}
            - {name: RAFTMQ_ADMIN_LISTEN, value: "[::]:8083"}
            - {name: RAFTMQ_HTTP_LISTEN, value: "[::]:8084"}
            - {name: RAFTMQ_DATA_DIR, value: /data}
            # Defaults for the admin commands that run in this pod.
            - {name: RAFTMQ_ADMIN, value: {{ join "," $admins | quote }}}
            - {name: RAFTMQ_ENDPOINT, value: "{{ $release }}-namesrv:8081"}
            {{- with include "raftmq.security" $ | trim }}
            {{- nindent 12 . }}
            {{- end }}
            # Broker settings. By default, the log may use three quarters of the volume.
            {{- $retention := mul (trimSuffix "Gi" $broker.storage.size) 805306368 | toString }}
            {{- range $key, $value := merge $broker.env (dict "RAFTMQ_RETENTION_BYTES" $retention "RAFTMQ_LOG_FORMAT" "json") }}
            {{- if regexMatch "^RAFTMQ_(NODE_ID|GROUP|MEMBERS|NAME_SERVERS|DATA_DIR|ADMIN|ENDPOINT|CLIENT_ADVERTISE|.*_LISTEN)$" $key }}
            {{- fail (printf "env must not set %s, because the chart sets it for each node" $key) }}
            {{- end }}
            - {name: {{ $key }}, value: {{ $value | quote }}}
            {{- end }}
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
                # Transfers leadership, waits until all other nodes are ready and none is stopping,
                # then gives clients 35 s to move. On timeout, the pod stops anyway and Kubernetes
                # records a FailedPreStopHook event.
                command: [raftmq, cluster, drain-node, --admin, "127.0.0.1:8083", --wait, {{ $broker.drainSeconds }}s]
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
            {{- toYaml $broker.resources | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: security, mountPath: /security, readOnly: true}
      volumes:
        {{- include "raftmq.volume" $ | nindent 8 }}
  # Volumes outlive pods and the StatefulSet. This is also the default.
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $broker.storage.class }}
        storageClassName: {{ . }}
        {{- end }}
        resources: {requests: {storage: {{ $broker.storage.size }}}}
{{- end }}
