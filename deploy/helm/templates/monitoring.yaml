{{- $labels := include "raftmq.labels" (dict "root" $) | fromYaml | merge (dict) (.Values.monitoring.labels | default dict) }}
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
    - port: http
      # Alerts and dashboards distinguish clusters by this label, so the default cluster name is
      # replaced with a unique one.
      metricRelabelings:
        - sourceLabels: [cluster]
          regex: DefaultCluster
          targetLabel: cluster
          replacement: {{ .Release.Namespace }}/{{ include "raftmq.fullname" . }}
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
  {{- (.Files.Glob "files/dashboards/*.json").AsConfig | nindent 2 }}
{{- end }}
