#!/usr/bin/env bash
# kube-apiserver 1.34.3: a server-side apply does not remove a list item that was applied with null for a key that has a default.
#
# The server records the item under the key that was sent, and then replaces the null with the default, so the record names no item.
# One manager applies three ports, of which one has `protocol: null` and one has no protocol. It then applies only the first port.
# The port without a protocol is removed, and the one with null stays. It needs root, for a network namespace. Seen:
#
#   "spec":{"ports":[{"port":1,"protocol":"TCP"},{"port":2,"protocol":"TCP"},{"port":3,"protocol":"TCP"}]}
#   "spec":{"ports":[{"port":1,"protocol":"TCP"},{"port":2,"protocol":"TCP"}]}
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
ports='type: array, x-kubernetes-list-type: map, x-kubernetes-list-map-keys: [port, protocol],
  items: {type: object, required: [port], properties: {port: {type: integer}, protocol: {type: string, default: TCP}}}'
ask apis/apiextensions.k8s.io/v1/customresourcedefinitions -o definition -d "{metadata: {name: things.a.test}, spec: {group: a.test,
  scope: Cluster, names: {plural: things, kind: Thing}, versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object,
  properties: {spec: {type: object, properties: {ports: {$ports}}}}}}}]}}"
for _ in $(seq 120); do ask apis/a.test/v1/things -fo list && break || sleep 0.5; done
apply() {
  type=apply-patch+yaml ask 'apis/a.test/v1/things/x?fieldManager=one&pretty=false' -X PATCH \
    -d "{apiVersion: a.test/v1, kind: Thing, metadata: {name: x}, spec: {ports: [$1]}}" | grep -oP '"spec":.*(?=}$)'
}
apply '{port: 1}, {port: 2, protocol: null}, {port: 3}'
apply '{port: 1}'
S
seen=$(unshare --net bash inside)
echo "$seen"
[ "$seen" = '"spec":{"ports":[{"port":1,"protocol":"TCP"},{"port":2,"protocol":"TCP"},{"port":3,"protocol":"TCP"}]}
"spec":{"ports":[{"port":1,"protocol":"TCP"},{"port":2,"protocol":"TCP"}]}' ]
