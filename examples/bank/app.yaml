# Gives the replicas the names db-0.db, db-1.db and db-2.db.
apiVersion: v1
kind: Service
metadata:
  name: db
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: db}
  ports:
  - {port: 7000, protocol: UDP}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: db
spec:
  serviceName: db
  replicas: 3
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: db}
  template:
    metadata:
      labels: {app: db}
    spec:
      containers:
      - name: db
        image: bank:1
        args: [replica]
        env:
        - name: INDEX
          valueFrom:
            fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}
        # Each file in bugs/ creates this ConfigMap. Without it, the replicas are correct.
        - name: BUG
          valueFrom:
            configMapKeyRef: {name: bug, key: name, optional: true}
        ports:
        - {containerPort: 7000, protocol: UDP}
        volumeMounts:
        - {name: data, mountPath: /data}
  volumeClaimTemplates:
  - metadata:
      name: data
    spec:
      accessModes: [ReadWriteOnce]
      resources:
        requests: {storage: 1Mi}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: verify
spec:
  backoffLimit: 0
  template:
    spec:
      restartPolicy: Never
      containers:
      - name: verify
        image: bank:1
        args: [verify]
