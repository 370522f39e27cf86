apiVersion: apps/v1
kind: Deployment
metadata:
  name: express-api-deployment
  labels:
    app: express-api
spec:
  replicas: 4 # We want 4 copies of our application running!
  selector:
    matchLabels:
      app: express-api
  template:
    metadata:
      labels:
        app: express-api
    spec:
      containers:
      - name: express-api-container
        image: coracle.dev/examples/web:v1
        ports:
        - containerPort: 3000
        envFrom:
        - configMapRef:
            name: express-api-config
        readinessProbe:
          httpGet:
            path: /healthz
            port: 3000
          periodSeconds: 2
        resources:
          requests:         # what the node reserves for each pod
            memory: "64Mi"
            cpu: "100m"
          limits:
            memory: "512Mi" # the pod is killed if it exceeds this
            cpu: "500m"     # Half a CPU core
