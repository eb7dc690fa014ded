{{- $values := .Values.definitions }}
{{- if and $values.file $values.existingConfigMap }}
{{- fail "set either definitions.file or definitions.existingConfigMap, not both" }}
{{- end }}
{{- if or $values.file $values.existingConfigMap }}
{{- $name := printf "%s-definitions" .Release.Name }}
{{- $scope := dict "root" $ "component" "definitions" }}
{{- $command := concat (list "raftmq" "apply" "--file" "/etc/raftmq/definitions.toml") ($values.extraArgs | default list | compact) }}
{{- $volumes := list (dict "name" "definitions" "configMap" (dict "name" ($values.existingConfigMap | default $name))) }}
{{- $mounts := list (dict "name" "definitions" "mountPath" "/etc/raftmq/definitions.toml" "subPath" "definitions.toml" "readOnly" true) }}
{{- with $values.existingSecret }}
{{- $volumes = append $volumes (dict "name" "secrets" "secret" (dict "secretName" .)) }}
{{- $mounts = append $mounts (dict "name" "secrets" "mountPath" "/etc/raftmq/secrets" "readOnly" true) }}
{{- end }}
{{- with $values.file }}
{{- if not (regexMatch "[[=#]" .) }}
{{- fail "definitions.file holds the contents of the file, not its path; use --set-file definitions.file=PATH" }}
{{- end }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  labels: {{- include "raftmq.labels" $scope | nindent 4 }}
data: {{- dict "definitions.toml" . | toYaml | nindent 2 }}
{{- end }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}
  labels: {{- include "raftmq.labels" $scope | nindent 4 }}
  annotations:
    helm.sh/hook: post-install,post-upgrade
    # The Job is kept after it has run, because its log shows the changes.
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  ttlSecondsAfterFinished: 86400
  # The first attempts of a new installation fail, because the brokers are still starting.
  backoffLimit: 6
  podFailurePolicy:
    rules:
      # A retry cannot succeed if the file is invalid (2), or if a change requires --execute (6).
      - action: FailJob
        onExitCodes: {operator: In, values: [2, 6]}
        # The schema of Kubernetes 1.28 requires this field.
        onPodConditions: []
  template:
    metadata:
      {{- include "raftmq.podMetadata" $scope | nindent 6 }}
    spec:
      {{- include "raftmq.commandPod" (merge (dict "command" $command "values" $values "volumes" $volumes "mounts" $mounts) $scope) | nindent 6 }}
{{- end }}
