# Two independent name servers.
#
# Brokers register with every address in their name_servers list. Behind a single Service, only one
# name server would receive each registration. Each name server therefore has a dedicated Service
# for brokers, and clients use a third Service that covers both.
#
# Name servers are stateless. They run as a StatefulSet because its rolling update restarts them one
# at a time, and stops if one does not become ready.
{{- $release := .Release.Name }}
{{- $own_pods := dict "podSelector" (dict "matchLabels" (dict "app.kubernetes.io/name" $release)) }}
{{- $labels := printf "{app.kubernetes.io/name: %s, app.kubernetes.io/component: namesrv}" $release }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $release }}-namesrv
  labels: {{ $labels }}
spec:
  selector: {{ $labels }}
  ports:
    - {name: client, port: 8081, targetPort: client}
    - {name: classic, port: 9876, targetPort: classic}
{{- $external := .Values.external }}
{{- /* Brokers serve the routes of their group, so one group behind one load balancer needs no external name server. */}}
{{- if or (has $external.access (list "loadBalancers" "nodePorts")) (and (eq $external.access "oneLoadBalancer") (gt (len .Values.groups) 1)) }}
{{- $ports := dict "client" 8081 "classic" 9876 }}
{{- include "raftmq.external" (dict "root" $ "name" (printf "%s-namesrv" $release) "labels" $labels "selector" $labels "ports" $ports "digits" "300") }}
{{- end }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $release }}-namesrv
  labels: {{ $labels }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{ $labels }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $release }}-namesrv
  labels: {{ $labels }}
spec:
  podSelector:
    matchLabels: {{ $labels }}
  policyTypes: [Ingress]
  ingress:
    # Brokers register on the same port on which clients query routes.
    - ports:
        - {port: client}
        - {port: classic}
      {{- with .Values.networkPolicy.clients }}
      from: {{ append . $own_pods | toJson }}
      {{- end }}
    - ports:
        - {port: http}
      {{- with .Values.networkPolicy.metrics }}
      from: {{ toJson . }}
      {{- end }}
{{- $name := printf "%s-namesrv" $release }}
{{- range $number, $letter := list "a" "b" }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-{{ $letter }}
  labels: {{ $labels }}
spec:
  # A name server becomes ready when brokers register, so they must be able to reach it before that.
  publishNotReadyAddresses: true
  selector: {statefulset.kubernetes.io/pod-name: {{ $name }}-{{ $number }}}
  ports:
    - {name: client, port: 8081, targetPort: client}
    - {name: classic, port: 9876, targetPort: classic}
{{- end }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
spec:
  serviceName: {{ $name }}
  replicas: 2
  podManagementPolicy: Parallel
  # All machines need a few seconds to route clients to a restarted name server. The other name
  # server must not restart before then.
  minReadySeconds: 5
  selector:
    matchLabels: {{ $labels }}
  template:
    metadata:
      labels: {{ $labels }}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "8080"}
    spec:
      {{- include "raftmq.pod" $ | nindent 6 }}
      {{- include "raftmq.spread" (dict "spread" $.Values.spread "labels" $labels) | nindent 6 }}
      terminationGracePeriodSeconds: 15
      containers:
        - name: namesrv
          {{- include "raftmq.container" $ | nindent 10 }}
          args: [namesrv]
          env:
            - {name: RAFTMQ_LISTEN, value: "[::]:8081"}
            - {name: RAFTMQ_REMOTING_LISTEN, value: "[::]:9876"}
            - {name: RAFTMQ_HTTP_LISTEN, value: "[::]:8080"}
            - {name: RAFTMQ_TLS_NAMES, value: "{{ $name }},{{ $name }}-a,{{ $name }}-b,localhost{{ with $external.domain }},{{ $name }}.{{ . }},{{ . }}{{ end }}"}
            - {name: RAFTMQ_LOG_FORMAT, value: json}
            {{- with include "raftmq.tls" $ | trim }}
            {{- nindent 12 . }}
            {{- end }}
          ports:
            - {name: client, containerPort: 8081}
            - {name: classic, containerPort: 9876}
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
            {{- toYaml $.Values.namesrv.resources | nindent 12 }}
          volumeMounts:
            - {name: security, mountPath: /security, readOnly: true}
      volumes:
        - name: security
          projected:
            sources:
              {{- $issued := and .Values.security.tls .Values.security.issuer }}
              {{- if $issued }}
              - secret: {name: {{ $name }}-certificate}
              {{- else }}
              - secret:
                  name: {{ $release }}-security
                  optional: {{ not .Values.security.tls }}
                  # Omits the brokers' key and the first user, which grant access to all data.
                  items: [{key: ca.crt, path: ca.crt}, {key: namesrv.crt, path: tls.crt}, {key: namesrv.key, path: tls.key}]
              {{- end }}
