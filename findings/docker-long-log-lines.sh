#!/usr/bin/env bash
# Docker Engine 20.10.24: both of its own log drivers change a line of more than 16 KiB, each in another way.
#
# The Engine cuts such a line into pieces. `json-file` replaces the bytes of a character that a cut splits.
# `local` keeps those bytes but drops the line's end, so the next line follows without a break. It needs root and Debian 12. Seen:
#
#   json-file: 2 lines, 3 replaced bytes
#   local: 1 lines, 0 replaced bytes
set -euo pipefail
dir=$(mktemp -d)
trap 'kill $(jobs -p); wait; rm -rf "$dir"' EXIT
cd "$dir"
apt-get download -qq 'docker.io=20.10.24+*' 'containerd=1.6.20~*' 'runc=1.1.5+*' 'busybox-static=1:1.35.0-*' 2>/dev/null
for package in *.deb; do dpkg -x "$package" .; done
export PATH=$dir/usr/sbin:$dir/usr/bin:$PATH DOCKER_HOST=unix://$dir/socket
echo '{}' >config
unshare --net dockerd --config-file config --host "$DOCKER_HOST" --data-root "$dir/data" --exec-root "$dir/run" --pidfile "$dir/pid" \
  --containerd-namespace finding --bridge none --iptables=false --storage-driver vfs >log 2>&1 &
for _ in $(seq 120); do docker version >/dev/null 2>&1 && break || sleep 0.5; done
{ printf '€%.0s' $(seq 6000) && printf '\nnext\n'; } >text
tar -c bin/busybox text | docker import - finding >/dev/null
seen=$(for driver in json-file local; do
  docker run --name $driver --network none --log-driver $driver finding /bin/busybox cat /text >/dev/null
  echo "$driver: $(docker logs $driver | wc -l) lines, $(docker logs $driver | LC_ALL=C grep -ao $'\xef\xbf\xbd' | wc -l) replaced bytes"
done)
echo "$seen"
[ "$seen" = $'json-file: 2 lines, 3 replaced bytes\nlocal: 1 lines, 0 replaced bytes' ]
