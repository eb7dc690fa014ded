{{- $labels := include "raftmq.labels" (dict "root" $) | fromYaml | merge (dict) (.Values.monitoring.labels | default dict) }}
{{- $secret := include "raftmq.metricsSecret" . }}
{{- if and .Values.security.users (not .Values.monitoring.existingSecret) }}
{{- /*
Brokers read the token when they start, so it must survive an upgrade. `helm template` and Argo CD cannot read the
cluster, and would generate another one each time. Only a connected Helm gets a result for a list, even an empty one.
*/}}
{{- if lookup "v1" "ServiceAccount" .Release.Namespace "" }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $secret }}
  labels: {{- include "raftmq.labels" (dict "root" $) | nindent 4 }}
data:
  token: {{ lookup "v1" "Secret" .Release.Namespace $secret | dig "data" "token" (randAlphaNum 40 | b64enc) | quote }}
{{- else if .Values.monitoring.podMonitor }}
{{- fail "monitoring.podMonitor needs a metrics token, which the chart cannot keep without a connection to the cluster, as in helm template and Argo CD; create a Secret with a random value in the key token, and set monitoring.existingSecret to its name" }}
{{- end }}
{{- end }}
{{- if .Values.monitoring.podMonitor }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "raftmq.fullname" . }}
  labels: {{ toJson $labels }}
spec:
  selector:
    matchLabels: {{ include "raftmq.selector" (dict "root" $) }}
  podMetricsEndpoints:
    {{- range $component := list "broker" "namesrv" }}
    - port: http
      relabelings:
        - {action: keep, sourceLabels: [__meta_kubernetes_pod_label_app_kubernetes_io_component], regex: {{ $component }}}
      {{- /* The token goes only to a server with a broker's certificate, and never to a name server. */}}
      {{- if and $.Values.security.users (eq $component "broker") }}
      {{- $ca := include "raftmq.ca" $ | fromJson | default (dict "kind" "secret" "name" (include "raftmq.secret" $) "key" "ca.crt") }}
      scheme: https
      tlsConfig:
        serverName: raftmq-broker
        ca:
          {{ $ca.kind }}: {name: {{ quote $ca.name }}, key: {{ quote $ca.key }}}
      authorization:
        credentials: {name: {{ quote $secret }}, key: token}
      {{- end }}
      # Alerts and dashboards distinguish clusters by this label, so the default cluster name is
      # replaced with a unique one.
      metricRelabelings:
        - sourceLabels: [cluster]
          regex: DefaultCluster
          targetLabel: cluster
          replacement: {{ $.Release.Namespace }}/{{ include "raftmq.fullname" $ }}
    {{- end }}
{{- end }}
{{- if and (or .Values.monitoring.rules .Values.monitoring.dashboards) (not (.Files.Get "files/alerts.yml")) }}
{{- fail "the chart's source has no alerts or dashboards; install the packaged chart, or assemble it with deploy/chart.sh" }}
{{- end }}
{{- if .Values.monitoring.rules }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "raftmq.fullname" . }}
  labels: {{ toJson $labels }}
spec:
  {{- $runbooks := .Values.monitoring.runbookUrl | default "docs/runbooks" | trimSuffix "/" }}
  {{- .Files.Get "files/alerts.yml" | replace "runbook_url: docs/runbooks" (print "runbook_url: " $runbooks) | nindent 2 }}
{{- end }}
{{- if .Values.monitoring.dashboards }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "raftmq.fullname" . }}-dashboards
  labels: {{ merge (dict "grafana_dashboard" "1") $labels | toJson }}
data:
  {{- /* Grafana's sidecar writes the keys of all ConfigMaps into one folder, where equal names overwrite each other. */}}
  {{- $dashboards := dict }}
  {{- range $path, $_ := .Files.Glob "files/dashboards/*.json" }}
  {{- $_ := set $dashboards (print "raftmq-" (base $path)) ($.Files.Get $path) }}
  {{- end }}
  {{- toYaml $dashboards | nindent 2 }}
{{- end }}
