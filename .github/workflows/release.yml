# design/extending.md explains the setup. A run by hand does everything except publishing.
# The binaries use no cache, so nothing from another run can get into them.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

env:
  REGISTRY: ${{ vars.REGISTRY }}

defaults:
  run:
    shell: bash

jobs:
  prepare:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
      - run: |
          . scripts/release/common
          url=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY
          [ "$(workspace repository)" = "$url" ] || fail "set the repository in Cargo.toml to $url"
          if [ "$GITHUB_EVENT_NAME" = push ]; then
            [ -n "$REGISTRY" ] || fail "set the repository's variable REGISTRY"
            [ "v$(workspace version)" = "$GITHUB_REF_NAME" ] || fail "the tag differs from the version in Cargo.toml"
            grep "^## $(workspace version) (20" CHANGELOG.md || fail "the changelog has no date for this version"
          fi
          rustup toolchain install
          build_hello "$PWD/hello.wasm"
      - uses: actions/upload-artifact@v4
        with: {name: hello, path: hello.wasm}

  tests:
    needs: prepare
    uses: ./.github/workflows/ci.yml

  verify-crates:
    needs: prepare
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
      - run: rustup toolchain install
      - run: cargo publish --locked --workspace --dry-run

  build-linux:
    needs: prepare
    strategy:
      matrix:
        include:
          - {os: ubuntu-24.04, target: x86_64-unknown-linux-gnu}
          - {os: ubuntu-24.04-arm, target: aarch64-unknown-linux-gnu}
    runs-on: ${{ matrix.os }}
    # A binary from Debian 12 needs only glibc 2.34, whatever the runner has. musl is slower.
    container:
      image: rust:1-bookworm
      # The training creates namespaces.
      options: --privileged
    steps:
      - uses: actions/checkout@v5
      - uses: azure/setup-kubectl@v4
        with: {version: v1.36.0}
      - run: |
          apt-get update
          apt-get install --yes hey iproute2
          rustup toolchain install
          rustup component add llvm-tools
      - run: scripts/release/pgo.sh
      - uses: actions/upload-artifact@v4
        with:
          name: binary-${{ matrix.target }}
          path: target/pgo/coracle

  build-others:
    needs: prepare
    strategy:
      matrix:
        include:
          - {os: macos-15, target: aarch64-apple-darwin, program: coracle}
          - {os: windows-2025, target: x86_64-pc-windows-msvc, program: coracle.exe}
    runs-on: ${{ matrix.os }}
    env:
      # The wheel's tag promises this version.
      MACOSX_DEPLOYMENT_TARGET: "11.0"
      # A new Windows lacks the C runtime of Visual Studio.
      CARGO_TARGET_X86_64_PC_WINDOWS_MSVC_RUSTFLAGS: -Ctarget-feature=+crt-static
    steps:
      - uses: actions/checkout@v5
      - run: rustup toolchain install
      - run: cargo build --locked --profile dist --package coracle-cli --features descriptions --target ${{ matrix.target }}
      - uses: actions/upload-artifact@v4
        with:
          name: binary-${{ matrix.target }}
          path: target/${{ matrix.target }}/dist/${{ matrix.program }}

  package:
    needs: [build-linux, build-others]
    strategy:
      matrix:
        include:
          - {os: ubuntu-24.04, target: x86_64-unknown-linux-gnu}
          - {os: ubuntu-24.04-arm, target: aarch64-unknown-linux-gnu}
          - {os: ubuntu-24.04, target: aarch64-apple-darwin}
          - {os: ubuntu-24.04, target: x86_64-pc-windows-msvc}
    runs-on: ${{ matrix.os }}
    steps:
      - uses: actions/checkout@v5
      - uses: actions/download-artifact@v5
        with:
          name: binary-${{ matrix.target }}
          path: binary
      - uses: goreleaser/goreleaser-action@v6
        with: {version: v2.11.2, install-only: true}
      - uses: azure/setup-kubectl@v4
        with: {version: v1.36.0}
      - run: |
          sudo apt-get update
          sudo apt-get install --yes debian-archive-keyring debootstrap python3-wheel
          rustup toolchain install
      - run: scripts/release/package.sh ${{ matrix.target }} binary/* packages
      - if: contains(matrix.target, 'linux')
        name: The oldest glibc, and the tour with each package
        run: |
          ls packages/*-manylinux_2_34_*.whl
          sudo env "PATH=$PATH" "HOME=$HOME" scripts/release/try-packages.sh packages /var/tmp/debian
      - uses: actions/upload-artifact@v4
        with:
          name: packages-${{ matrix.target }}
          path: packages

  try-others:
    needs: package
    strategy:
      fail-fast: false
      matrix:
        os: [macos-15, windows-2025]
        package: [archive, wheel]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
      - uses: actions/download-artifact@v5
        with: {pattern: "{hello,packages-*}", merge-multiple: true, path: packages}
      - uses: azure/setup-kubectl@v4
        with: {version: v1.36.0}
      - uses: actions/setup-python@v6
        with: {python-version: "3.13"}
      - env:
          PACKAGE: ${{ matrix.package }}
        run: |
          case "$PACKAGE $RUNNER_OS" in
            wheel*) pip install --no-index --find-links packages coracle-cli ;;
            *macOS) CORACLE_DOWNLOAD_URL="file://$PWD/packages" sh packages/install.sh ;;
            *Windows) python -m zipfile --extract packages/*.zip . ;;
          esac
          PATH=$HOME/.local/bin:$PWD/coracle-x86_64-pc-windows-msvc:$PATH
          coracle up -d -f examples/web
          scripts/release/tour.sh packages/hello.wasm
          coracle down

  # Each destination has its own job, so that a failed one can run again alone.
  publish-files:
    if: github.event_name == 'push'
    needs: [tests, verify-crates, try-others]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v5
        with: {pattern: packages-*, merge-multiple: true}
      - env:
          GH_TOKEN: ${{ github.token }}
        run: |
          notes="See [the changelog]($GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/CHANGELOG.md)."
          gh release create "$GITHUB_REF_NAME" --repo "$GITHUB_REPOSITORY" --verify-tag --notes "$notes" coracle* install.sh

  publish-image:
    needs: publish-files
    runs-on: ubuntu-24.04
    permissions:
      packages: write
    steps:
      - uses: actions/download-artifact@v5
        with: {pattern: packages-*-linux-*, merge-multiple: true}
      - env:
          TOKEN: ${{ github.token }}
        run: |
          image=$REGISTRY/${GITHUB_REPOSITORY,,}
          version=${GITHUB_REF_NAME#v}
          docker login "${image%%/*}" --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          for arch in amd64 arm64; do
            docker load <"image-$arch.tar"
            docker tag "coracle:$version-$arch" "$image:$version-$arch"
            docker push "$image:$version-$arch"
          done
          docker buildx imagetools create --tag "$image:$version" --tag "$image:latest" "$image:$version"-{amd64,arm64}

  publish-wheels:
    needs: publish-files
    runs-on: ubuntu-24.04
    environment: release
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@v5
        with: {pattern: packages-*, merge-multiple: true}
      - run: mkdir dist && mv ./*.whl dist
      - uses: pypa/gh-action-pypi-publish@release/v1
        with: {skip-existing: true}

  publish-crates:
    needs: publish-files
    runs-on: ubuntu-24.04
    environment: release
    steps:
      - uses: actions/checkout@v5
      - run: rustup toolchain install
      # `verify-crates` has built them, so no build script sees the token.
      - run: cargo publish --locked --workspace --no-verify
        env:
          CARGO_REGISTRY_TOKEN: ${{ secrets.CARGO_REGISTRY_TOKEN }}
