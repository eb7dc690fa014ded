{{- /*
The Job that makes the cluster match the values. It is no hook, because it must run while the pods
change: Helm and Argo CD start a hook only when all pods are ready, which a removed node never is.
*/}}
{{- $values := .Values.definitions }}
{{- if and $values.file $values.existingConfigMap }}
{{- fail "set either definitions.file or definitions.existingConfigMap, not both" }}
{{- end }}
{{- $scope := dict "root" $ "component" "apply" }}
{{- $labels := include "raftmq.labels" $scope }}
{{- /* The revision stands for the inputs that the chart cannot read, such as an existing ConfigMap. */}}
{{- $input := list .Values .Chart.Version .Chart.AppVersion .Release.Revision }}
{{- $job := printf "%s-apply-%s" (include "raftmq.fullname" .) (toJson $input | sha256sum | trunc 10) }}
---
# The name is constant, so that an earlier Job that is still running also converges to this topology.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "raftmq.fullname" . }}-topology
  labels: {{- $labels | nindent 4 }}
data:
  job: |
    {{ $job }}
  topology.toml: |
    {{- /* A topology has the nodes 1 to N, so applying it would remove those of the other site. */}}
    {{- if not .Values.sites }}
    {{- range $group, $broker := include "raftmq.brokerGroups" . | fromJson }}
    [broker_groups.{{ $group }}]
    nodes = {{ $broker.nodes }}
    retire = {{ $broker.retire | default false }}
    {{- end }}
    {{- end }}

{{- $script := list }}
{{- if not .Values.sites }}
{{- $script = list "raftmq apply --file /etc/raftmq/topology/topology.toml --execute" }}
{{- end }}
{{- $volumes := list (include "raftmq.topologyVolume" . | fromYaml) }}
{{- $mounts := list (include "raftmq.topologyMount" . | fromYaml) }}
{{- $config_map := $values.existingConfigMap | default (printf "%s-definitions" (include "raftmq.fullname" .)) }}
{{- if or $values.file $values.existingConfigMap }}
{{- /* Only the newest Job applies the definitions, because an earlier one has outdated arguments. */}}
{{- $script = append $script "read -r newest < /etc/raftmq/topology/job" }}
{{- $script = append $script `[ "$newest" != "$0" ] || exec raftmq apply --file /etc/raftmq/definitions.toml "$@"` }}
{{- $volumes = append $volumes (dict "name" "definitions" "configMap" (dict "name" $config_map)) }}
{{- $mounts = append $mounts (dict "name" "definitions" "mountPath" "/etc/raftmq/definitions.toml" "subPath" "definitions.toml" "readOnly" true) }}
{{- end }}
{{- with $values.existingSecret }}
{{- $volumes = append $volumes (dict "name" "secrets" "secret" (dict "secretName" .)) }}
{{- $mounts = append $mounts (dict "name" "secrets" "mountPath" "/etc/raftmq/secrets" "readOnly" true) }}
{{- end }}
{{- with $values.file }}
{{- if not (regexMatch "[[=#]" .) }}
{{- fail "definitions.file holds the contents of the file, not its path; use --set-file definitions.file=PATH" }}
{{- end }}
{{- if regexMatch `(?m)^\s*\[broker_groups[].]` . }}
{{- fail "definitions.file must not have the table broker_groups; set brokerGroups instead" }}
{{- end }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $config_map }}
  labels: {{- $labels | nindent 4 }}
data: {{- dict "definitions.toml" . | toYaml | nindent 2 }}
{{- end }}
{{- if $script }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $job }}
  labels: {{- $labels | nindent 4 }}
  annotations:
    # Makes Argo CD run the Job again after a rollback, even without pruning.
    argocd.argoproj.io/sync-options: Force=true,Replace=true
spec:
  {{- /*
  Helm and Argo CD list the cluster's kinds, replace the Job themselves, and need it to exist while
  they wait. A plain `helm template` lists no kinds.
  */}}
  {{- if not (.Capabilities.APIVersions.Has "batch/v1/Job") }}
  # A completed Job would keep `kubectl apply` from running it again after a rollback.
  ttlSecondsAfterFinished: 0
  {{- end }}
  # The Job retries until the cluster matches, and its pod keeps the log of the last attempt.
  backoffLimit: 1000000
  template:
    {{- $command := concat (list "sh" "-ec" (join "\n" $script) $job) ($values.extraArgs | default list | compact) }}
    {{- /* `raftmq apply` can be interrupted at any time. */}}
    {{- $pod := dict "command" $command "values" $values "volumes" $volumes "mounts" $mounts "restartPolicy" "OnFailure" "graceSeconds" 1 }}
    {{- include "raftmq.commandPod" (merge $pod $scope) | nindent 4 }}
{{- end }}
