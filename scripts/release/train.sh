#!/usr/bin/env bash
# train.sh BINARY DIRECTORY: gives a binary the work that `pgo.sh` optimizes it for. An instrumented one leaves its profiles in the directory.
# train.sh --prepare: only checks the tools and builds the guests.
#
# It shares no guest and no client with the benchmarks. A failed request fails it, because that would train the error paths.
# It needs curl, kubectl, hey, and root or user namespaces. CORACLE_TRAINING_SCALE multiplies the traffic (default: 100).

# shellcheck source=common
. "$(dirname "$0")/common"
[[ $# -eq 2 || ${1:-} == --prepare ]] || usage
scale=${CORACLE_TRAINING_SCALE:-100}
builds=$(realpath -m "${CARGO_TARGET_DIR:-$TOP/target}/training")
guests=$builds/wasm32-wasip2/release

# build_guests WORKSPACE CARGO_ARGUMENT...
build_guests() {
  (cd "$TOP/$1" && cargo build --quiet --locked --release --target wasm32-wasip2 --target-dir "$builds" "${@:2}")
}

# In its own namespaces, the training has all ports and no route out, and leaves no process behind.
if [ $$ -ne 1 ]; then
  isolated=(unshare --net --pid --mount-proc --kill-child)
  [ "$(id -u)" -eq 0 ] || isolated+=(--map-root-user)
  needs curl hey ip kubectl
  "${isolated[@]}" true
  build_guests tests/guests --workspace --bin notes --bin relay --example service --example sqlite
  build_guests examples/bank
  build_hello "$guests/hello.wasm"
  [ "$1" != --prepare ] || exit 0
  WORK=$(mktemp -d)
  trap 'rm -rf "$WORK"' EXIT
  WORK=$WORK timeout --foreground --signal KILL 7200 "${isolated[@]}" "$0" "$@"
  exit
fi

profiles=$(realpath -m "$2")
mkdir "$WORK/bin"
ln -s "$(realpath -e "$1")" "$WORK/bin/coracle"
# Clients run too briefly to matter, and each of their profiles would be as large as a member's.
export HOME=$WORK KUBECONFIG=$WORK/kubeconfig PATH=$WORK/bin:$PATH LLVM_PROFILE_FILE=/dev/null
unset XDG_CACHE_HOME XDG_CONFIG_HOME XDG_DATA_HOME {http,https}_proxy {HTTP,HTTPS}_PROXY
cd "$WORK" || exit
ip link set lo up
trap '[ $? -eq 0 ] || tail -n 20 ./*.log' EXIT
members=()

profiled() {
  LLVM_PROFILE_FILE=$profiles/$part/%p.profraw coracle "$@"
}

# member NAME ADDRESS up|join OPTION...
member() {
  local log=$part-$1.log
  profiled "${@:3}" --name "$1" --listen "$2:6443" --docker off --host-network off &>"$log" &
  members+=($!)
  shows 'Press Ctrl-C' cat "$log" >/dev/null
}

up() {
  member desk 127.0.0.1 up "$@"
  eval "$(coracle credentials)"
}

# A process writes its profile as it exits, which is after `down` has returned.
down() {
  local pid
  coracle down --yes "$@"
  for pid in "${members[@]}"; do wait "$pid"; done
  members=()
}

# url SERVICE
url() {
  kubectl get service "$1" --output 'jsonpath=http://127.0.0.1:{.spec.ports[0].nodePort}'
}

# load REQUESTS HEY_ARGUMENT...: sends that many requests times the scale, a quarter from one client and the rest from twelve.
load() {
  local quarter=$(($1 * scale / 4))
  shift
  hey -t 120 -n "$quarter" -c 1 "$@" >hey.txt
  hey -t 120 -n $((3 * quarter)) -c 12 "$@" >>hey.txt
  # hey succeeds whatever the responses are.
  if grep -E -A 5 '^Error distribution|^ +\[[^2]..\].*responses' hey.txt; then fail "requests to ${*: -1} have failed"; fi
}

# The tour, and then the programs of the other parts. Most of this is compiling.
deploy() {
  up -f "$TOP/examples/web"
  "$HERE/tour.sh" "$guests/hello.wasm"
  # The example's CPU limit would throttle the traffic.
  kubectl patch deployment express-api-deployment --type json -p '[{"op":"remove","path":"/spec/template/spec/containers/0/resources"}]'
  kubectl rollout status deployment/express-api-deployment --timeout 10m | tail -n 1
  kubectl create ingress web --rule 'web.test/*=express-api:80,tls'
  coracle run "$guests/examples/service.wasm" --name wasi3 --replicas 2 --host wasi3.test
  coracle run "$guests/relay.wasm" --env NEXT=express-api/
  coracle run "$guests/notes.wasm" --volume /data --volume-class local
  coracle run "$TOP/docs/guides" --name site
  down
}

# Handlers for WASI 0.2 and 0.3, a server with its own socket and static files, through Services and the Ingress.
serve() {
  local web wasi3 address
  up
  web=$(url express-api) wasi3=$(url wasi3)
  for address in "$web" "$wasi3/count" "$(url hello)" "$(url relay)" "$(url site)/laptops.md" "$(url notes)"; do
    shows '^200' get --output /dev/null --write-out '%{http_code}\n' "$address" >/dev/null
  done
  kubectl wait deployment --all --for condition=Available --timeout 10m >/dev/null
  load 400 "$web/"
  load 400 "$wasi3/count"
  load 200 -host web.test http://127.0.0.1/
  load 400 -host wasi3.test http://127.0.0.1/count
  load 80 -host web.test -h2 https://127.0.0.1/
  load 80 -m POST -D "$TOP/README.md" "$wasi3/echo"
  load 48 -disable-keepalive "$web/fetch?express-api"
  load 48 "$(url hello)"
  load 48 "$(url relay)"
  load 80 "$(url site)/laptops.md"
  load 16 "$(url notes)/add/milk"
  down
}

# request METHOD PATH [CONTENT_TYPE BODY]: prints one request for curl's `--config`.
request() {
  printf '%s\n' next fail silent show-error "$protocol" 'output /dev/null' "cacert $CORACLE_CA" \
    "header \"Authorization: Bearer $CORACLE_TOKEN\"" "request $1" "url $CORACLE_SERVER$2"
  [ $# -eq 2 ] || printf '%s\n' "header Content-Type:application/$3" "data $4"
}

# life_cycle COLLECTION NAME FIELDS: what an operator does with one of its objects.
life_cycle() {
  local path=$1/$2 object="{\"metadata\":{\"name\":\"$2\",\"labels\":{\"stage\":\"new\"}},$3}"
  request POST "$1" json "$object"
  request GET "$path"
  request PUT "$path" json "${object/new/updated}"
  request PATCH "$path" merge-patch+json '{"metadata":{"annotations":{"checked":"yes"}}}'
  request PATCH "$path?fieldManager=operator&force=true" apply-patch+yaml "${object/new/applied}"
  request GET "$1?labelSelector=stage%3Dapplied"
  request DELETE "$path"
}

# operator NAME PROTOCOL ROUNDS
operator() {
  local protocol=$2 core=/api/v1/namespaces/default round
  local pod='{"metadata":{"labels":{"app":"idle"}},"spec":{"containers":[{"name":"web","image":"web:1"}]}}'
  local spec='{"replicas":0,"selector":{"matchLabels":{"app":"idle"}},"template":'$pod'}'
  for round in $(seq "$3"); do
    life_cycle "$core/configmaps" "$1-$round" '"apiVersion":"v1","kind":"ConfigMap","data":{"host":"db.internal","pool":"20"}'
    life_cycle "$core/secrets" "$1-$round" '"apiVersion":"v1","kind":"Secret","stringData":{"password":"correct-horse"}'
    life_cycle /apis/apps/v1/namespaces/default/deployments "$1-$round" '"apiVersion":"apps/v1","kind":"Deployment","spec":'"$spec"
  done | tail -n +2 | curl --fail-early --config -
}

# operators ROUNDS: one alone, and then eight together while a client watches.
operators() {
  local number pid running=() protocols=(http1.1 http2) watcher
  operator alone http1.1 $((2 * $1))
  kubectl get --raw '/api/v1/configmaps?watch=true' >/dev/null &
  watcher=$!
  for number in {1..8}; do
    operator "team$number" "${protocols[number % 2]}" "$1" &
    running+=($!)
  done
  for pid in "${running[@]}"; do wait "$pid"; done
  # The server may have ended the watch already.
  kill "$watcher" 2>/dev/null || true
}

api() {
  local replicas
  up
  operators $((2 * scale))
  # Go's clients ask for protobuf. Without `-host`, hey would send the port as a part of the TLS server name.
  load 16 -h2 -host localhost -H "Authorization: Bearer $CORACLE_TOKEN" -A application/vnd.kubernetes.protobuf "$CORACLE_SERVER/api/v1/pods"
  for replicas in $((4 + (scale < 60 ? scale : 60))) 2; do
    kubectl scale deployment express-api-deployment --replicas "$replicas"
    kubectl rollout status deployment/express-api-deployment --timeout 10m | tail -n 1
  done
  down
}

# Three members, with writes to the API, to SQLite and to a replicated claim.
replicate() {
  local token number sql journal
  up
  token=$(coracle token create | grep -E -o '[^ ]+::[^ ]+' | tail -n 1)
  for number in 2 3; do
    member "laptop$number" "127.0.0.$number" join 127.0.0.1:6443 --token "$token" --data-dir "data$number" --kubeconfig "kubeconfig$number"
  done
  for number in 2 3; do shows "laptop$number +(follower|leader)" coracle members; done
  operators $((scale / 4 + 1))

  coracle run "$guests/examples/sqlite.wasm" --name orders --replicas 3
  sql=$(url orders)
  get --retry 30 --retry-delay 2 --retry-all-errors "$sql" --data 'CREATE TABLE IF NOT EXISTS orders (id INTEGER PRIMARY KEY, item, amount)'
  load 160 -m POST -d "INSERT INTO orders (item, amount) VALUES ('green tea', abs(random() % 10))" "$sql"
  load 80 -m POST -d 'SELECT * FROM orders ORDER BY id DESC LIMIT 10' "$sql"

  coracle run "$guests/notes.wasm" --name journal --volume /data --volume-class replicated
  journal=$(url journal)
  shows milk get "$journal/add/milk"
  load 32 "$journal/add/milk"
  get --max-time 600 --output /dev/null "$journal/store/$((scale < 200 ? scale : 200))"
  coracle snapshot save backup
  down --all
}

# The guide to simulation.
simulate() {
  cp "$TOP"/examples/bank/{app.yaml,images.txt} .
  ln -s "$builds" target
  profiled simulate -f app.yaml --check job/verify --seeds $((scale / 5 + 1))
}

for part in deploy serve api replicate simulate; do
  "$part"
  echo "== $part: done after $SECONDS s"
done
