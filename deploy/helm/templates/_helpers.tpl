{{/* Validates the values where the schema cannot give a helpful error message. */}}
{{- define "raftmq.check" }}
{{- if and .Values.security.users (not .Values.security.tls) }}
{{- fail "security.users requires security.tls: without TLS, an attacker on the network can impersonate any user; enable both or disable both" }}
{{- end }}
{{- if .Values.security.tls }}
{{- include "raftmq.checkCa" . }}
{{- end }}
{{- if and (ne .Values.external.access "none") (not .Values.external.domain) }}
{{- fail "external.access requires external.domain, which brokers advertise to external clients" }}
{{- end }}
{{- if .Values.sites }}
{{- include "raftmq.checkSites" . }}
{{- end }}
{{- $taken := dict }}
{{- $has_staying := false }}
{{- range $group, $broker := include "raftmq.brokerGroups" . | fromJson }}
{{- $has_staying = or $has_staying (not $broker.retire) }}
{{- if and $broker.retire $.Values.sites }}
{{- fail "retire does not work with sites; run `raftmq cluster drain-broker-group`, and then disable the broker group" }}
{{- end }}
{{- $ports := toString $broker.nodePorts }}
{{- if and (eq $.Values.external.access "nodePorts") (hasKey $taken $ports) }}
{{- fail (printf "%s and %s have the same node ports: set brokerGroups.%s.nodePorts to 30, 31 or 32" (get $taken $ports) $group $group) }}
{{- end }}
{{- $_ := set $taken $ports $group }}
{{- if not (regexMatch "^broker-[a-z]+$" $group) }}
{{- fail (printf "invalid broker group name %s: expected broker- followed by lowercase letters, such as broker-b" $group) }}
{{- end }}
{{- if gt (len $broker.name) 52 }}
{{- fail (printf "%s exceeds the limit of 52 characters for a StatefulSet name; choose a shorter name for the release or the broker group" $broker.name) }}
{{- end }}
{{- end }}
{{- if not $has_staying }}
{{- fail "brokerGroups must contain at least one broker group that does not retire" }}
{{- end }}
{{- end }}

{{/*
cert-manager writes the root of the issuer's chain into ca.crt, and the chain into tls.crt. Trusting either could admit the
certificates of every CA under that root. The chart cannot tell who writes a Secret, so it rejects these keys in all of them.
*/}}
{{- define "raftmq.checkCa" }}
{{- $values := .Values.security.ca | default dict }}
{{- $ca := include "raftmq.ca" . | fromJson }}
{{- if and $values.configMap $values.secret }}
{{- fail "set either security.ca.configMap or security.ca.secret, not both" }}
{{- end }}
{{- if and .Values.security.issuer (not $ca) }}
{{- fail (printf "security.issuer requires security.ca.configMap or security.ca.secret, because the ca.crt of cert-manager can be a root that also admits the certificates of other CAs; put only the certificate of the issuer's own CA into a file, run `kubectl --namespace %s create configmap %s-ca --from-file=ca-bundle.crt=FILE`, and set security.ca.configMap=%[2]s-ca" .Release.Namespace (include "raftmq.fullname" .)) }}
{{- end }}
{{- if and $values.secret (has $ca.key (list "ca.crt" "tls.crt")) }}
{{- fail (printf "security.ca.key must not be %s for a Secret, because cert-manager writes that key, and may put a shared root CA into it; copy only this cluster's CA certificate to another key, such as ca-bundle.crt" $ca.key) }}
{{- end }}
{{- end }}

{{- define "raftmq.checkSites" }}
{{- $own := include "raftmq.site" . | fromJson }}
{{- if not $own }}
{{- fail (printf "sites has no entry for this release; set site to one of %s" (keys .Values.sites | sortAlpha | join ", ")) }}
{{- end }}
{{- $taken := dict }}
{{- range $name, $site := .Values.sites }}
{{- range $key := list "domain" "firstNodeId" }}
{{- $value := printf "%s %v" $key (get $site $key) }}
{{- if hasKey $taken $value }}
{{- fail (printf "the sites %s and %s have the same %s" (get $taken $value) $name $value) }}
{{- end }}
{{- $_ := set $taken $value $name }}
{{- end }}
{{- end }}
{{- if not .Values.networkPolicy.sites }}
{{- fail "the network policy would block the other sites; list their addresses in networkPolicy.sites" }}
{{- end }}
{{- if and (hasKey $own "loadBalancers") (or (not .Values.security.tls) (eq .Values.security.allowPlaintext "all")) }}
{{- fail "the loadBalancers of a site expose the peer and admin ports, so they require security.tls, and an allowPlaintext other than all" }}
{{- end }}
{{- if and (eq .Values.external.access "nodePorts") (gt (int $own.firstNodeId) 1) }}
{{- fail "a node port has only one digit for the node id, so this site needs another external.access" }}
{{- end }}
{{- end }}

{{/* The entry of this release in `sites` as JSON. It is empty if there is none. */}}
{{- define "raftmq.site" }}
{{- get (.Values.sites | default dict) (.Values.site | default "main") | default dict | toJson }}
{{- end }}

{{/* The annotations, if any, and the start of the spec of the Service `name`, to which other sites connect. */}}
{{- define "raftmq.siteService" }}
{{- $site := include "raftmq.site" .root | fromJson }}
{{- if and (hasKey $site "loadBalancers") (not .isSpare) }}
{{- $dns := dict "external-dns.alpha.kubernetes.io/hostname" (printf "%s.%s" .name $site.domain) }}
  annotations: {{ merge (dict) $site.loadBalancers $dns | toJson }}
spec:
  type: LoadBalancer
  # Preserves the source address, which the network policy checks.
  externalTrafficPolicy: Local
{{- else }}
spec:
{{- end }}
{{- end }}

{{/* The prefix of the names of all objects. A dependency adds its name, because its parent may use the bare release name. */}}
{{- define "raftmq.fullname" }}
{{- $name := .Values.nameOverride | default (ternary "" (lower .Chart.Name) .Chart.IsRoot) }}
{{- .Values.fullnameOverride | default (list .Release.Name $name | compact | join "-") }}
{{- end }}

{{/*
Merges the map `over` into the map `base`, which it changes. Like a strategic merge patch, it merges maps and
the lists in `$ids`, replaces other values, and removes a key whose value is null.
*/}}
{{- define "raftmq.merge" }}
{{- $ids := dict "containers" "name" "initContainers" "name" "env" "name" "volumes" "name" "volumeMounts" "mountPath" "ports" "containerPort" }}
{{- $base := .base }}
{{- range $key, $value := .over }}
{{- $old := get $base $key }}
{{- if kindIs "invalid" $value }}
{{- $_ := unset $base $key }}
{{- else if and (kindIs "map" $value) (kindIs "map" $old) }}
{{- include "raftmq.merge" (dict "base" $old "over" $value) }}
{{- else if and (kindIs "slice" $value) (hasKey $ids $key) }}
{{- $id := get $ids $key }}
{{- $items := $old | default list }}
{{- range $item := $value }}
{{- $same := dict }}
{{- range $items }}
{{- if eq (get . $id | toString) (get $item $id | toString) }}
{{- $same = . }}
{{- end }}
{{- end }}
{{- if $same }}
{{- /* A variable or a volume has only one source. */}}
{{- if has $key (list "env" "volumes") }}
{{- range keys $same }}
{{- $_ := unset $same . }}
{{- end }}
{{- end }}
{{- include "raftmq.merge" (dict "base" $same "over" $item) }}
{{- else }}
{{- $items = append $items (deepCopy $item) }}
{{- end }}
{{- end }}
{{- $_ := set $base $key $items }}
{{- else if and (kindIs "slice" $value) (eq $key "envFrom") }}
{{- $_ := set $base $key (concat ($old | default list) $value) }}
{{- else }}
{{- $_ := set $base $key (deepCopy $value) }}
{{- end }}
{{- end }}
{{- end }}

{{/* The pod template whose text is `generated`, with the `podTemplate` and the `groupPodTemplate` of `values` merged over it. */}}
{{- define "raftmq.podTemplate" }}
{{- if or .values.podTemplate .values.groupPodTemplate }}
{{- $pod := fromYaml .generated }}
{{- $labels := keys $pod.metadata.labels }}
{{- range $template := list .values.podTemplate .values.groupPodTemplate | compact }}
{{- range $key, $_ := dig "metadata" "labels" dict $template }}
{{- if has $key $labels }}
{{- fail (printf "the label %s is set by the chart and cannot be changed" $key) }}
{{- end }}
{{- end }}
{{- include "raftmq.merge" (dict "base" $pod "over" $template) }}
{{- end }}
{{- toYaml $pod }}
{{- else }}
{{- .generated }}
{{- end }}
{{- end }}

{{/*
The values of each broker group as JSON, including the defaults from `broker`, the `name` of its objects,
its `firstNodeId` in this site, and its `members` in all sites.
The objects of broker-a have a shorter name, because most clusters have no other broker
group. It omits the broker groups that are disabled or null. Null cannot remove broker-a from a running
release, because Helm then restores it from values.yaml.
*/}}
{{- define "raftmq.brokerGroups" }}
{{- $all := dict }}
{{- range $group, $own := .Values.brokerGroups }}
{{- if kindIs "map" $own }}
{{- $name := printf "%s-%s" (include "raftmq.fullname" $) (eq $group "broker-a" | ternary "broker" $group) }}
{{- $broker := mergeOverwrite (deepCopy $.Values.broker) (omit $own "podTemplate") (dict "name" $name) }}
{{- $_ := set $broker "groupPodTemplate" $own.podTemplate }}
{{- $members := list }}
{{- range $site := $.Values.sites | default (dict "main" (dict "firstNodeId" 1)) }}
{{- range until (int ($site.nodes | default $broker.nodes)) }}
{{- $node := add $site.firstNodeId . }}
{{- $host := list (printf "%s-%d" $name $node) $site.domain | compact | join "." }}
{{- $members = append $members (printf "%d=%s:8082" $node $host) }}
{{- end }}
{{- end }}
{{- $site := include "raftmq.site" $ | fromJson }}
{{- $broker = mergeOverwrite $broker (dict "members" $members "firstNodeId" 1) (pick $site "firstNodeId" "nodes") }}
{{- if $broker.enabled }}
{{- $_ := set $all $group $broker }}
{{- end }}
{{- end }}
{{- end }}
{{- toJson $all }}
{{- end }}

{{/*
The labels that select the pods of the release, or only those of `component` and `brokerGroup`, as a
flow mapping. Kubernetes does not allow a StatefulSet's selector to change.
*/}}
{{- define "raftmq.selector" -}}
{app.kubernetes.io/name: {{ .root.Values.nameOverride | default .root.Chart.Name }}, app.kubernetes.io/instance: {{ quote .root.Release.Name }}
{{- with .component }}, app.kubernetes.io/component: {{ . }}{{ end }}
{{- with .brokerGroup }}, raftmq/broker-group: {{ . }}{{ end }}}
{{- end }}

{{- define "raftmq.tag" }}
{{- .Values.image.tag | default .Chart.AppVersion }}
{{- end }}

{{/* The labels of an object. It takes the arguments of raftmq.selector. */}}
{{- define "raftmq.labels" }}
{{- $labels := include "raftmq.selector" . | fromYaml }}
{{- $version := include "raftmq.tag" .root | splitList "@" | first | trunc 63 | trimAll "._-" }}
{{- $_ := set $labels "app.kubernetes.io/version" $version }}
{{- $_ := set $labels "app.kubernetes.io/managed-by" .root.Release.Service }}
{{- /* Pods omit the chart version, so that a new chart alone does not restart them. */}}
{{- if not .isPod }}
{{- $_ := set $labels "helm.sh/chart" (printf "%s-%s" .root.Chart.Name .root.Chart.Version | replace "+" "_") }}
{{- end }}
{{- range $key, $value := .root.Values.commonLabels }}
{{- if hasKey $labels $key }}
{{- fail (printf "the label %s is set by the chart and cannot be changed" $key) }}
{{- end }}
{{- $_ := set $labels $key $value }}
{{- end }}
{{- toYaml $labels }}
{{- end }}

{{/* The labels and annotations of a pod. It takes the arguments of raftmq.selector, and `annotations`. */}}
{{- define "raftmq.podMetadata" -}}
labels:
  {{- include "raftmq.labels" (merge (dict "isPod" true) .) | nindent 2 }}
{{- with .annotations }}
annotations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/* The settings of the listener for external clients that brokers and name servers share. */}}
{{- define "raftmq.listener" -}}
name=external listen=[::]:9081{{ range .Values.external.proxies }} proxy={{ . }}{{ end }}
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
  labels: {{- .labels | nindent 4 }}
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
      {{- /* The listener's client port also serves AMQP, and the remoting clients of a name server. */}}
      targetPort: ext-{{ has $port (list 5672 9876) | ternary "client" $target }}
      {{- if $is_node_port }}
      nodePort: {{ $.digits }}{{ mod $port 100 | printf "%02d" }}
      {{- end }}
  {{- end }}
{{- end }}

{{/* The fields that all pods share. `account` is the service account that the chart creates for the pod. */}}
{{- define "raftmq.pod" -}}
{{- $values := .root.Values -}}
serviceAccountName: {{ quote .account }}
automountServiceAccountToken: false
# Service link variables would start with RAFTMQ_ and collide with the configuration variables.
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  {{- with $values.userId }}
  runAsUser: {{ int . }}
  runAsGroup: {{ int . }}
  fsGroup: {{ int . }}
  {{- end }}
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- end }}

{{/* The placement of pods with the same `selector`. See `spread` in values.yaml. */}}
{{- define "raftmq.spread" -}}
affinity:
  podAntiAffinity:
{{- if eq .spread "preferred" }}
    # Allows a trial on one machine. The chart's other profiles require one machine per pod.
    preferredDuringSchedulingIgnoredDuringExecution:
      - weight: 100
        podAffinityTerm:
          topologyKey: kubernetes.io/hostname
          labelSelector: {matchLabels: {{ .selector }}}
{{- else }}
    requiredDuringSchedulingIgnoredDuringExecution:
      - topologyKey: kubernetes.io/hostname
        labelSelector: {matchLabels: {{ .selector }}}
topologySpreadConstraints:
  - topologyKey: topology.kubernetes.io/zone
    maxSkew: 1
    whenUnsatisfiable: {{ eq .spread "zones" | ternary "DoNotSchedule" "ScheduleAnyway" }}
    {{- if eq .spread "zones" }}
    # With only two zones, one zone would hold a quorum of the nodes.
    minDomains: 3
    {{- end }}
    labelSelector: {matchLabels: {{ .selector }}}
{{- end }}
{{- end }}

{{/* The fields that all containers share. */}}
{{- define "raftmq.container" -}}
{{- $repository := .Values.image.repository -}}
{{- with dig "imageRegistry" "" (.Values.global | default dict) -}}
{{- $repository = printf "%s/%s" (trimSuffix "/" .) (regexReplaceAll "^[^/]*[.:][^/]*/" $repository "") -}}
{{- end -}}
image: "{{ $repository }}:{{ include "raftmq.tag" . }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
# Optional extra settings for all servers. See docs/guides/kubernetes.md.
envFrom:
  - configMapRef: {name: {{ include "raftmq.fullname" . }}-security, optional: true}
{{- end }}

{{/* The envFrom entry with the object store credentials. */}}
{{- define "raftmq.objectStore" }}
{{- $named := .Values.objectStore.existingSecret -}}
- secretRef: {name: {{ $named | default (printf "%s-object-store" (include "raftmq.fullname" .)) | quote }}, optional: {{ not $named }}}
{{- end }}

{{/* The entries for the variables in `env`. Logs are JSON unless `env` selects another format. */}}
{{- define "raftmq.env" }}
{{- range $key, $value := merge (deepCopy (.env | default dict)) (dict "RAFTMQ_LOG_FORMAT" "json") }}
{{- if regexMatch "^(POD_NAME|POD_NAMESPACE|RAFTMQ_(NODE_ID|SITE|BROKER_GROUP|FOUNDER|MEMBERS|NAME_SERVERS|DATA_DIR|ADMIN|ENDPOINT|.*_ADVERTISE.*|.*LISTEN|LISTENERS|TLS_NAMES))$" $key }}
{{- fail (printf "env must not set %s, because the chart sets it for each node" $key) }}
{{- else if regexMatch "^RAFTMQ_(TLS_(CERTIFICATE|KEY|CA)|ALLOW_PLAINTEXT|ALLOW_ANONYMOUS|REQUIRE_AUTH|BOOTSTRAP_USER)$" $key }}
{{- fail (printf "env must not set %s; use the values under security instead" $key) }}
{{- else if eq $key "RAFTMQ_METRICS_TOKEN" }}
{{- fail (printf "env must not set %s; use monitoring.existingSecret instead" $key) }}
{{- else if kindIs "map" $value }}
- {name: {{ quote $key }}, valueFrom: {{ toJson $value }}}
{{- else if kindIs "string" $value }}
- {name: {{ quote $key }}, value: {{ quote $value }}}
{{- end }}
{{- end }}
{{- end }}

{{/* The TLS environment variables. */}}
{{- define "raftmq.tls" -}}
{{- if .Values.security.tls }}
- {name: RAFTMQ_TLS_CERTIFICATE, value: /security/tls.crt}
- {name: RAFTMQ_TLS_KEY, value: /security/tls.key}
- {name: RAFTMQ_TLS_CA, value: {{ include "raftmq.ca" . | fromJson | empty | ternary "/security/ca.crt" "/trusted-ca/ca.crt" }}}
- {name: RAFTMQ_ALLOW_PLAINTEXT, value: {{ .Values.security.allowPlaintext }}}
{{- end }}
{{- end }}

{{/* The TLS and authentication environment variables. Commands authenticate as the bootstrap user. */}}
{{- define "raftmq.security" -}}
{{- include "raftmq.tls" . }}
{{- if .Values.security.users }}
- {name: RAFTMQ_REQUIRE_AUTH, value: "true"}
- {name: RAFTMQ_BOOTSTRAP_USER, value: "@/security/bootstrap-user"}
{{- end }}
{{- end }}

{{- define "raftmq.secret" }}
{{- .Values.security.existingSecret | default (printf "%s-security" (include "raftmq.fullname" .)) }}
{{- end }}

{{/* The Secret with the token that Prometheus sends to the brokers. */}}
{{- define "raftmq.metricsSecret" }}
{{- .Values.monitoring.existingSecret | default (printf "%s-metrics" (include "raftmq.fullname" .)) }}
{{- end }}

{{/* The `kind`, `name` and `key` of security.ca as JSON. It is empty without TLS, or if the CA is the ca.crt of raftmq.secret. */}}
{{- define "raftmq.ca" }}
{{- $values := .Values.security.ca | default dict }}
{{- $ca := dict }}
{{- range $kind, $name := pick $values "configMap" "secret" }}
{{- if and $name $.Values.security.tls }}
{{- $ca = dict "kind" $kind "name" $name "key" ($values.key | default "ca-bundle.crt") }}
{{- end }}
{{- end }}
{{- toJson $ca }}
{{- end }}

{{/* The volume of security.ca, if that is set. It is separate, so that it also applies if a podTemplate replaces `security`. */}}
{{- define "raftmq.caVolume" }}
{{- with include "raftmq.ca" . | fromJson }}
- name: trusted-ca
  projected:
    sources:
      - {{ .kind }}: {name: {{ quote .name }}, items: [{key: {{ quote .key }}, path: ca.crt}]}
{{- end }}
{{- end }}

{{/* The mounts of the certificates, the bootstrap user and the trusted CA. A subPath would get no updates. */}}
{{- define "raftmq.securityMounts" -}}
- {name: security, mountPath: /security, readOnly: true}
{{- if include "raftmq.ca" . | fromJson }}
- {name: trusted-ca, mountPath: /trusted-ca, readOnly: true}
{{- end }}
{{- end }}

{{/* The source with the certificate and key in the cert-manager Secret of this name. It omits ca.crt; see raftmq.checkCa. */}}
{{- define "raftmq.issued" -}}
- secret: {name: {{ . }}-certificate, items: [{key: tls.crt, path: tls.crt}, {key: tls.key, path: tls.key}]}
{{- end }}

{{/* The volumes with the certificates, the bootstrap user and the trusted CA. cert-manager writes to a separate Secret. */}}
{{- define "raftmq.securityVolumes" -}}
- name: security
  projected:
    sources:
      {{- $issued := and .Values.security.tls .Values.security.issuer }}
      {{- $needed := or .Values.security.users (and .Values.security.tls (not $issued)) }}
      - secret: {name: {{ include "raftmq.secret" . | quote }}, optional: {{ not $needed }}}
      {{- if $issued }}
      {{- include "raftmq.issued" (include "raftmq.fullname" .) | nindent 6 }}
      {{- end }}
{{- include "raftmq.caVolume" . }}
{{- end }}

{{/*
The template of a pod that runs commands against the cluster. `values` has its resources, env and podTemplate,
and `volumes` and `mounts` are those that the chart adds. It presents the brokers' certificate, because the
admin port rejects that of the name servers.
*/}}
{{- define "raftmq.commandPod" }}
{{- include "raftmq.podTemplate" (dict "values" .values "generated" (include "raftmq.generatedCommandPod" .)) }}
{{- end }}

{{- define "raftmq.generatedCommandPod" -}}
metadata:
  {{- include "raftmq.podMetadata" . | nindent 2 }}
spec:
  restartPolicy: {{ .restartPolicy | default "Never" }}
  {{- with .graceSeconds }}
  terminationGracePeriodSeconds: {{ . }}
  {{- end }}
  {{- include "raftmq.pod" (dict "root" .root "account" (include "raftmq.fullname" .root)) | nindent 2 }}
  containers:
    - name: {{ .container | default .component }}
      {{- include "raftmq.container" .root | nindent 6 }}
      {{- if eq .component "backup" }}
        {{- include "raftmq.objectStore" .root | nindent 8 }}
      {{- end }}
      command: {{ toJson .command }}
      env:
        - {name: RAFTMQ_ENDPOINT, value: "{{ include "raftmq.fullname" .root }}-namesrv:8081"}
        {{- print (include "raftmq.security" .root) (include "raftmq.env" .values) | trim | nindent 8 }}
      terminationMessagePolicy: FallbackToLogsOnError
      resources: {{ toJson .values.resources }}
      volumeMounts:
        {{- include "raftmq.securityMounts" .root | nindent 8 }}
        - {name: tmp, mountPath: /tmp}
        {{- with .mounts }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumes:
    {{- include "raftmq.securityVolumes" .root | nindent 4 }}
    - {name: tmp, emptyDir: {}}
    {{- with .volumes }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end }}

{{/* The volume with the topology that `raftmq apply` reads, and its mount. A subPath would get no updates. */}}
{{- define "raftmq.topologyVolume" -}}
{name: topology, configMap: {name: {{ include "raftmq.fullname" . }}-topology}}
{{- end }}
{{- define "raftmq.topologyMount" -}}
{name: topology, mountPath: /etc/raftmq/topology, readOnly: true}
{{- end }}

{{/* The name of the broker group that founds the cluster. */}}
{{- define "raftmq.founder" }}
{{- $names := include "raftmq.brokerGroups" . | fromJson | keys | sortAlpha }}
{{- $founder := .Values.founder | default (ternary "broker-a" (first $names) (has "broker-a" $names)) }}
{{- $founder }}
{{- end }}
