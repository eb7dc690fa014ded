{{- /*
`helm test` runs `raftmq verify` against all broker groups. `raftmq apply` first waits until they have
joined the cluster. Without --execute, it removes nothing. A release with `sites` declares no topology.
*/}}
{{- $first := empty .Values.sites | ternary "raftmq apply --file /etc/raftmq/topology/topology.toml" "raftmq site status" }}
{{- $script := print $first "\nexec raftmq verify --duration 10s --rate 40" }}
{{- $scope := dict "root" $ "component" "test" }}
{{- $hook := dict "helm.sh/hook" "test" "helm.sh/hook-delete-policy" "before-hook-creation" }}
{{- $pod := dict "command" (list "sh" "-ec" $script) "values" (pick .Values.definitions "resources" "podTemplate") "container" "apply" "annotations" $hook }}
{{- $_ := set $pod "volumes" (list (include "raftmq.topologyVolume" . | fromYaml)) }}
{{- $_ := set $pod "mounts" (list (include "raftmq.topologyMount" . | fromYaml)) }}
{{- $template := include "raftmq.commandPod" (merge $pod $scope) | fromYaml }}
{{- $_ := set $template.metadata "name" (printf "%s-test" (include "raftmq.fullname" .)) }}
apiVersion: v1
kind: Pod
{{ toYaml $template }}
