#!/usr/bin/env bash
# kube-apiserver 1.34.3: a CRD's schema drops the fraction of a bound when the checked number is whole.
#
# So `multipleOf: 0.5` refuses 1, and 1 is not below the exclusive maximum 1.5. A schema's default shows it without an object.
# It needs root, for a network namespace. Seen:
#
#   1.5 is accepted
#   must be positive: 0
#   should be less than 1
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
  ask 'apis/apiextensions.k8s.io/v1/customresourcedefinitions?dryRun=All' -d "{metadata: {name: things.a.test}, spec: {group: a.test,
    scope: Cluster, names: {plural: things, kind: Thing}, versions: [{name: v1, served: true, storage: true,
    schema: {openAPIV3Schema: {type: object, properties: {x: {type: number, $1}}}}}]}}"
}
define 'multipleOf: 0.5, default: 1.5' | grep -q creationTimestamp && echo '1.5 is accepted'
define 'multipleOf: 0.5, default: 1' | grep -om1 'must be positive: [0-9.]*'
define 'maximum: 1.5, exclusiveMaximum: true, default: 1' | grep -om1 'should be less than [0-9.]*'
S
seen=$(unshare --net bash inside)
echo "$seen"
[ "$seen" = $'1.5 is accepted\nmust be positive: 0\nshould be less than 1' ]
