#!/usr/bin/env bash
# record-release.sh BINARY: saves a data directory and a backup of that release in tests/releases.
# `tests/e2e/membership/upgrade.rs` starts each later version on both.
#
# The archive has the keys of a cluster that never served anybody. The cluster runs in a network namespace, so it stores no address of this machine.
set -euo pipefail
[ -n "${INSIDE:-}" ] || INSIDE=1 exec unshare --map-root-user --net "$0" "$@"
ip link set lo up

program=$(realpath "${1:?name the binary}")
releases=$(realpath "$(dirname "$0")/../tests/releases")
HOME=$(mktemp -d)
unset KUBECONFIG XDG_CONFIG_HOME XDG_DATA_HOME
cd "$HOME"
trap '"$program" down --data-dir data &>/dev/null || true; rm -rf "$HOME"' EXIT

"$program" up -d --name desk --data-dir data --docker off --host-network off
echo '(module (func (export "_start")))' >empty.wat
"$program" image import empty:1 empty.wat
"$program" apply -f "$releases/objects.yaml" --wait
volume=(data/volumes/*)
echo kept >"${volume[0]}/note"
"$program" snapshot save backup
"$program" down --data-dir data
# The test has another home.
sed -i "s|^$HOME|..|" data/key-file
rm -r .config/coracle/keys/directories
# Machine code is only a cache.
tar --owner=0 --group=0 --exclude='*.coracle-code' -czf "$releases/$("$program" --version | cut -d' ' -f2).tar.gz" .config backup data
