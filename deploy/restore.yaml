# Restores the newest backup of a broker group into a new volume for its node 1. docs/guides/kubernetes.md has the
# whole procedure. Adjust the values that have a comment.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  # "data-" and the name of the pod, such as data-raftmq-broker-b-1 for broker-b.
  name: data-raftmq-broker-1
spec:
  accessModes: [ReadWriteOnce]
  # The chart's broker.storage.size. Add storageClassName if you have set broker.storage.class.
  resources: {requests: {storage: 10Gi}}
---
apiVersion: v1
kind: Pod
metadata:
  name: raftmq-restore
spec:
  restartPolicy: Never
  serviceAccountName: raftmq
  automountServiceAccountToken: false
  enableServiceLinks: false
  securityContext:
    runAsNonRoot: true
    # The chart's userId.
    runAsUser: 10001
    runAsGroup: 10001
    fsGroup: 10001
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: restore
      # The image of the brokers.
      image: REGISTRY/raftmq:0.5.0
      # The chart's backup.location, and the broker group to restore.
      args: [backup, restore, /backups, --broker-group, broker-a, --data-dir, /data]
      envFrom:
        - secretRef: {name: raftmq-object-store, optional: true}
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      volumeMounts:
        - {name: data, mountPath: /data}
        - {name: backups, mountPath: /backups}
  volumes:
    - name: data
      # The name of the claim above.
      persistentVolumeClaim: {claimName: data-raftmq-broker-1}
    - name: backups
      # The chart's backup.existingClaim. For backups in a bucket, use `emptyDir: {}` instead.
      persistentVolumeClaim: {claimName: raftmq-backups}
