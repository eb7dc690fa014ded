{{- /* `helm test` runs `raftmq verify` against all broker groups. */}}
{{- define "raftmq.test" -}}
tries=0
{{- range $group, $_ := include "raftmq.brokerGroups" . | fromJson }}
# A new broker group may still be joining the cluster, and would then be left out.
until (
{{ include "raftmq.checkJoined" $group }}
); do tries=$((tries + 1)); [ $tries -lt 1000 ]; done
{{- end }}
exec raftmq verify --duration 10s --rate 40
{{- end }}
{{- $scope := dict "root" $ "component" "test" }}
{{- $hook := dict "helm.sh/hook" "test" "helm.sh/hook-delete-policy" "before-hook-creation" }}
{{- $command := list "sh" "-ec" (include "raftmq.test" .) }}
apiVersion: v1
kind: Pod
metadata:
  name: {{ .Release.Name }}-test
  {{- include "raftmq.podMetadata" (merge (dict "annotations" $hook) $scope) | nindent 2 }}
spec:
  {{- include "raftmq.commandPod" (merge (dict "command" $command "values" (pick .Values.definitions "resources")) $scope) | nindent 2 }}
