{{/* Validates the values where the schema cannot give a helpful error message. */}}
{{- define "raftmq.check" }}
{{- if and .Values.security.users (not .Values.security.tls) }}
{{- fail "security.users requires security.tls: without TLS, an attacker on the network can impersonate any user; enable both or disable both" }}
{{- end }}
{{- if and (ne .Values.external.access "none") (not .Values.external.domain) }}
{{- fail "external.access requires external.domain, which brokers advertise to clients" }}
{{- end }}
{{- $taken := dict }}
{{- range $group, $own := .Values.groups }}
{{- $ports := dig "nodePorts" $.Values.broker.nodePorts (default dict $own) | toString }}
{{- if and (eq $.Values.external.access "nodePorts") (hasKey $taken $ports) }}
{{- fail (printf "%s and %s have the same node ports: set groups.%s.nodePorts to 30, 31 or 32" (get $taken $ports) $group $group) }}
{{- end }}
{{- $_ := set $taken $ports $group }}
{{- if not (regexMatch "^broker-[a-z]+$" $group) }}
{{- fail (printf "invalid group name %s: expected broker- followed by lowercase letters, such as broker-b" $group) }}
{{- end }}
{{- $name := include "raftmq.name" (dict "release" $.Release.Name "group" $group) }}
{{- if gt (len $name) 52 }}
{{- fail (printf "%s exceeds the limit of 52 characters for a StatefulSet name; choose a shorter name for the release or the group" $name) }}
{{- end }}
{{- end }}
{{- end }}

{{/* The name of a group's objects. broker-a keeps the name from before the chart supported several groups. */}}
{{- define "raftmq.name" -}}
{{ .release }}-{{ eq .group "broker-a" | ternary "broker" .group }}
{{- end }}

{{/* A Service for external clients. Each node port is `digits` followed by the last two digits of the Service port. */}}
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
  {{- if not $is_node_port }}
  # Preserves the client's address. Node ports cannot, because every machine must forward them.
  externalTrafficPolicy: Local
  {{- end }}
  {{- if contains "pod-name" .selector }}
  # A per-node Service keeps routing while its pod terminates and clients move to other nodes.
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

{{/* The fields that all pods share. */}}
{{- define "raftmq.pod" -}}
automountServiceAccountToken: false
# Service link variables would start with RAFTMQ_ and collide with the configuration variables.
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

{{/* The placement of pods with the same `labels`. See `spread` in values.yaml. */}}
{{- define "raftmq.spread" -}}
affinity:
  podAntiAffinity:
{{- if eq .spread "preferred" }}
    # Allows a trial on one machine. The chart's other profiles require one machine per pod.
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
    # With only two zones, one zone would hold a quorum of the nodes.
    minDomains: 3
    {{- end }}
    labelSelector: {matchLabels: {{ .labels }}}
{{- end }}
{{- end }}

{{/* The fields that all containers share. */}}
{{- define "raftmq.container" -}}
image: {{ .Values.image }}
imagePullPolicy: IfNotPresent
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
# Optional extra settings for all servers. See README.md.
envFrom:
  - configMapRef: {name: {{ .Release.Name }}-security, optional: true}
{{- end }}

{{/* The TLS environment variables. */}}
{{- define "raftmq.tls" -}}
{{- if .Values.security.tls }}
- {name: RAFTMQ_TLS_CERTIFICATE, value: /security/tls.crt}
- {name: RAFTMQ_TLS_KEY, value: /security/tls.key}
- {name: RAFTMQ_TLS_CA, value: /security/ca.crt}
- {name: RAFTMQ_PLAINTEXT, value: {{ .Values.security.plaintext }}}
{{- end }}
{{- end }}

{{/* The TLS and authentication environment variables. */}}
{{- define "raftmq.security" -}}
{{- include "raftmq.tls" . }}
{{- if .Values.security.users }}
- {name: RAFTMQ_REQUIRE_AUTH, value: "true"}
- {name: RAFTMQ_FIRST_USER, value: "@/security/first-user"}
{{- end }}
{{- end }}

{{/* The volume with the certificates and the first user. cert-manager writes to a separate Secret. */}}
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
