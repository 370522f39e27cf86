#!/usr/bin/env bash
# kube-apiserver 1.34.3 (cel-go 0.26.0): a CRD's rule passes or fails the cost estimate for reasons unrelated to its work.
#
# The function form of `matches` costs one unit, while the method form is priced by the size of the string.
# An inner loop over `row.hosts` is counted by the size of whichever field of `row` its body reads last, because the paths in
# checker/cost.go share a slice. So adding a comparison to a loop over unlimited lists makes the rule cheap.
# It needs root, for a network namespace. Seen:
#
#   too expensive: url(self.link).getEscapedPath().matches('^/v1')
#   accepted: matches(url(self.link).getEscapedPath(), '^/v1')
#   too expensive: self.rows.all(row, row.hosts.all(host, host.contains('a')))
#   accepted: self.rows.all(row, row.hosts.all(host, host.contains('a') && row.port > 0))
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
try() {
  answer=$(ask 'apis/apiextensions.k8s.io/v1/customresourcedefinitions?dryRun=All' -d "{metadata: {name: things.a.test}, spec: {group: a.test,
    scope: Cluster, names: {plural: things, kind: Thing}, versions: [{name: v1, served: true, storage: true,
    schema: {openAPIV3Schema: {type: object, x-kubernetes-validations: [{rule: \"$1\"}], properties: {link: {type: string, maxLength: 300},
    rows: {type: array, items: {type: object, properties: {port: {type: integer}, hosts: {type: array, items: {type: string}}}}}}}}}]}}")
  case $answer in
    *'exceeds budget'*) echo "too expensive: $1" ;;
    *creationTimestamp*) echo "accepted: $1" ;;
    *) echo "$answer" ;;
  esac
}
try "url(self.link).getEscapedPath().matches('^/v1')"
try "matches(url(self.link).getEscapedPath(), '^/v1')"
try "self.rows.all(row, row.hosts.all(host, host.contains('a')))"
try "self.rows.all(row, row.hosts.all(host, host.contains('a') && row.port > 0))"
S
seen=$(unshare --net bash inside)
echo "$seen"
[ "$(cut -d: -f1 <<<"$seen")" = $'too expensive\naccepted\ntoo expensive\naccepted' ]
