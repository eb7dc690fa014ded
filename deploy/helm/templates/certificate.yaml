{{- if and .Values.security.tls .Values.security.issuer }}
# All servers share this certificate, and authenticate each other by the name raftmq-node.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ .Release.Name }}-certificate
spec:
  secretName: {{ .Release.Name }}-certificate
  issuerRef: {{ toJson .Values.security.issuer }}
  usages: [server auth, client auth]
  dnsNames:
    - raftmq-node
    - "*.{{ .Release.Namespace }}.svc"
    - {{ .Release.Name }}-namesrv
    - localhost
  {{- with .Values.external.domain }}
  {{- if regexMatch "^[0-9.]+$" . }}
  ipAddresses: [{{ . }}]
  {{- else }}
    - {{ . }}
    - "*.{{ . }}"
  {{- end }}
  {{- end }}
{{- end }}
