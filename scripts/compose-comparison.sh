#!/usr/bin/env bash
# Runs the same projects under `docker-compose up` and `coracle apply`, and compares what the containers see and when they restart.
#
#   scripts/compose-comparison.sh CORACLE DIRECTORY_OF_COMPOSE_2 [compose|coracle]
#
# The last argument only prints one side's observations. The script needs root, dockerd, docker-compose 5, kubectl, /dev/fuse and
# a static busybox. Each side has a Docker Engine of its own, in namespaces from which no route leads out.
set -euo pipefail
coracle=$(realpath "$1") compose_2=$(realpath "$2") side=${3:-}

# docs/reference/compose.md explains these differences.
KNOWN='< a completed service has run: 2
> a completed service has run: 1
< restarted after a change of a mounted file: nothing
> restarted after a change of a mounted file: client
< a volume of another project: accepted
> a volume of another project: refused'

if [ -z "$side" ]; then
  theirs=$("$0" "$@" compose)
  ours=$("$0" "$@" coracle)
  echo "$ours"
  diff <(sort <<<"$KNOWN") <(diff <(echo "$theirs") <(echo "$ours") | grep '^[<>]' | sort)
  exit
fi
[ -n "${IS_ALONE:-}" ] || IS_ALONE=1 exec unshare --net --mount "$0" "$@"

work=$(mktemp -d) member='' engine=''
export HOME=$work KUBECONFIG=$work/kubeconfig DOCKER_HOST=unix:///run/docker.sock
finish() {
  [ $? -eq 0 ] || tail -n 30 "$work"/*.log >&2
  set +e
  [ -z "$member" ] || kill "$member"
  docker ps -q | xargs -r docker rm -f >/dev/null 2>&1
  [ -z "$member" ] || wait "$member"
  kill "$engine"
  wait
  umount -l "$work/engine" 2>/dev/null
  rm -rf "$work"
}
eventually() {
  for _ in $(seq 120); do "$@" >/dev/null 2>&1 && return || sleep 1; done
  return 1
}
ip link set lo up
mount -t tmpfs none /run
mount --make-rshared /
trap finish EXIT
cd "$work"
echo '{}' >daemon.json
dockerd --config-file daemon.json --data-root "$work/engine" --storage-driver vfs >engine.log 2>&1 &
engine=$!
mkdir -p image/{bin,tmp} shop/{included,runs} other
cp "$(command -v busybox)" image/bin
for tool in $(busybox --list | grep -vx busybox); do ln -s busybox "image/bin/$tool"; done
eventually docker version
tar -C image -c . | docker import -c 'ENV INHERITED=yes' -c 'ENTRYPOINT ["env", "ENTERED=yes"]' \
  -c 'CMD ["sh", "-c", "echo $PAGE >/tmp/index.html; exec httpd -f -p 3000 -h /tmp"]' - shell >/dev/null

# These act on the project in the current directory.
if [ "$side" = compose ]; then
  up() { docker-compose up -d >>"$work/up.log" 2>&1; }
  stop() { docker-compose stop "$1" 2>>"$work/up.log"; }
  once() { docker-compose run --rm --no-deps -T "$1" sh -c "$2" 2>>"$work/up.log" </dev/null; }
  render() { docker-compose config; }
  container() { docker ps -q --filter "name=${PWD##*/}-$1-1"; }
else
  "$coracle" up --data-dir "$work/data" >member.log 2>&1 &
  member=$!
  eventually kubectl wait --for condition=Ready node --all
  has_settled() { ! kubectl get pods -A | grep Terminating; }
  up() { "$coracle" apply -f compose.yaml --wait >>"$work/up.log" 2>&1 && eventually has_settled; }
  stop() { kubectl -n "${PWD##*/}" scale "deployment/$1" --replicas 0 >/dev/null; }
  once() { "$coracle" run -n "${PWD##*/}" --service "$1" -- sh -c "$2" 2>>"$work/up.log"; }
  render() { "$coracle" apply -f compose.yaml -o yaml; }
  container() { docker ps -q --filter "name=coracle_$1_.*_${PWD##*/}_"; }
fi
inside() { docker exec "$(container "$1")" sh -c "$2"; }
# see TITLE SERVICE SCRIPT
see() { echo "$1: $({ inside "$2" "$3" 2>/dev/null || echo fails; } | xargs)"; }
try() { up && echo "$1: accepted" || echo "$1: refused"; }
starts() { for service in api client cache; do echo "$service $(docker inspect -f '{{.State.StartedAt}}' "$(container $service)")"; done; }
# restarted_after TITLE COMMAND...
restarted_after() {
  local before changed
  before=$(starts)
  "${@:2}"
  up
  changed=$(starts | { grep -vxF "$before" || true; } | cut -d' ' -f1 | xargs)
  echo "restarted after $1: ${changed:-nothing}"
}

cd shop
for file in key password; do echo "$file" >$file; done
chown 1000:70 key && chmod 600 key && chmod 644 password
echo "TOKEN='in\$\$cluded'" >included/.env
echo 'secrets: {token: {environment: TOKEN}}' >included/compose.yaml
cat >compose.yaml <<'END'
include: [included/compose.yaml]
x-common: &common {image: shell, restart: always, stop_grace_period: 1s}
services:
  api:
    <<: *common
    entrypoint: []
    environment: [INHERITED, "PAGE=${API:-shop}"]
    networks: {default: {aliases: [my_api, api.internal]}}
    devices: ["/dev/fuse:/dev/passed"]
    extra_hosts: ["machine:host-gateway"]
    volumes: ["data:/data"]
    pre_start:
      - {command: [sh, -c, "echo $$PAGE $$STEP $$ENTERED $$PWD >>/data/steps"], environment: [STEP=first], working_dir: /bin}
  cache:
    <<: *common
    environment: ["PAGE=${CACHE_PAGE:-cache}"]
    networks: [default, common]
  client:
    <<: *common
    user: "1000"
    volumes: ["./key:/key:ro"]
    secrets:
      - {source: password, uid: "5", mode: 0400}
      - {source: token, uid: "1000", gid: "1000", mode: 0400}
    depends_on:
      api: {condition: service_started}
      cache: {condition: service_started, restart: true}
      task: {condition: service_completed_successfully}
  task: {image: shell, command: [sh, -c, "echo >>/runs/count"], volumes: ["./runs:/runs"]}
networks: {common: {name: common}}
volumes: {data: {name: library}}
secrets: {password: {file: password}}
END
render >/dev/null 2>&1
echo "tags after printing the project: $(docker images | grep -c shop)"
up
see 'a key file' client 'stat -c "%u:%g %a" /key; cat /key'
see 'a secret from a file' client 'stat -c "%u:%g %a" /run/secrets/password; cat /run/secrets/password'
see 'an included secret' client 'stat -c "%u %a" /run/secrets/token; cat /run/secrets/token'
see 'a variable without a value' api 'echo ${INHERITED-unset}'
see 'uses of a cleared entry point' api 'xargs -0 -n 1 </proc/1/environ | grep ENTERED | wc -l'
see 'a device' api 'true <>/dev/passed && grep CapEff /proc/1/status'
see 'host-gateway' api 'ping -c 1 -W 5 machine >/dev/null && echo answers'
see 'its own names are its own address' api 'for name in api my_api; do ping -c 1 $name | grep -cF "($(hostname -i))"; done'
for name in api my_api api.internal shop-api-1; do
  see "the name $name" client "wget -qO- $name:3000"
  see "the name $name at 127.0.0.11" client "wget -qO- \$(nslookup -type=a $name. 127.0.0.11 | sed -n 's/^Address: //p'):3000"
done
echo "a one-off command: $(once api 'echo $PAGE ${ENTERED-direct} $(ls /data) $(wget -qO- cache:3000)')"
echo "its exit code: $(once client '[ $ENTERED ] && exit 7' || echo $?)"

restarted_after 'no change' true
echo "a completed service has run: $(wc -l <runs/count)"
restarted_after 'a change of a dependency' export API=new
see 'the steps before the start' api 'cat /data/steps'
restarted_after 'a change of a dependency with restart' export CACHE_PAGE=new
restarted_after 'a change of a mounted file' sh -c 'echo new >key'
restarted_after 'a stop' stop client

api=$(inside api 'hostname -i') caches=$(inside cache 'hostname -i')
cd ../other
cat >compose.yaml <<'END'
services: {api: {image: shell, restart: always, stop_grace_period: 1s, networks: [common]}}
networks: {common: {external: true}}
END
up
see 'a service of another project' api "timeout 5 wget -qO- $api:3000"
see 'the same on a common network' api "for address in $caches; do timeout 5 wget -qO- \$address:3000 && break; done"
echo '{services: {api: {image: shell, volumes: ["data:/data"]}}, volumes: {data: {name: library}}}' >compose.yaml
try 'a volume of another project'
for flag in false true; do
  for directory in "$compose_2" "$(dirname "$(command -v docker-compose)")"; do
    mount="{type: bind, source: $(mktemp -u -p "$work"), target: /data, bind: {create_host_path: $flag}}"
    echo "services: {api: {image: shell, stop_grace_period: 1s, volumes: [$mount]}}" >compose.yaml
    PATH=$directory:$PATH try "a missing source with create_host_path: $flag"
  done
done
