#!/usr/bin/env bash
# record-release.sh BINARY [NAME]: saves a data directory, a backup and the scheduled backups of that release in tests/releases, under its version or NAME.
# `tests/e2e/membership/releases.rs` starts each later version on both. An archive is never recorded again.
#
# The archive has the keys of a cluster that never served anybody. The cluster runs in a network namespace, so it stores no address of this machine.
set -euo pipefail
[ -n "${INSIDE:-}" ] || INSIDE=1 exec unshare --map-root-user --net "$0" "$@"
ip link set lo up

program=$(realpath "${1:?name the binary}")
releases=$(realpath "$(dirname "$0")/../tests/releases")
archive=$releases/${2:-$("$program" --version | cut -d' ' -f2)}.tar.gz
[ ! -e "$archive" ] || { echo "$archive exists, and users have data like it" >&2; exit 1; }
HOME=$(mktemp -d)
unset KUBECONFIG XDG_CONFIG_HOME XDG_DATA_HOME
cd "$HOME"
trap '"$program" down --data-dir data &>/dev/null || true; rm -rf "$HOME"' EXIT

mkdir backups
echo 'correct horse battery' >passphrase
# The test starts the member in another directory, where this path leads to its own `backups`.
schedule=(--backup-dir /proc/self/cwd/backups --backup-passphrase-file passphrase --backup-every 72h --backup-keep 7)
"$program" up -d --name desk --data-dir data --docker off --host-network off "${schedule[@]}"
"$program" keys replace --yes
echo '(module (func (export "_start")))' >empty.wat
"$program" image import empty:1 empty.wat
"$program" image import writer:1 "$releases/writer.wat"
"$program" apply -f "$releases/objects.yaml" -f "$releases/data.yaml" --wait
volume=(data/volumes/*)
echo kept >"${volume[0]}/note"
"$program" kv set default color green

# Only a host can deploy a plugin, so these are the objects that its release would create.
instances=instances timeout=handler-timeout denied=databases,entry-points,files,key-value,listening,missing-imports,service-variables
grep -qaF coracle.dev/handler-timeout "$program" || instances=call-instances timeout=call-timeout
grep -qaF missing-imports "$program" || denied=files,key-value,listening,service-variables
image=plugins.coracle.dev/default/counter:$(sha256sum <"$releases/counter.wat" | cut -c-32)
"$program" image import "$image" "$releases/counter.wat"
"$program" apply --wait -f - <<END
apiVersion: apps/v1
kind: Deployment
metadata: {name: counter, labels: {coracle.dev/plugin: counter}}
spec:
  revisionHistoryLimit: 0
  selector: {matchLabels: {coracle.dev/plugin: counter}}
  template:
    metadata:
      labels: {coracle.dev/plugin: counter}
      annotations:
        coracle.dev/allowed-hosts: ""
        coracle.dev/denied-capabilities: $denied
        coracle.dev/$instances: shared
        coracle.dev/$timeout: 1.5s
        coracle.dev/call-memory: "1048576"
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      nodeSelector: {interfaces.coracle.dev/denied-capabilities: "true"}
      containers: [{name: plugin, image: "$image", imagePullPolicy: Never}]
END

# The member keeps an undo in which the price is 3.
"$program" apply -f - <<<'{apiVersion: v1, kind: Namespace, metadata: {name: shop}}'
until "$program" kv set -n shop prices tea 2; do ((SECONDS < 300)) || exit; sleep 1; done
"$program" snapshot save shop.backup
"$program" kv set -n shop prices tea 3
curl --fail --silent --insecure -H "Authorization: Bearer $(<data/admin.token)" -H 'Content-Type: application/octet-stream' \
    --data-binary @shop.backup 'https://127.0.0.1:6443/coracle/v1/namespaces/shop/restore?existing=replace'

# An idle volume takes a checkpoint after 30 seconds. The last row is only in its log.
"$program" sql pvc/orders "CREATE TABLE orders (item TEXT); INSERT INTO orders VALUES (printf('%.100000c', 'x'))"
for _ in $(seq 120); do
    checkpoints=$(find data/replicated -name blocks -size +90k)
    [ -z "$checkpoints" ] || break
    sleep 1
done
[ -n "$checkpoints" ]
"$program" sql pvc/orders "INSERT INTO orders VALUES ('tea')"
"$program" snapshot save backup
# The latest scheduled backup has all of the above.
saved() { "$program" snapshot inspect backups | grep -c ' yes '; }
before=$(saved)
"$program" settings --backup-every 5s
until (($(saved) > before)); do ((SECONDS < 600)) || exit; sleep 1; done
"$program" settings --backup-every 72h
"$program" down --data-dir data
# The test has another home.
sed -i "s|^$HOME|..|" data/key-file
rm -rf .config/coracle/keys/directories
# Machine code is only a cache.
tar --owner=0 --group=0 --sparse --exclude='*.coracle-code' --exclude='*.cwasm' -czf "$archive" .config backup backups data
