#!/usr/bin/env bash
# tour.sh HELLO.wasm: follows the tour after its `coracle up`, on any system. It needs coracle, kubectl and curl.

# shellcheck source=common
. "$(dirname "$0")/common"
[ $# -eq 1 ] || usage
web=deployment/express-api-deployment

password() {
  kubectl patch configmap express-api-config -p "{\"data\":{\"DB_PASSWORD\":\"$1\"}}"
  # kubectl refuses a second restart within a second.
  shows restarted kubectl rollout restart "$web"
}

shows 'express-api v1' get http://127.0.0.1:30080
kubectl set image "$web" express-api-container=coracle.dev/examples/web:v2
kubectl rollout status "$web" --timeout 10m | tail -n 1
shows 'express-api v2' get http://127.0.0.1:30080
password wrong
shows 'password authentication failed' coracle why "$web"
password correct-horse
kubectl rollout status "$web" --timeout 10m | tail -n 1
coracle run "$1" --replicas 2
shows 'Hello from hello-' get http://127.0.0.1:30000
shows '<title>' get --insecure "$(coracle dashboard --print)"
