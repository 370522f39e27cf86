#!/usr/bin/env bash
# kube-apiserver 1.34.3: the format `date-time` accepts RFC 3339's lower-case `t` and `z`, but a CEL rule cannot read that value.
#
# So a rule that holds for every time refuses a valid one. A schema's default shows it without an object.
# It needs root, for a network namespace. Seen:
#
#   lower case without a rule is accepted
#   upper case with a rule is accepted
#   cannot parse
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
    schema: {openAPIV3Schema: {type: object, properties: {x: {type: string, format: date-time, $1}}}}}]}}"
}
rule='x-kubernetes-validations: [{rule: self == self}]'
define "default: '2024-01-02t03:04:05z'" | grep -q creationTimestamp && echo 'lower case without a rule is accepted'
define "default: '2024-01-02T03:04:05Z', $rule" | grep -q creationTimestamp && echo 'upper case with a rule is accepted'
define "default: '2024-01-02t03:04:05z', $rule" | grep -om1 'cannot parse'
S
seen=$(unshare --net bash inside)
echo "$seen"
[ "$seen" = $'lower case without a rule is accepted\nupper case with a rule is accepted\ncannot parse' ]
