{{- $values := .Values.ingress }}
{{- if $values.enabled }}
{{- if not $values.host }}
{{- fail "ingress.enabled requires ingress.host, the DNS name of the console" }}
{{- end }}
{{- if not .Values.security.users }}
{{- fail "ingress.enabled requires security.users, because the console would otherwise be public; use kubectl port-forward instead" }}
{{- end }}
{{- if and .Values.networkPolicy.metrics (not .Values.networkPolicy.console) }}
{{- fail "networkPolicy.metrics would block the ingress controller; list the controller in networkPolicy.console" }}
{{- end }}
{{- $name := printf "%s-console" (include "raftmq.fullname" .) }}
{{- $labels := include "raftmq.labels" (dict "root" $ "component" "console") }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
  {{- with $values.serviceAnnotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  selector: {{ include "raftmq.selector" (dict "root" $ "component" "broker") }}
  ports:
    - {name: https, port: 8084, targetPort: http, appProtocol: https}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
  {{- /* Brokers reject a secret key that arrives without TLS, and ingress-nginx ignores the Service's appProtocol. */}}
  {{- $nginx := dict "nginx.ingress.kubernetes.io/backend-protocol" "HTTPS" }}
  annotations: {{- merge (dict) ($values.annotations | default dict) $nginx | toYaml | nindent 4 }}
spec:
  {{- with $values.className }}
  ingressClassName: {{ quote . }}
  {{- end }}
  tls:
    - hosts: [{{ quote $values.host }}]
      {{- with $values.tlsSecret }}
      secretName: {{ quote . }}
      {{- end }}
  rules:
    - host: {{ quote $values.host }}
      http:
        paths:
          - path: /
            pathType: Prefix
            backend: {service: {name: {{ $name }}, port: {name: https}}}
{{- end }}
