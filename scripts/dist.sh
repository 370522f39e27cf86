#!/usr/bin/env bash
# Packs a release for Linux: an archive, a .deb, and an image FROM scratch.
#
#   scripts/dist.sh TAG              builds the sources of a tag with the profile `dist`
#   scripts/dist.sh --binary FILE    packs a binary that is already built
#
#   --out DIRECTORY                  where the files go (default: target/packages)
#   --no-deb, --no-image             for a machine without dpkg-dev, or without Docker Engine
#
# The binary needs the C library of the building machine, or a newer one. DEBFULLNAME and DEBEMAIL name the maintainer of the .deb.
set -euo pipefail
umask 022

fail() {
  echo "error: $*" >&2
  exit 1
}

top=$(realpath "$(dirname "$(realpath "${BASH_SOURCE[0]}")")/..")
tag='' binary='' out=$top/target/packages deb=yes image=yes
while (($#)); do
  case $1 in
    --binary) binary=$(realpath -e "${2:?needs a file}"); shift ;;
    --out) out=$(realpath -m "${2:?needs a directory}"); shift ;;
    --no-deb) deb= ;;
    --no-image) image= ;;
    -h | --help) sed -n '2,/^set/s/^# \?//p' "${BASH_SOURCE[0]}"; exit ;;
    -*) fail "unknown option $1; see scripts/dist.sh --help" ;;
    *) tag=$1 ;;
  esac
  shift
done
[[ $tag$binary ]] || fail "name a tag or --binary FILE; see scripts/dist.sh --help"
[[ ! $deb ]] || command -v dpkg-shlibdeps >/dev/null || fail "the .deb needs dpkg-dev; install it, or pass --no-deb"
[[ ! $image ]] || docker version >/dev/null 2>&1 || fail "the image needs Docker Engine; start it, or pass --no-image"

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# The sources come from the tag, so no uncommitted change gets into a release.
SOURCE_DATE_EPOCH=$(git -C "$top" log -1 --format=%ct "${tag:-HEAD}" -- 2>/dev/null) || fail "the repository has no ${tag:-HEAD}"
export SOURCE_DATE_EPOCH
mkdir "$work/source"
git -C "$top" archive "${tag:-HEAD}" | tar -xmC "$work/source"
if [[ ! $binary ]]; then
  (cd "$work/source" && cargo build --locked --profile dist --package coracle-cli --features descriptions --target-dir "$top/target")
  binary=$top/target/dist/coracle
fi
version=$("$binary" --version | cut -d' ' -f2)
[[ ! $tag || ${tag#v} == "$version" ]] || fail "the tag is $tag, but the binary's version is $version"
name=coracle-$version-linux-$(uname -m)
tree=$work/$name made=$work/made
mkdir "$made"

# The tree fits below /usr, /usr/local and ~/.local.
archive() {
  local share=$tree/share
  install -D "$binary" "$tree/bin/coracle"
  mkdir -p "$share"/{doc/coracle/examples,bash-completion/completions,zsh/site-functions,fish/vendor_completions.d}
  cp -r "$work"/source/{README.md,CHANGELOG.md,LICENSE,docs} "$share/doc/coracle"
  (cd "$work/source" && "$top/scripts/licenses.py") >"$share/doc/coracle/THIRD-PARTY-LICENSES"
  cp -r "$work/source/examples/web" "$share/doc/coracle/examples"
  if "$binary" help man >/dev/null 2>&1; then
    "$binary" man "$share/man/man1"
    gzip -9n "$share"/man/man1/*
    "$binary" completion bash >"$share/bash-completion/completions/coracle"
    "$binary" completion zsh >"$share/zsh/site-functions/_coracle"
    "$binary" completion fish >"$share/fish/vendor_completions.d/coracle.fish"
  else
    echo "warning: this binary is too old to write man pages and completion" >&2
  fi
  tar -C "$work" --sort=name --owner=0 --group=0 --numeric-owner --mtime="@$SOURCE_DATE_EPOCH" -c "$name" | gzip -n >"$made/$name.tar.gz"
}

package() {
  local root=$work/deb depends
  mkdir -p "$root/DEBIAN" "$work/debian"
  cp -al "$tree" "$root/usr"
  mv "$root"/usr/share/zsh/{site-functions,vendor-completions}
  mv "$root"/usr/share/doc/coracle/{LICENSE,copyright}
  touch "$work/debian/control" # dpkg-shlibdeps insists on it
  depends=$(cd "$work" && dpkg-shlibdeps -O "$root/usr/bin/coracle")
  cat >"$root/DEBIAN/control" <<END
Package: coracle
Version: ${version/-/\~}
Architecture: $(dpkg --print-architecture)
Maintainer: ${DEBFULLNAME:-$(git -C "$top" log -1 --format=%cn)} <${DEBEMAIL:-$(git -C "$top" log -1 --format=%ce)}>
Installed-Size: $(du -sk "$root/usr" | cut -f1)
Depends: ${depends#shlibs:Depends=}
Recommends: ca-certificates, iproute2, nftables
Section: admin
Priority: optional
Description: Kubernetes light enough to embed
 One binary serves the Kubernetes API and runs pods as WebAssembly or containers.
 The package starts nothing: run "coracle up" or "coracle service install".
END
  dpkg-deb --root-owner-group -Zgzip -z6 --build "$root" "$made" >/dev/null
}

# The image has the binary, its libraries, and the public CA certificates for pulls from registries.
scratch() {
  local root=$work/image/root library ca_files=(/usr/share/ca-certificates/mozilla/*.crt)
  install -D "$binary" "$root/usr/bin/coracle"
  install -m 644 -Dt "$root/usr/share/doc/coracle" "$tree"/share/doc/coracle/*LICENSE*
  for library in $(ldd "$binary" | grep -o '/[^ ]*'); do install -D "$library" "$root$library"; done
  mkdir -p "$root"/{etc/ssl/certs,tmp} "$work/image/home/data"
  chmod 1777 "$root/tmp"
  # The machine's own bundle may hold private CAs.
  [[ -f ${ca_files[0]} ]] || fail "the image needs the package ca-certificates; install it, or pass --no-image"
  cat "${ca_files[@]}" >"$root/etc/ssl/certs/ca-certificates.crt"
  cat >"$work/image/Dockerfile" <<'END'
FROM scratch
COPY root/ /
COPY --chown=65532:65532 home/ /
USER 65532:65532
ENV HOME=/data
VOLUME /data
EXPOSE 6443
ENTRYPOINT ["/usr/bin/coracle"]
CMD ["up", "--listen", "0.0.0.0:6443", "--docker", "off", "--host-network", "off"]
END
  docker build --quiet --tag "coracle:$version" "$work/image" >/dev/null
  docker run --rm --network none "coracle:$version" --version >/dev/null
  docker save "coracle:$version" | gzip -n >"$made/$name.image.tar.gz"
}

archive
[[ ! $deb ]] || package
[[ ! $image ]] || scratch
sums=$(cd "$made" && sha256sum -- *)
mkdir -p "$out"
mv "$made"/* "$out"
tee "$out/SHA256SUMS" <<<"$sums"
echo "The files are in $out."
