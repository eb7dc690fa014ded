{{- /*
`helm test` runs `raftmq verify` against all broker groups. The first command waits until they have
joined the cluster. Without --execute, it removes nothing.
*/}}
{{- $script := "raftmq apply --file /etc/raftmq/topology/topology.toml\nexec raftmq verify --duration 10s --rate 40" }}
{{- $scope := dict "root" $ "component" "test" }}
{{- $hook := dict "helm.sh/hook" "test" "helm.sh/hook-delete-policy" "before-hook-creation" }}
{{- $pod := dict "command" (list "sh" "-ec" $script) "values" (pick .Values.definitions "resources") }}
{{- $_ := set $pod "volumes" (list (include "raftmq.topologyVolume" . | fromYaml)) }}
{{- $_ := set $pod "mounts" (list (include "raftmq.topologyMount" . | fromYaml)) }}
apiVersion: v1
kind: Pod
metadata:
  name: {{ .Release.Name }}-test
  {{- include "raftmq.podMetadata" (merge (dict "annotations" $hook) $scope) | nindent 2 }}
spec:
  {{- include "raftmq.commandPod" (merge $pod $scope) | nindent 2 }}
