# One machine is enough, and everybody can do everything. deploy/kubernetes/ is made with these values.
spread: preferred
broker:
  drainSeconds: 120
security:
  tls: false
  users: false
