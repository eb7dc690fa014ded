{{/* What the schema of the values cannot say in words. */}}
{{- define "raftmq.check" }}
{{- if and .Values.security.users (not .Values.security.tls) }}
{{- fail "security.users needs security.tls: without TLS, anybody in the network can act as any user. Turn both on, or both off" }}
{{- end }}
{{- if and (ne .Values.external.access "none") (not .Values.external.domain) }}
{{- fail "external.access needs external.domain: clients are sent to names in it" }}
{{- end }}
{{- $taken := dict }}
{{- range $group, $own := .Values.groups }}
{{- $ports := dig "nodePorts" $.Values.broker.nodePorts (default dict $own) | toString }}
{{- if and (eq $.Values.external.access "nodePorts") (hasKey $taken $ports) }}
{{- fail (printf "%s and %s have the same node ports: set groups.%s.nodePorts to 30, 31 or 32" (get $taken $ports) $group $group) }}
{{- end }}
{{- $_ := set $taken $ports $group }}
{{- if not (regexMatch "^broker-[a-z]+$" $group) }}
{{- fail (printf "groups has %s: the name of a group is broker- and letters, such as broker-b" $group) }}
{{- end }}
{{- $name := include "raftmq.name" (dict "release" $.Release.Name "group" $group) }}
{{- if gt (len $name) 52 }}
{{- fail (printf "%s has more than the 52 characters that the name of a StatefulSet can have: choose a shorter name for the release or the group" $name) }}
{{- end }}
{{- end }}
{{- end }}

{{/* What the objects of a group are called. Those of the first one were named before there could be others. */}}
{{- define "raftmq.name" -}}
{{ .release }}-{{ eq .group "broker-a" | ternary "broker" .group }}
{{- end }}

{{/* A Service for clients outside. It leads to ready pods only. `digits` begin its node ports, which end as its ports do. */}}
{{- define "raftmq.external" }}
{{- $external := .root.Values.external }}
{{- $is_node_port := eq $external.access "nodePorts" }}
{{- $dns := dict "external-dns.alpha.kubernetes.io/hostname" (printf "%s.%s" .name $external.domain) }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .name }}-external
  labels: {{ .labels }}
  annotations: {{ merge (dict) $external.annotations ($is_node_port | ternary dict $dns) | toJson }}
spec:
  type: {{ $is_node_port | ternary "NodePort" "LoadBalancer" }}
  {{- if contains "pod-name" .selector }}
  # Of one node: it serves while its pod terminates and clients move.
  publishNotReadyAddresses: true
  {{- end }}
  selector: {{ .selector }}
  ports:
  {{- range $target, $port := .ports }}
    - name: {{ $target }}
      port: {{ $port }}
      targetPort: {{ $target }}
      {{- if $is_node_port }}
      nodePort: {{ $.digits }}{{ mod $port 100 | printf "%02d" }}
      {{- end }}
  {{- end }}
{{- end }}

{{/* Fields of every pod. */}}
{{- define "raftmq.pod" -}}
automountServiceAccountToken: false
# The variables it would add begin with RAFTMQ_, like those that are configuration.
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  {{- with .Values.userId }}
  runAsUser: {{ int . }}
  runAsGroup: {{ int . }}
  fsGroup: {{ int . }}
  {{- end }}
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- with .Values.pod }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{/* Where pods with the same `labels` go: see `spread` in the values. */}}
{{- define "raftmq.spread" -}}
affinity:
  podAntiAffinity:
{{- if eq .spread "preferred" }}
    # So that one machine is enough to try it. The chart's other profiles require a machine for each.
    preferredDuringSchedulingIgnoredDuringExecution:
      - weight: 100
        podAffinityTerm:
          topologyKey: kubernetes.io/hostname
          labelSelector: {matchLabels: {{ .labels }}}
{{- else }}
    requiredDuringSchedulingIgnoredDuringExecution:
      - topologyKey: kubernetes.io/hostname
        labelSelector: {matchLabels: {{ .labels }}}
topologySpreadConstraints:
  - topologyKey: topology.kubernetes.io/zone
    maxSkew: 1
    whenUnsatisfiable: {{ eq .spread "zones" | ternary "DoNotSchedule" "ScheduleAnyway" }}
    {{- if eq .spread "zones" }}
    # In two zones, one would have two of three nodes.
    minDomains: 3
    {{- end }}
    labelSelector: {matchLabels: {{ .labels }}}
{{- end }}
{{- end }}

{{/* Fields of every container. */}}
{{- define "raftmq.container" -}}
image: {{ .Values.image }}
imagePullPolicy: IfNotPresent
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
# More settings of all servers, if there are any: README.md.
envFrom:
  - configMapRef: {name: {{ .Release.Name }}-security, optional: true}
{{- end }}

{{/* Where a server finds its certificate. */}}
{{- define "raftmq.tls" -}}
{{- if .Values.security.tls }}
- {name: RAFTMQ_TLS_CERTIFICATE, value: /security/tls.crt}
- {name: RAFTMQ_TLS_KEY, value: /security/tls.key}
- {name: RAFTMQ_TLS_CA, value: /security/ca.crt}
- {name: RAFTMQ_PLAINTEXT, value: {{ .Values.security.plaintext }}}
{{- end }}
{{- end }}

{{/* The same, and the first user. */}}
{{- define "raftmq.security" -}}
{{- include "raftmq.tls" . }}
{{- if .Values.security.users }}
- {name: RAFTMQ_REQUIRE_AUTH, value: "true"}
- {name: RAFTMQ_FIRST_USER, value: "@/security/first-user"}
{{- end }}
{{- end }}

{{/* The files. cert-manager writes into a Secret of its own. */}}
{{- define "raftmq.volume" -}}
- name: security
  projected:
    sources:
      {{- $issued := and .Values.security.tls .Values.security.issuer }}
      {{- $needed := or .Values.security.users (and .Values.security.tls (not $issued)) }}
      - secret: {name: {{ .Release.Name }}-security, optional: {{ not $needed }}}
      {{- if $issued }}
      - secret: {name: {{ .Release.Name }}-certificate}
      {{- end }}
{{- end }}
