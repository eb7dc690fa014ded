{{- $values := .Values.backup }}
{{- if $values.enabled }}
{{- $scope := dict "root" $ "component" "backup" }}
{{- $command := concat (list "raftmq" "backup" "create" $values.location) ($values.extraArgs | default list | compact) }}
{{- $volumes := list }}
{{- $mounts := list }}
{{- with $values.existingClaim }}
{{- $volumes = list (dict "name" "backups" "persistentVolumeClaim" (dict "claimName" .)) }}
{{- $mounts = list (dict "name" "backups" "mountPath" "/backups") }}
{{- end }}
{{- $is_durable := regexMatch "^[a-z0-9]+://" $values.location }}
{{- $pod := include "raftmq.commandPod" (merge (dict "values" $values "mounts" $mounts) $scope) | fromYaml }}
{{- /* The first mounts are the certificates and a temporary directory. */}}
{{- $own_mounts := include "raftmq.securityMounts" $ | fromYamlArray | len | add1 }}
{{- range slice (first $pod.spec.containers).volumeMounts $own_mounts }}
{{- $is_durable = or $is_durable (hasPrefix (printf "%s/" (clean .mountPath)) (printf "%s/" (clean $values.location))) }}
{{- end }}
{{- if not $is_durable }}
{{- fail (printf "backup.location %s is not on a volume; set backup.existingClaim, which is mounted at /backups, or use a URL such as s3://bucket/backups" $values.location) }}
{{- end }}
{{- $jobs := list (dict "name" "backup" "schedule" $values.schedule "command" $command) }}
{{- $keep := list }}
{{- with $values.keepLast }}
{{- $keep = append $keep (printf "--keep-last=%d" (int .)) }}
{{- end }}
{{- with $values.keepWithin }}
{{- $keep = append $keep (printf "--keep-within=%s" .) }}
{{- end }}
{{- if $keep }}
{{- /* The prune has its own job, so that its retries create no backups that displace older ones. */}}
{{- $prune := concat (list "raftmq" "backup" "prune" $values.location "--execute") $keep }}
{{- $jobs = append $jobs (dict "name" "prune" "schedule" $values.pruneSchedule "command" $prune) }}
{{- end }}
{{- range $jobs }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ include "raftmq.fullname" $ }}-{{ .name }}
  labels: {{- include "raftmq.labels" $scope | nindent 4 }}
spec:
  schedule: {{ quote .schedule }}
  timeZone: {{ quote $values.timeZone }}
  concurrencyPolicy: Forbid
  jobTemplate:
    metadata:
      labels: {{- include "raftmq.labels" $scope | nindent 8 }}
    spec:
      # A retry continues the work of the failed attempt.
      backoffLimit: 3
      template:
        {{- include "raftmq.commandPod" (merge (dict "command" .command "values" $values "volumes" $volumes "mounts" $mounts) $scope) | nindent 8 }}
{{- end }}
{{- end }}
