{{- /* `helm test` sends one message to each broker group and receives it. */}}
{{- define "raftmq.test" -}}
raftmq cluster status
# Exit code 5 means that the resource already exists.
raftmq group create helm-test || [ $? = 5 ]
again() { tries=$((tries + 1)); [ $tries -lt 100 ]; }
{{- range $group, $broker := include "raftmq.brokerGroups" . | fromJson }}
tries=0 received= topic=helm-test-{{ $group }}
# A new broker group gets no existing topic, so each has its own. It may still be joining the cluster.
until raftmq topic create "$topic" --broker-groups {{ $group }} || [ $? = 5 ]; do again; done
read -r body < /proc/sys/kernel/random/uuid
# Sends directly to this broker group. The receive uses the name servers, which learn of a new topic
# slightly later.
until raftmq message send "$topic" "$body" --endpoint {{ $broker.name }}-1:8081; do again; done
# The topic may still contain messages from an interrupted test.
until case $received in *"$body"*) ;; *) false ;; esac; do
  received=$(raftmq message receive "$topic" --group helm-test) || again
done
echo "broker group {{ $group }} delivered the test message"
{{- end }}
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
