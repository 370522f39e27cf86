#!/usr/bin/env bash
# package.sh TARGET BINARY DIRECTORY: packs a finished binary for a Rust target, and adds the packages to the directory.
#
# Each target gets an archive, a wheel and their checksums, and Linux also gets a .deb and an image.
# It runs on Linux, with GoReleaser 2 and Python's package `wheel`. A binary for Linux needs a machine that can run it, and Docker Engine.
# DEBFULLNAME and DEBEMAIL name the maintainer of the .deb, who is otherwise the last committer.

# shellcheck source=common
. "$(dirname "$0")/common"
[ $# -eq 3 ] || usage
needs goreleaser
umask 022

target=$1 source=$(realpath -e "$2") out=$(realpath -m "$3")
VERSION=$(workspace version)
REPOSITORY=$(workspace repository)
MAINTAINER="${DEBFULLNAME:-$(git -C "$TOP" log -1 --format=%cn)} <${DEBEMAIL:-$(git -C "$TOP" log -1 --format=%ce)}>"
SOURCE_DATE_EPOCH=$(git -C "$TOP" log -1 --format=%ct)
export VERSION REPOSITORY MAINTAINER SOURCE_DATE_EPOCH
[[ $VERSION =~ ^[0-9.]+$ ]] || fail "the version $VERSION has a suffix, which Cargo, Debian and Python would each spell differently"

binary=target/$target/release/coracle glibc='' arch='' skipped=nfpm,docker
case $target in
  x86_64-unknown-linux-gnu | aarch64-unknown-linux-gnu)
    needs docker dpkg readelf
    glibc=$(readelf --version-info "$source" | grep -oP 'GLIBC_\K[0-9]+\.[0-9]+' | sort -V | tail -n 1)
    platform=manylinux_${glibc/./_}_${target%%-*}
    arch=$(dpkg --print-architecture)
    skipped=''
    ;;
  aarch64-apple-darwin) platform=macosx_11_0_arm64 ;;
  x86_64-pc-windows-msvc) platform=win_amd64 binary+=.exe ;;
  *) fail "there are no packages for $target" ;;
esac

# `share` fits below /usr, ~/.local and a virtual environment.
documents() {
  mkdir -p share/doc/coracle
  # The pages link to each other, and the guides use the examples.
  git -C "$TOP" -c tar.umask=022 archive HEAD '*.md' LICENSE docs examples crates/cli/images/web.wasm |
    tar -xC share/doc/coracle
  (cd "$TOP" && "$HERE/licenses.py" "$target") >share/doc/coracle/THIRD-PARTY-LICENSES
}

manuals() {
  mkdir -p share/{bash-completion/completions,zsh/site-functions,fish/vendor_completions.d}
  "$binary" man share/man/man1
  gzip -9n share/man/man1/*
  "$binary" completion bash >share/bash-completion/completions/coracle
  "$binary" completion zsh >share/zsh/site-functions/_coracle
  "$binary" completion fish >share/fish/vendor_completions.d/coracle.fish
}

image_files() {
  local library
  mkdir -p image/system/etc/ssl/certs image/writable/{data,tmp}
  for library in $(ldd "$binary" | grep -o '/[^ ]*'); do install -D "$library" "image/system$library"; done
  # The machine's own bundle may hold private CAs.
  cat /usr/share/ca-certificates/mozilla/*.crt >image/system/etc/ssl/certs/ca-certificates.crt
  cp "$HERE/Dockerfile" .
}

# The wheel has no Python code: pip puts the binary itself on the path. The name `coracle` belongs to another project.
wheel() {
  local prefix=python/coracle_cli-$VERSION
  mkdir -p "$prefix".{dist-info/licenses,data/scripts,data/data}
  ln "$binary" "$prefix.data/scripts"
  cp -r share "$prefix.data/data"
  cp share/doc/coracle/*LICENSE* "$prefix.dist-info/licenses"
  cat >"$prefix.dist-info/WHEEL" <<END
Wheel-Version: 1.0
Generator: coracle
Root-Is-Purelib: false
Tag: py3-none-$platform
END
  cat >"$prefix.dist-info/METADATA" <<END
Metadata-Version: 2.4
Name: coracle-cli
Version: $VERSION
Summary: A Kubernetes cluster of WebAssembly pods and containers in one binary
Home-page: $REPOSITORY
License-Expression: $(workspace license)
License-File: LICENSE
License-File: THIRD-PARTY-LICENSES
Description-Content-Type: text/markdown

This package installs the \`coracle\` command, and needs no Rust.
See [Testing an operator with pytest]($REPOSITORY/blob/v$VERSION/docs/guides/testing-pytest.md).
END
  python3 -m wheel pack python
}

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
install -D "$source" "$binary"
documents
if [[ $target == *linux* ]]; then
  [ "$("$binary" --version | cut -d' ' -f2)" = "$VERSION" ] || fail "$source is not version $VERSION"
  manuals
  image_files
fi
wheel
# GoReleaser's builder for Rust insists on a manifest.
touch Cargo.toml
sed "s/@TARGET@/$target/; s/@ARCH@/$arch/; s/@GLIBC@/$glibc/" "$HERE/goreleaser.yaml" >goreleaser.yaml
goreleaser release --snapshot --skip="$skipped"

mkdir -p "$out"
mv ./*.whl "dist/coracle-$target".* "$out"
sed "s|@DOWNLOADS@|${REPOSITORY:+$REPOSITORY/releases/download/v$VERSION}|" "$HERE/install.sh" >"$out/install.sh"
if [[ $target == *linux* ]]; then
  mv dist/*.deb "$out"
  docker save "coracle:$VERSION-$arch" >"$out/image-$arch.tar"
  docker rmi "coracle:$VERSION-$arch" >/dev/null
fi
ls -l "$out"
