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
        image: verify:v1
