#!/usr/bin/env bash
# kube-apiserver 1.34.3: a server-side apply that removes the last field of a shared map leaves null, not an empty map.
#
# One manager creates two empty maps. Another applies a field to each, and then withdraws both fields.
# The nullable map becomes null. The other map gets its schema's default, which neither manager asked for.
# It needs root, for a network namespace. Seen:
#
#   "spec":{"defaulted":{},"nullable":{}}
#   "spec":{"defaulted":{"size":1},"nullable":{"size":1}}
#   "spec":{"defaulted":{"size":9},"nullable":null}
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
micromamba create --quiet --yes --prefix "$dir/tools" --channel conda-forge etcd=3 kubernetes-server=1.34.3 >/dev/null
openssl req -x509 -nodes -subj /CN=x -keyout key -out crt 2>/dev/null
echo secret,admin,admin,system:masters >tokens
cat >inside <<'S'
ip link set lo up
trap 'kill -9 $(jobs -p)' EXIT
tools/bin/etcd &>etcd.log &
tools/bin/kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address 192.0.2.1 --token-auth-file tokens --tls-cert-file crt \
  --tls-private-key-file key --service-account-issuer https://x --service-account-key-file crt --service-account-signing-key-file key &>log &
ask() { curl -sk -m 30 -H 'Authorization: Bearer secret' -H "Content-Type: application/${type:-yaml}" "https://127.0.0.1:6443/$1" "${@:2}"; }
for _ in $(seq 120); do [ "$(ask readyz)" = ok ] && break || sleep 0.5; done
map='type: object, properties: {size: {type: integer}}'
ask apis/apiextensions.k8s.io/v1/customresourcedefinitions -o definition -d "{metadata: {name: things.a.test}, spec: {group: a.test,
  scope: Cluster, names: {plural: things, kind: Thing}, versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object,
  properties: {spec: {type: object, properties: {defaulted: {$map, default: {size: 9}}, nullable: {$map, nullable: true}}}}}}}]}}"
for _ in $(seq 120); do ask apis/a.test/v1/things -fo list && break || sleep 0.5; done
write() {
  ask "apis/a.test/v1/things$2&pretty=false" -X "$1" -d "{apiVersion: a.test/v1, kind: Thing, metadata: {name: x}, spec: {$3}}" | grep -oP '"spec":.*(?=}$)'
}
write POST '?fieldManager=one' 'defaulted: {}, nullable: {}'
type=apply-patch+yaml
write PATCH '/x?fieldManager=another' 'defaulted: {size: 1}, nullable: {size: 1}'
write PATCH '/x?fieldManager=another' ''
S
seen=$(unshare --net bash inside)
echo "$seen"
[ "$seen" = '"spec":{"defaulted":{},"nullable":{}}
"spec":{"defaulted":{"size":1},"nullable":{"size":1}}
"spec":{"defaulted":{"size":9},"nullable":null}' ]
