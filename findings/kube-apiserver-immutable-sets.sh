#!/usr/bin/env bash
# kube-apiserver 1.34.3: in a CRD's rules, some lists with `x-kubernetes-list-type: set` do not equal themselves.
#
# That holds for a set of type `number` with a whole number, and for a set of durations. So `self == oldSelf` fails for an unchanged value.
# A schema's default shows it without an object, because the rule gets the default as both values. It needs root, for a network namespace. Seen:
#
#   set [0.5]: accepted
#   set [1]: failed rule
#   atomic [1]: accepted
#   set [1h]: failed rule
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
ask() { curl -sk -m 30 -H 'Authorization: Bearer secret' -H 'Content-Type: application/yaml' "https://127.0.0.1:6443/$1" "${@:2}"; }
for _ in $(seq 120); do [ "$(ask readyz)" = ok ] && break || sleep 0.5; done
define() {
  printf '%s %s: ' "$1" "$2"
  ask 'apis/apiextensions.k8s.io/v1/customresourcedefinitions?dryRun=All' -d "{metadata: {name: things.a.test}, spec: {group: a.test,
    scope: Cluster, names: {plural: things, kind: Thing}, versions: [{name: v1, served: true, storage: true,
    schema: {openAPIV3Schema: {type: object, properties: {x: {type: array, x-kubernetes-list-type: $1, default: $2, items: {$3},
    x-kubernetes-validations: [{rule: self == oldSelf}]}}}}}]}}" | grep -Eom1 'creationTimestamp|failed rule' | sed s/creationTimestamp/accepted/
}
define set '[0.5]' 'type: number'
define set '[1]' 'type: number'
define atomic '[1]' 'type: number'
define set '[1h]' 'type: string, format: duration'
S
seen=$(unshare --net bash inside)
echo "$seen"
[ "$seen" = $'set [0.5]: accepted\nset [1]: failed rule\natomic [1]: accepted\nset [1h]: failed rule' ]
