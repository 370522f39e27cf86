apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: shared}
spec: {storageClassName: replicated, accessModes: [ReadWriteOnce], resources: {requests: {storage: 64Mi}}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: orders
  annotations: {coracle.dev/database: "true"}
spec: {storageClassName: replicated, accessModes: [ReadWriteOnce], resources: {requests: {storage: 64Mi}}}
---
apiVersion: v1
kind: Pod
metadata: {name: writer}
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  volumes: [{name: shared, persistentVolumeClaim: {claimName: shared}}]
  containers: [{name: writer, image: "writer:1", volumeMounts: [{name: shared, mountPath: /shared}]}]
