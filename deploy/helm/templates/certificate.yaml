{{- if and .Values.security.tls .Values.security.issuer }}
{{- $namesrv := printf "%s-namesrv" (include "raftmq.fullname" .) }}
{{- $namespace := .Release.Namespace }}
{{- $domain := .Values.external.domain }}
{{- $is_address := regexMatch "^[0-9.]+$" $domain }}
{{- $broker_names := list "raftmq-broker" (printf "*.%s.svc" $namespace) }}
{{- $namesrv_names := list "raftmq-namesrv" }}
{{- $services := list $namesrv }}
{{- range until (int .Values.namesrv.replicas) }}
{{- $services = append $services (printf "%s-%d" $namesrv .) }}
{{- end }}
{{- range $services }}
{{- $namesrv_names = concat $namesrv_names (list . (printf "%s.%s.svc" . $namespace)) }}
{{- end }}
{{- with $site_domain := (include "raftmq.site" . | fromJson).domain }}
{{- $broker_names = append $broker_names (printf "*.%s" $site_domain) }}
{{- range $service := $services }}
{{- $namesrv_names = append $namesrv_names (printf "%s.%s" $service $site_domain) }}
{{- end }}
{{- end }}
{{- if and $domain (not $is_address) }}
{{- $broker_names = concat $broker_names (list $domain (printf "*.%s" $domain)) }}
{{- $namesrv_names = concat $namesrv_names (list $domain (printf "%s.%s" $namesrv $domain)) }}
{{- end }}
{{- range $owner, $names := dict (include "raftmq.fullname" .) $broker_names $namesrv $namesrv_names }}
---
# Every server has the name raftmq-node. The name raftmq-broker or raftmq-namesrv sets its role.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $owner }}-certificate
  labels: {{- include "raftmq.labels" (dict "root" $) | nindent 4 }}
spec:
  secretName: {{ $owner }}-certificate
  issuerRef: {{ toJson $.Values.security.issuer }}
  usages: [server auth, client auth]
  dnsNames: {{ concat (list "raftmq-node" "localhost") $names | uniq | toJson }}
  {{- if $is_address }}
  ipAddresses: [{{ $domain }}]
  {{- end }}
{{- end }}
{{- end }}
