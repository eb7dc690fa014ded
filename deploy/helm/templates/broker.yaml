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
{{- $release := include "raftmq.fullname" . }}
{{- $own_pods := dict "podSelector" (dict "matchLabels" (include "raftmq.selector" (dict "root" $) | fromYaml)) }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $release }}
  labels: {{- include "raftmq.labels" (dict "root" $ "component" "broker") | nindent 4 }}
  {{- with .Values.serviceAccount.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
automountServiceAccountToken: false
{{- range $group, $broker := include "raftmq.brokerGroups" . | fromJson }}
{{- $name := $broker.name }}
{{- $scope := dict "root" $ "component" "broker" "brokerGroup" $group }}
{{- $labels := include "raftmq.labels" $scope }}
{{- $selector := include "raftmq.selector" $scope }}
{{- $first := int $broker.firstNodeId }}
{{- $end := int (add $first $broker.nodes) }}
---
# A node reads this list when it starts. It is not part of the pod template, so that a different
# number of nodes restarts no pod.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-members
  labels: {{- $labels | nindent 4 }}
data:
  members: {{ join "," $broker.members | quote }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
spec:
  # The headless Service of the StatefulSet. Metrics scrapers use it to discover the pods.
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{ $selector }}
  ports:
    - {name: http, port: 8084, targetPort: http}
---
# The load balancer for remoting (RocketMQ 4) clients, and for gRPC clients that cannot fail over by
# themselves. It selects only ready pods.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-clients
  labels: {{- $labels | nindent 4 }}
{{- include "raftmq.siteService" (dict "root" $ "name" (print $name "-clients")) }}
  selector: {{ $selector }}
  ports:
    - {name: client, port: 8081, targetPort: client}
    # Remoting clients that use the "VIP channel" connect to the advertised port minus 2.
    - {name: vip, port: 8079, targetPort: vip}
{{- /* After the broker group has shrunk, two more nodes need their addresses until they have stopped. */}}
{{- range $node := untilStep $first (int (add $first (min 7 (add $broker.nodes 2)))) 1 }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-{{ $node }}
  labels: {{- $labels | nindent 4 }}
{{- include "raftmq.siteService" (dict "root" $ "name" (print $name "-" $node) "isSpare" (ge $node $end)) }}
  # A node becomes ready only as a member of its broker group, so nodes must reach each other before
  # they are ready.
  publishNotReadyAddresses: true
  selector: {statefulset.kubernetes.io/pod-name: {{ $name }}-{{ $node }}}
  ports:
    - {name: client, port: 8081, targetPort: client}
    - {name: peer, port: 8082, targetPort: peer}
    - {name: admin, port: 8083, targetPort: admin}
    - {name: amqp, port: 5672, targetPort: amqp}
    - {name: remoting, port: 10911, targetPort: remoting}
    - {name: vip, port: 10909, targetPort: vip}
{{- end }}
{{- $external := $.Values.external }}
{{- $ports := dict "client" 8081 "amqp" 5672 "remoting" 10911 "vip" 10909 }}
{{- $listener_ports := dict }}
{{- if ne $external.access "none" }}
{{- range $port, $number := omit $ports "amqp" }}
{{- $_ := set $listener_ports (print "ext-" $port) (add $number 1000) }}
{{- end }}
{{- end }}
{{- if eq $external.access "oneLoadBalancer" }}
{{- include "raftmq.external" (dict "root" $ "name" $name "labels" $labels "selector" $selector "ports" $ports) }}
{{- else if ne $external.access "none" }}
{{- range $node := untilStep $first $end 1 }}
{{- $pod := printf "%s-%d" $name $node }}
{{- $pod_selector := printf "{statefulset.kubernetes.io/pod-name: %s}" $pod }}
{{- $digits := printf "%v%d" $broker.nodePorts $node }}
{{- include "raftmq.external" (dict "root" $ "name" $pod "labels" $labels "selector" $pod_selector "ports" $ports "digits" $digits) }}
{{- end }}
{{- end }}
{{- /* Remoting clients get one address for a broker group, so all nodes advertise this shared port. */}}
{{- if eq $external.access "nodePorts" }}
{{- $digits := printf "%v0" $broker.nodePorts }}
{{- include "raftmq.external" (dict "root" $ "name" $name "labels" $labels "selector" $selector "ports" (pick $ports "remoting" "vip") "digits" $digits) }}
{{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
spec:
  # A three-node broker group keeps its quorum with one node down.
  maxUnavailable: 1
  selector:
    matchLabels: {{ $selector }}
---
# Without certificates (docs/guides/kubernetes.md), the peer and admin ports grant full access, so only brokers may
# connect to both, and the chart's jobs to the admin port. Run commands inside a broker pod:
#   kubectl exec {{ $name }}-1 -- raftmq cluster status
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{ $selector }}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - {port: client}
        - {port: amqp}
        - {port: remoting}
        - {port: vip}
        {{- range $port, $_ := $listener_ports }}
        - {port: {{ $port }}}
        {{- end }}
      {{- with $.Values.networkPolicy.clients }}
      from: {{ append . $own_pods | toJson }}
      {{- end }}
    - ports:
        - {port: http}
      {{- with $.Values.networkPolicy.metrics }}
      from: {{ concat . ($.Values.networkPolicy.console | default list) | toJson }}
      {{- end }}
    - ports:
        - {port: peer}
      from:
        - podSelector:
            matchLabels: {{ include "raftmq.selector" (dict "root" $ "component" "broker") }}
    - ports:
        - {port: admin}
      from:
        - podSelector:
            matchLabels: {{ include "raftmq.selector" (dict "root" $) }}
            matchExpressions:
              - {key: app.kubernetes.io/component, operator: In, values: [broker, apply, backup, test]}
    {{- if $.Values.sites }}
    - ports: [{port: client}, {port: amqp}, {port: remoting}, {port: vip}, {port: peer}, {port: admin}]
      from: {{ toJson $.Values.networkPolicy.sites }}
    {{- end }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
spec:
  serviceName: {{ $name }}
  replicas: {{ $broker.nodes }}
  # Node ids start at 1, so the pod's ordinal can be used as the node id.
  ordinals: {start: {{ $first }}}
  # A broker group bootstraps only when all of its initial members are running.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{ $selector }}
  template:
    {{- $generated := include "raftmq.brokerPod" (merge (dict "broker" $broker "listenerPorts" $listener_ports) $scope) }}
    {{- include "raftmq.podTemplate" (dict "generated" $generated "values" $broker) | nindent 4 }}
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
{{- define "raftmq.brokerPod" }}
{{- $root := .root }}
{{- $group := .brokerGroup }}
{{- $broker := .broker }}
{{- $name := $broker.name }}
{{- $release := include "raftmq.fullname" $root }}
{{- $external := $root.Values.external }}
{{- $listener_ports := .listenerPorts }}
{{- $selector := include "raftmq.selector" . }}
{{- $name_servers := list }}
{{- range until (int $root.Values.namesrv.replicas) }}
{{- $name_servers = append $name_servers (printf "%s-namesrv-%d:8081" $release .) }}
{{- end }}
{{- $domain := (include "raftmq.site" $root | fromJson).domain | default "$(POD_NAMESPACE).svc" }}
{{- range $site := omit ($root.Values.sites | default dict) ($root.Values.site | default "main") }}
{{- range until (int $root.Values.namesrv.replicas) }}
{{- $name_servers = append $name_servers (printf "%s-namesrv-%d.%s:8081" $release . $site.domain) }}
{{- end }}
{{- end -}}
metadata:
  {{- $scrape := dict "prometheus.io/scrape" "true" "prometheus.io/port" "8084" }}
  {{- include "raftmq.podMetadata" (merge (dict "annotations" $scrape) .) | nindent 2 }}
spec:
  {{- include "raftmq.pod" (dict "root" $root "account" $release) | nindent 2 }}
  {{- include "raftmq.spread" (dict "spread" $root.Values.spread "selector" $selector) | nindent 2 }}
  # The drain wait, plus 35 s for clients to move, up to 10 s for a leadership transfer after
  # the preStop hook, and a few seconds for in-flight requests.
  terminationGracePeriodSeconds: {{ add $broker.drainSeconds 60 }}
  containers:
    - name: broker
      {{- include "raftmq.container" $root | nindent 6 }}
        # Object store credentials, such as AWS_ACCESS_KEY_ID.
        {{- include "raftmq.objectStore" $root | nindent 8 }}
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
        - {name: RAFTMQ_CLIENT_ADVERTISE, value: "$(POD_NAME).{{ $domain }}:8081"}
        {{- if not (hasKey ($broker.env | default dict) "RAFTMQ_LOAD_BALANCER") }}
        - {name: RAFTMQ_LOAD_BALANCER, value: "{{ $name }}-clients.{{ $domain }}:8081"}
        {{- end }}
        {{- if ne $external.access "none" }}
        {{- $host := eq $external.access "loadBalancers" | ternary "$(POD_NAME)" $name }}
        {{- $advertise := printf "advertise=%s.%s:8081 remoting_advertise_port=10911" $host $external.domain }}
        {{- if eq $external.access "nodePorts" }}
        {{- $advertise = printf "advertise=%s:%v$(RAFTMQ_NODE_ID)81 remoting_advertise_port=%v011" $external.domain $broker.nodePorts $broker.nodePorts }}
        {{- end }}
        - {name: RAFTMQ_LISTENERS, value: "{{ include "raftmq.listener" $root }} remoting_listen=[::]:11911 {{ $advertise }}"}
        {{- end }}
        # The admin port is never exposed outside the cluster.
        - {name: RAFTMQ_ADMIN_ADVERTISE, value: "$(POD_NAME).{{ $domain }}:8083"}
        - {name: RAFTMQ_BROKER_GROUP, value: {{ $group }}}
        - {name: RAFTMQ_FOUNDER, value: {{ include "raftmq.founder" $root }}}
        {{- with $root.Values.site }}
        - {name: RAFTMQ_SITE, value: {{ quote . }}}
        {{- end }}
        {{- if not (get ($broker.env | default dict) "RAFTMQ_ZONE") }}
        # Kubernetes 1.35 and later copy this label from the machine to the pod.
        - name: RAFTMQ_ZONE
          valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
        {{- end }}
        {{- with $broker.leaderZone }}
        - {name: RAFTMQ_LEADER_ZONE, value: {{ quote . }}}
        {{- end }}
        - name: RAFTMQ_MEMBERS
          valueFrom: {configMapKeyRef: {name: {{ $name }}-members, key: members}}
        - {name: RAFTMQ_NAME_SERVERS, value: {{ join "," $name_servers | quote }}}
        - {name: RAFTMQ_CLIENT_LISTEN, value: "[::]:8081"}
        - {name: RAFTMQ_REMOTING_LISTEN, value: "[::]:10911"}
        - {name: RAFTMQ_AMQP_LISTEN, value: "[::]:5672"}
        - {name: RAFTMQ_PEER_LISTEN, value: "[::]:8082"}
        - {name: RAFTMQ_ADMIN_LISTEN, value: "[::]:8083"}
        - {name: RAFTMQ_HTTP_LISTEN, value: "[::]:8084"}
        - {name: RAFTMQ_DATA_DIR, value: /data}
        # The address for commands that run in this pod. This node is the fallback if no name
        # server is ready.
        - {name: RAFTMQ_ENDPOINT, value: "{{ $release }}-namesrv:8081,127.0.0.1:8081"}
        {{- if $root.Values.security.users }}
        - name: RAFTMQ_METRICS_TOKEN
          valueFrom:
            secretKeyRef: {name: {{ include "raftmq.metricsSecret" $root | quote }}, key: token, optional: {{ not $root.Values.monitoring.existingSecret }}}
        {{- else }}
        # Without access control, only the network policy keeps strangers out.
        - {name: RAFTMQ_ALLOW_ANONYMOUS, value: "true"}
        {{- end }}
        {{- print (include "raftmq.security" $root) (include "raftmq.env" $broker) | trim | nindent 8 }}
      ports:
        - {name: client, containerPort: 8081}
        - {name: peer, containerPort: 8082}
        - {name: admin, containerPort: 8083}
        - {name: http, containerPort: 8084}
        - {name: amqp, containerPort: 5672}
        - {name: remoting, containerPort: 10911}
        - {name: vip, containerPort: 10909}
        {{- range $port, $number := $listener_ports }}
        - {name: {{ $port }}, containerPort: {{ $number }}}
        {{- end }}
      lifecycle:
        preStop:
          exec:
            # Transfers leadership, waits until all other nodes are ready and none is stopping,
            # then gives clients 35 s to move. On timeout, the pod stops anyway and Kubernetes
            # records a FailedPreStopHook event.
            command: [raftmq, cluster, drain-node, --admin, "127.0.0.1:8083", --broker-group, {{ $group }}, --wait, {{ $broker.drainSeconds }}s]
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
        {{- toYaml $broker.resources | nindent 8 }}
      volumeMounts:
        - {name: data, mountPath: /data}
        {{- include "raftmq.securityMounts" $root | nindent 8 }}
  volumes:
    {{- include "raftmq.securityVolumes" $root | nindent 4 }}
{{- end }}
