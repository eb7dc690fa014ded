# The name servers, which are independent of each other.
#
# Brokers register with every address in their name_servers list. Behind a single Service, only one
# name server would receive each registration. Each name server therefore has a dedicated Service
# for brokers, and clients use another Service that covers all of them.
#
# Name servers are stateless. They run as a StatefulSet because its rolling update restarts them one
# at a time, and stops if one does not become ready.
{{- $release := include "raftmq.fullname" . }}
{{- $own_pods := dict "podSelector" (dict "matchLabels" (include "raftmq.selector" (dict "root" $) | fromYaml)) }}
{{- $name := printf "%s-namesrv" $release }}
{{- $scope := dict "root" $ "component" "namesrv" }}
{{- $labels := include "raftmq.labels" $scope }}
{{- $selector := include "raftmq.selector" $scope }}
---
# Name servers have a separate account, so that they do not share the brokers' cloud identity.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
automountServiceAccountToken: false
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
{{- include "raftmq.siteService" (dict "root" $ "name" $name) }}
  selector: {{ $selector }}
  ports:
    - {name: client, port: 8081, targetPort: client}
    - {name: remoting, port: 9876, targetPort: remoting}
{{- $external := .Values.external }}
{{- /* Brokers serve the routes of their broker group, so a single one behind one load balancer needs no external name server. */}}
{{- if or (has $external.access (list "loadBalancers" "nodePorts")) (and (eq $external.access "oneLoadBalancer") (gt (include "raftmq.brokerGroups" . | fromJson | len) 1)) }}
{{- $ports := dict "client" 8081 "remoting" 9876 }}
{{- include "raftmq.external" (dict "root" $ "name" $name "labels" $labels "selector" $selector "ports" $ports "digits" "300") }}
{{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{ $selector }}
---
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
    # Brokers register on the same port on which clients query routes.
    - ports:
        - {port: client}
        - {port: remoting}
        {{- if ne $external.access "none" }}
        - {port: ext-client}
        {{- end }}
      {{- with .Values.networkPolicy.clients }}
      from: {{ append . $own_pods | toJson }}
      {{- end }}
    - ports:
        - {port: http}
      {{- with .Values.networkPolicy.metrics }}
      from: {{ toJson . }}
      {{- end }}
    {{- if .Values.sites }}
    - ports: [{port: client}, {port: remoting}]
      from: {{ toJson .Values.networkPolicy.sites }}
    {{- end }}
{{- $tls_names := list $name "localhost" }}
{{- with $external.domain }}
{{- $tls_names = concat $tls_names (list (printf "%s.%s" $name .) .) }}
{{- end }}
{{- range $number := until (int .Values.namesrv.replicas) }}
{{- $tls_names = append $tls_names (printf "%s-%d" $name $number) }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-{{ $number }}
  labels: {{- $labels | nindent 4 }}
{{- include "raftmq.siteService" (dict "root" $ "name" (print $name "-" $number)) }}
  # A name server becomes ready when brokers register, so they must be able to reach it before that.
  publishNotReadyAddresses: true
  selector: {statefulset.kubernetes.io/pod-name: {{ $name }}-{{ $number }}}
  ports:
    - {name: client, port: 8081, targetPort: client}
    - {name: remoting, port: 9876, targetPort: remoting}
{{- end }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
spec:
  serviceName: {{ $name }}
  replicas: {{ .Values.namesrv.replicas }}
  podManagementPolicy: Parallel
  # All machines need a few seconds to route clients to a restarted name server. The next name
  # server must not restart before then.
  minReadySeconds: 5
  selector:
    matchLabels: {{ $selector }}
  template:
    {{- $generated := include "raftmq.namesrvPod" (merge (dict "tlsNames" $tls_names) $scope) }}
    {{- include "raftmq.podTemplate" (dict "generated" $generated "values" .Values.namesrv) | nindent 4 }}
{{- define "raftmq.namesrvPod" }}
{{- $root := .root }}
{{- $name := printf "%s-namesrv" (include "raftmq.fullname" $root) }}
{{- $external := $root.Values.external }}
{{- $selector := include "raftmq.selector" . -}}
metadata:
  {{- $scrape := dict "prometheus.io/scrape" "true" "prometheus.io/port" "8080" }}
  {{- include "raftmq.podMetadata" (merge (dict "annotations" $scrape) .) | nindent 2 }}
spec:
  {{- include "raftmq.pod" (dict "root" $root "account" $name) | nindent 2 }}
  {{- include "raftmq.spread" (dict "spread" $root.Values.spread "selector" $selector) | nindent 2 }}
  terminationGracePeriodSeconds: 15
  containers:
    - name: namesrv
      {{- include "raftmq.container" $root | nindent 6 }}
      {{- if not $root.Values.security.tls }}
      # Without a CA, a name server starts only if it may accept plaintext from brokers. A plain variable
      # would also apply when the optional ConfigMap supplies a CA, and would then disable its checks.
      command: [sh, -c, '[ -n "$RAFTMQ_TLS_CA" ] || export RAFTMQ_ALLOW_PLAINTEXT=all; exec raftmq "$@"', sh]
      {{- end }}
      args: [namesrv]
      env:
        - {name: RAFTMQ_LISTEN, value: "[::]:8081"}
        - {name: RAFTMQ_REMOTING_LISTEN, value: "[::]:9876"}
        {{- if ne $external.access "none" }}
        - {name: RAFTMQ_LISTENERS, value: {{ include "raftmq.listener" $root | quote }}}
        {{- end }}
        - {name: RAFTMQ_HTTP_LISTEN, value: "[::]:8080"}
        - {name: RAFTMQ_TLS_NAMES, value: {{ join "," .tlsNames | quote }}}
        {{- print (include "raftmq.tls" $root) (include "raftmq.env" $root.Values.namesrv) | trim | nindent 8 }}
      ports:
        - {name: client, containerPort: 8081}
        - {name: remoting, containerPort: 9876}
        {{- if ne $external.access "none" }}
        - {name: ext-client, containerPort: 9081}
        {{- end }}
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
        {{- toYaml $root.Values.namesrv.resources | nindent 8 }}
      volumeMounts:
        {{- include "raftmq.securityMounts" $root | nindent 8 }}
  volumes:
    - name: security
      projected:
        sources:
          {{- $issued := and $root.Values.security.tls $root.Values.security.issuer }}
          {{- if $issued }}
          {{- include "raftmq.issued" $name | nindent 10 }}
          {{- else }}
          - secret:
              name: {{ include "raftmq.secret" $root | quote }}
              optional: {{ not $root.Values.security.tls }}
              # Omits the brokers' key and the bootstrap user, which grant access to all data.
              {{- $ca := include "raftmq.ca" $root | fromJson | empty | ternary "{key: ca.crt, path: ca.crt}, " "" }}
              items: [{{ $ca }}{key: namesrv.crt, path: tls.crt}, {key: namesrv.key, path: tls.key}]
          {{- end }}
    {{- with include "raftmq.caVolume" $root | trim }}
    {{- . | nindent 4 }}
    {{- end }}
{{- end }}
