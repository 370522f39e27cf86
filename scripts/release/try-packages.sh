#!/usr/bin/env bash
# try-packages.sh DIRECTORY DEBIAN [installer|binstall|wheel|deb|image]...: tries the Linux packages that `package.sh` wrote to a directory.
#
# Each is installed from a local server into a clean Debian without Rust or a route out, where an ordinary user follows the tour.
# The image runs in Docker Engine instead. DEBIAN is a directory, which debootstrap fills unless it exists. Nothing else changes it.
# It needs root and kubectl. DEBIAN_SUITE selects a release other than bookworm, for a binary that needs a newer glibc.

# shellcheck source=common
. "$(dirname "$0")/common"
[ $# -ge 2 ] || usage
needs debootstrap kubectl

packages=$(realpath -e "$1") debian=$(realpath -m "$2")
shift 2
version=$(workspace version) arch=$(dpkg --print-architecture) target=$(uname -m)-unknown-linux-gnu
repository=http://127.0.0.1:8000
downloads=$repository/releases/download/v$version
example=share/doc/coracle/examples/web

as_user() {
  chroot --userspec 1000:1000 "$root" env -i -C /home/user HOME=/home/user PATH=/home/user/.local/bin:/usr/bin:/mnt \
    bash -euo pipefail -c "$1"
}

# tour PREFIX
tour() {
  as_user "PATH=$1/bin:\$PATH; coracle up -d -f $1/$example; /mnt/release/tour.sh /mnt/hello.wasm; coracle down"
}

try_installer() {
  local install="curl -fsS $downloads/install.sh | CORACLE_DOWNLOAD_URL" refusal
  mkdir "$site/damaged"
  cp "$packages/coracle-$target.sha256" "$site/damaged"
  head -c 1000 "$packages/coracle-$target.tar.gz" >"$site/damaged/coracle-$target.tar.gz"

  if as_user "$install=$downloads CORACLE_PREFIX='~/tools' sh"; then fail "the installer accepts a relative prefix"; fi
  as_user "$install=$downloads sh"
  as_user "cd .local/share/doc/coracle; ls SECURITY.md examples/todo/Cargo.toml crates/cli/images/web.wasm"
  # A failed upgrade must leave the installed version working.
  if refusal=$(as_user "$install=$repository/damaged sh" 2>&1); then fail "the installer accepts a damaged archive"; fi
  grep 'does not match its checksum' <<<"$refusal"
  tour /home/user/.local
}

# binstall_template KEY: expands a template of the CLI's manifest.
binstall_template() {
  sed -n "s/^$1 = \"\(.*\)\"/\1/p" "$TOP/crates/cli/Cargo.toml" |
    sed "s|{ repo }|$repository|; s/{ version }/$version/; s/{ target }/$target/" |
    sed 's/{ archive-suffix }/.tar.gz/; s/{ bin }{ binary-ext }/coracle/'
}

# cargo-binstall itself does not run here. This checks that its metadata leads to a binary that works without the other files.
try_binstall() {
  as_user "curl -fsS '$(binstall_template pkg-url)' | tar -xz; install -Dt .local/bin '$(binstall_template bin-dir)'; rm -r coracle-*"
  tour /mnt
}

try_wheel() {
  as_user "python3 -m venv venv; venv/bin/pip install --no-index --find-links $downloads/ coracle-cli"
  tour /home/user/venv
}

try_deb() {
  as_user "curl -fsS -o /tmp/coracle.deb $downloads/coracle_${version}_$arch.deb"
  chroot "$root" env -i PATH=/usr/sbin:/usr/bin apt-get install -yqq --no-install-recommends /tmp/coracle.deb
  tour /usr
}

# The container runs the image's own command as the image's own user, and the tour joins its network.
try_image() {
  local image=coracle:$version-$arch container
  docker load <"$packages/image-$arch.tar"
  container=$(docker run --detach --network none "$image")
  # shellcheck disable=SC2064
  trap "docker rm --force --volumes $container >/dev/null; docker rmi $image >/dev/null" EXIT
  docker cp "$WORK/tools/hello.wasm" "$container:/tmp"
  printf '#!/bin/sh\nexec docker exec %s coracle "$@"\n' "$container" | install -D /dev/stdin "$WORK/bin/coracle"
  export PATH=$WORK/bin:$PATH KUBECONFIG=$WORK/kubeconfig KUBECACHEDIR=$WORK/cache
  shows 'is serving' docker logs "$container"
  coracle apply -f "/usr/$example"
  coracle kubeconfig --print >"$KUBECONFIG"
  nsenter --net --target "$(docker inspect --format '{{.State.Pid}}' "$container")" "$HERE/tour.sh" /tmp/hello.wasm
}

# Inside the namespaces. The mounts, the server and the cluster all end with this process.
if [ $$ -eq 1 ]; then
  root=$WORK/layers/root site=$WORK/layers/site
  mount -t tmpfs tmpfs "$WORK/layers"
  mkdir -p "$WORK"/layers/{root,upper,work} "$site/releases/download"
  mount -t overlay overlay -o "lowerdir=$debian,upperdir=$WORK/layers/upper,workdir=$WORK/layers/work" "$root"
  for directory in dev proc sys; do mount --rbind "/$directory" "$root/$directory"; done
  mount --bind "$WORK/tools" "$root/mnt"
  chroot "$root" /usr/sbin/useradd --create-home --uid 1000 user
  ip link set lo up
  ln -s "$packages" "$site/releases/download/v$version"
  python3 -m http.server --bind 127.0.0.1 --directory "$site" 8000 &>/dev/null &
  shows install.sh get "$downloads/" >/dev/null
  "try_$1"
  exit
fi

umask 022
if [ ! -d "$debian" ]; then
  rm -rf --one-file-system "$debian.partial"
  unshare --mount debootstrap --variant=minbase --include=curl,python3-venv "${DEBIAN_SUITE:-bookworm}" "$debian.partial" | tail -n 3
  mv "$debian.partial" "$debian"
fi
WORK=$(mktemp -d)
export WORK
trap 'rm -rf "$WORK"' EXIT
mkdir "$WORK"/{layers,tools}
cp -rL "$HERE" "$(command -v kubectl)" "$WORK/tools"
install -m 644 -Dt "$WORK/tools/$example" "$TOP"/examples/web/*
build_hello "$WORK/tools/hello.wasm"
(cd "$packages" && sha256sum --check "coracle-$target.sha256")

[ $# -gt 0 ] || set -- installer binstall wheel deb image
for package; do
  if [ "$package" = image ]; then
    (try_image)
  else
    timeout --foreground --signal KILL 1800 unshare --net --pid --mount-proc --kill-child "$0" "$packages" "$debian" "$package"
  fi
  echo "== $package: passed"
done
