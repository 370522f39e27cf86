# The application's configuration, the guide's `.env`. With another DB_PASSWORD its pods go into CrashLoopBackOff.
apiVersion: v1
kind: ConfigMap
metadata:
  name: express-api-config
data:
  GREETING: Hello from express-api
  DB_HOST: db.example.internal
  DB_USER: express
  DB_PASSWORD: correct-horse
