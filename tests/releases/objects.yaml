apiVersion: v1
kind: Secret
metadata: {name: web}
stringData: {DB_HOST: db, DB_USER: express, DB_PASSWORD: correct-horse}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  selector:
    matchLabels: {app: web}
  template:
    metadata:
      labels: {app: web}
    spec:
      volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]
      initContainers: [{name: imported, image: "empty:1"}]
      containers:
      - name: web
        image: coracle.dev/examples/web:v1
        ports: [{containerPort: 3000}]
        envFrom: [{secretRef: {name: web}}]
        volumeMounts: [{name: data, mountPath: /data}]
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec: {selector: {app: web}, ports: [{port: 3000}]}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: notes.example.com}
spec:
  group: example.com
  scope: Cluster
  names: {kind: Note, plural: notes}
  versions:
  - {name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object, properties: {text: {type: string}}}}}
---
apiVersion: example.com/v1
kind: Note
metadata: {name: first}
text: kept
