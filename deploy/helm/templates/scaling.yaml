{{- /*
The hooks of an upgrade that changes the number of nodes or broker groups. They compare the values
with the StatefulSets in the cluster, so other upgrades work even while a broker group is down.
*/}}
{{- $wanted := include "raftmq.brokerGroups" . | fromJson }}
{{- $installed := dict }}
{{- if .Release.IsUpgrade }}
{{- range (lookup "apps/v1" "StatefulSet" .Release.Namespace "").items }}
{{- $labels := .metadata.labels | default dict }}
{{- $group := get $labels "raftmq/broker-group" }}
{{- if and $group (eq (get $labels "app.kubernetes.io/instance") $.Release.Name) }}
{{- /* Unlike the number of replicas, the list of members is not changed by `kubectl scale`. */}}
{{- range (first .spec.template.spec.containers).env }}
{{- if eq .name "RAFTMQ_MEMBERS" }}
{{- $_ := set $installed $group (splitList "," .value | len) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{- $before := list }}
{{- range $group, $old := $installed }}
{{- if hasKey $wanted $group }}
{{- $new := int (get $wanted $group).nodes }}
{{- if lt $new $old }}
{{- $remove := printf "raftmq cluster remove-node %s --broker-group %s --execute" (untilStep $old $new -1 | join " ") $group }}
{{- /* The second command removes a node that was still waiting to join during the first. */}}
{{- $before = concat $before (list (print $remove " --wait-for-clients 35s") $remove) }}
{{- else if gt $new $old }}
{{- /* An earlier upgrade may have removed nodes with these ids. */}}
{{- $before = append $before (printf "raftmq cluster readmit-node %s --broker-group %s" (untilStep $new $old -1 | join " ") $group) }}
{{- end }}
{{- else if $.Values.scaling.drain }}
{{- $before = append $before (printf "raftmq cluster drain-broker-group %s --execute" $group) }}
{{- end }}
{{- end }}

{{- /* Fails until a broker group has a leader and is in the catalog, so that the Job is retried. */}}
{{- define "raftmq.checkJoined" -}}
status=$(raftmq cluster status --broker-group {{ . }} --output json)
catalog=${status#*'"catalog":'}
case ${catalog%%\}*} in
  '{'*'"is_member":true'*) ;;
  *) echo "broker group {{ . }} has not joined the cluster yet; see raftmq cluster status" >&2; exit 4 ;;
esac
{{- end }}
{{- $after := list }}
{{- range $group, $_ := $wanted }}
{{- if and $.Values.scaling.rebalance $installed (not (hasKey $installed $group)) }}
{{- $after = append $after (include "raftmq.checkJoined" $group) }}
{{- end }}
{{- end }}
{{- if $after }}
{{- $after = append $after "raftmq cluster rebalance --execute" }}
{{- end }}

{{- $scope := dict "root" $ "component" "scaling" }}
{{- range $hook, $lines := dict "pre-upgrade" $before "post-upgrade" $after }}
{{- if $lines }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $.Release.Name }}-{{ $hook }}
  labels: {{- include "raftmq.labels" $scope | nindent 4 }}
  annotations:
    helm.sh/hook: {{ $hook }}
    # A rebalance runs after the definitions have been applied.
    helm.sh/hook-weight: "1"
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  ttlSecondsAfterFinished: 86400
  # After an upgrade, the first attempts fail because the new brokers are still starting.
  backoffLimit: {{ eq $hook "pre-upgrade" | ternary 2 8 }}
  template:
    metadata:
      {{- include "raftmq.podMetadata" $scope | nindent 6 }}
    spec:
      {{- $command := list "sh" "-ec" (join "\n" $lines) }}
      {{- include "raftmq.commandPod" (merge (dict "command" $command "values" (pick $.Values.definitions "resources")) $scope) | nindent 6 }}
{{- end }}
{{- end }}
