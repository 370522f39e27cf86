#!/bin/sh
# Installs Coracle on Linux or macOS, without root. It changes nothing outside the prefix.
#
#   CORACLE_PREFIX         gets bin/coracle and share/ (default: ~/.local)
#   CORACLE_DOWNLOAD_URL   a mirror of the release's files
set -eu

fail() {
  echo "error: $*" >&2
  exit 1
}

download() {
  curl --fail --silent --show-error --location --retry 3 --output "$work/$1" "$url/$1" || fail "cannot download $url/$1"
}

sha256() {
  if command -v sha256sum >/dev/null; then sha256sum; else shasum -a 256; fi | cut -d' ' -f1
}

quoted() {
  printf "'%s'" "$(printf %s "$1" | sed "s/'/'\\\\''/g")"
}

main() {
  url=${CORACLE_DOWNLOAD_URL:-@DOWNLOADS@}
  prefix=${CORACLE_PREFIX:-$HOME/.local}
  # The shell leaves a tilde in quotes as it is, and a relative directory is of no use on the path.
  case $prefix in
    /*) ;;
    *) fail "CORACLE_PREFIX must start with a slash, but is $prefix" ;;
  esac
  case $url in
    *://*) ;;
    *) fail "this installer is not from a published release; set CORACLE_DOWNLOAD_URL to the URL of the packages" ;;
  esac
  case $(uname -sm) in
    "Linux x86_64") name=coracle-x86_64-unknown-linux-gnu ;;
    "Linux aarch64") name=coracle-aarch64-unknown-linux-gnu ;;
    "Darwin arm64") name=coracle-aarch64-apple-darwin ;;
    MINGW* | MSYS* | CYGWIN*) fail "on Windows, unpack $url/coracle-x86_64-pc-windows-msvc.zip" ;;
    *) fail "there is no binary for $(uname -sm); build Coracle from its sources" ;;
  esac

  # From here, one rename replaces even a running binary. Unlike /tmp, this directory must also allow programs to run.
  work=$(mkdir -p "$prefix/bin" && mktemp -d "$prefix/bin/.coracle.XXXXXX") || fail "cannot write to $prefix; set CORACLE_PREFIX"
  trap 'rm -rf "$work"' EXIT
  trap 'exit 1' HUP INT TERM
  download "$name.sha256"
  download "$name.tar.gz"
  grep -qxF "$(sha256 <"$work/$name.tar.gz")  $name.tar.gz" "$work/$name.sha256" || fail "$name.tar.gz does not match its checksum"
  tar -xzof "$work/$name.tar.gz" -C "$work"
  version=$("$work/$name/coracle" --version) || fail "the binary does not run here; it needs glibc 2.34 or macOS 11"
  mkdir -p "$prefix/share"
  cp -R "$work/$name/share/." "$prefix/share/"
  [ ! -e "$prefix/bin/coracle" ] || echo "A running member keeps its version until you restart it."
  mv -f "$work/$name/coracle" "$prefix/bin/"

  echo "Installed $version in $prefix/bin. To start a cluster with an example, run:"
  [ "$(command -v coracle)" = "$prefix/bin/coracle" ] || printf '%s\n' "  export PATH=$(quoted "$prefix/bin"):\"\$PATH\""
  printf '%s\n' "  coracle up -f $(quoted "$prefix/share/doc/coracle/examples/web")"
}

# If the download of this script breaks off, nothing runs.
main
