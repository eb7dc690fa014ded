# `helm test` sends one message to each group and receives it. Each group has a separate pod,
# because `helm test --logs` fails on a pod with several containers.
{{- range $group, $_ := .Values.groups }}
{{- $node := printf "%s-1" (include "raftmq.name" (dict "release" $.Release.Name "group" $group)) }}
---
apiVersion: v1
kind: Pod
metadata:
  name: {{ $.Release.Name }}-test-{{ $group }}
  labels: {app.kubernetes.io/name: {{ $.Release.Name }}, app.kubernetes.io/component: test}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  restartPolicy: Never
  {{- include "raftmq.pod" $ | nindent 2 }}
  containers:
    - name: test
      {{- include "raftmq.container" $ | nindent 6 }}
      env:
        - {name: RAFTMQ_ADMIN, value: "{{ $node }}:8083"}
        - {name: RAFTMQ_ENDPOINT, value: "{{ $.Release.Name }}-namesrv:8081"}
        {{- with include "raftmq.security" $ | trim }}
        {{- nindent 8 . }}
        {{- end }}
      command:
        - sh
        - -ec
        - |
          name=helm-test-{{ $group }}
          read -r body < /proc/sys/kernel/random/uuid
          raftmq cluster status
          # Exit code 5 means that the resource already exists.
          raftmq topic create $name || [ $? = 5 ]
          raftmq group create $name || [ $? = 5 ]
          tries=0
          again() { tries=$((tries + 1)); [ $tries -lt 100 ]; }
          # Sends directly to this group. The receive uses the name servers, which learn of a new
          # topic slightly later.
          until raftmq message send $name "$body" --endpoint {{ $node }}:8081; do again; done
          # The topic may still contain messages from an interrupted test.
          received=
          until case $received in *"$body"*) ;; *) false ;; esac; do
            received=$(raftmq message receive $name --group $name) || again
          done
          echo "group {{ $group }} delivered the test message"
      volumeMounts:
        - {name: security, mountPath: /security, readOnly: true}
  volumes:
    {{- include "raftmq.volume" $ | nindent 4 }}
{{- end }}
