#!/usr/bin/env bash
# Docker Engine 20.10.24, without BuildKit: a `COPY` that changes nothing makes the next `COPY` fail.
#
# A file is unchanged if the base image has it with the same modification time. So a build can depend on whether two images
# were made within one second. Upstream knows the error as moby#37965. It needs root and Debian 12. Seen:
#
#   2020: layer does not exist
#   2021: Successfully built
set -euo pipefail
dir=$(mktemp -d)
trap 'kill $(jobs -p); wait; rm -rf "$dir"' EXIT
cd "$dir"
apt-get download -qq 'docker.io=20.10.24+*' 'containerd=1.6.20~*' 'runc=1.1.5+*' 2>/dev/null
for package in *.deb; do dpkg -x "$package" .; done
export PATH=$dir/usr/sbin:$dir/usr/bin:$PATH DOCKER_HOST=unix://$dir/socket
echo '{}' >config
unshare --net dockerd --config-file config --host "$DOCKER_HOST" --data-root "$dir/data" --exec-root "$dir/run" --pidfile "$dir/pid" \
  --containerd-namespace finding --bridge none --iptables=false --storage-driver vfs >log 2>&1 &
for _ in $(seq 120); do docker version >/dev/null 2>&1 && break || sleep 0.5; done
mkdir files context
echo tool >files/tool
echo page >context/page
tar -C files -c --mtime 2020-01-01 tool | docker import - tools >/dev/null
echo other >files/other
seen=$(for year in 2020 2021; do
  tar -C files -c --mtime $year-01-01 tool other | docker import - base:$year >/dev/null
  printf '%s\n' "FROM base:$year" 'COPY --from=tools /tool /tool' 'COPY page /page' >context/Dockerfile
  echo "$year: $(DOCKER_BUILDKIT=0 docker build context 2>&1 | grep -oE 'layer does not exist|Successfully built')"
done)
echo "$seen"
[ "$seen" = $'2020: layer does not exist\n2021: Successfully built' ]
