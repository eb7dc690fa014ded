{{- $values := .Values.backup }}
{{- if $values.enabled }}
{{- $name := printf "%s-backup" .Release.Name }}
{{- $scope := dict "root" $ "component" "backup" }}
{{- $command := concat (list "raftmq" "backup" "create" $values.location) ($values.extraArgs | default list | compact) }}
{{- $volumes := list }}
{{- $mounts := list }}
{{- with $values.existingClaim }}
{{- $volumes = list (dict "name" "backups" "persistentVolumeClaim" (dict "claimName" .)) }}
{{- $mounts = list (dict "name" "backups" "mountPath" "/backups") }}
{{- end }}
{{- $is_durable := regexMatch "^[a-z0-9]+://" $values.location }}
{{- range concat $mounts ($values.extraVolumeMounts | default list) }}
{{- $is_durable = or $is_durable (hasPrefix (printf "%s/" (clean .mountPath)) (printf "%s/" (clean $values.location))) }}
{{- end }}
{{- if not $is_durable }}
{{- fail (printf "backup.location %s is not on a volume; set backup.existingClaim, which is mounted at /backups, or use a URL such as s3://bucket/backups" $values.location) }}
{{- end }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}
  labels: {{- include "raftmq.labels" $scope | nindent 4 }}
spec:
  schedule: {{ quote $values.schedule }}
  timeZone: {{ quote $values.timeZone }}
  # Only one backup at a time may write to a location.
  concurrencyPolicy: Forbid
  jobTemplate:
    metadata:
      labels: {{- include "raftmq.labels" $scope | nindent 8 }}
    spec:
      # A retry reuses the files that the failed attempt has copied.
      backoffLimit: 3
      template:
        metadata:
          {{- include "raftmq.podMetadata" $scope | nindent 10 }}
        spec:
          {{- include "raftmq.commandPod" (merge (dict "command" $command "values" $values "volumes" $volumes "mounts" $mounts) $scope) | nindent 10 }}
{{- end }}
