name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  linux:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
      - uses: ./.github/actions/as-root
        with:
          command: .ci/run

  other-systems:
    strategy:
      fail-fast: false
      matrix:
        os: [macos-15, windows-2025]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
      - run: rustup toolchain install
      # The whole workspace needs Linux. These are the crates that differ, and the examples of tests.
      - run: cargo test --locked -p coracle-disk -p coracle-os -p coracle-sandbox --lib -- --skip 'faults::'
      - run: cargo test --locked --package coracle-cli --package coracle-examples --examples
      - name: The tour
        run: |
          cargo run --locked -- up -d -f examples/web/
          curl --fail --retry 20 --retry-delay 1 --retry-all-errors http://127.0.0.1:30080
          cargo run --locked -- down

  binaries:
    if: github.ref_type == 'tag'
    strategy:
      matrix:
        include:
          # The oldest runner, because the binary needs its glibc or a newer one. musl is slower.
          - {os: ubuntu-22.04, target: x86_64-unknown-linux-gnu, program: coracle}
          - {os: macos-15, target: aarch64-apple-darwin, program: coracle}
          - {os: windows-2025, target: x86_64-pc-windows-msvc, program: coracle.exe}
    runs-on: ${{ matrix.os }}
    timeout-minutes: 120
    env:
      TARGET: ${{ matrix.target }}
      PROGRAM: ${{ matrix.program }}
    steps:
      - uses: actions/checkout@v5
      - run: |
          rustup toolchain install
          rustup target add "$TARGET"
          cargo build --locked --profile dist --package coracle-cli --features descriptions --target "$TARGET"
          cp "target/$TARGET/dist/$PROGRAM" .
          test "v$("./$PROGRAM" --version | cut -d' ' -f2)" = "$GITHUB_REF_NAME"
          python3 scripts/licenses.py "$TARGET" >THIRD-PARTY-LICENSES
          tar -czf "coracle-$GITHUB_REF_NAME-$TARGET.tar.gz" "$PROGRAM" ./*LICENSE* ./*.md docs examples/web
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.target }}
          path: coracle-*.tar.gz

  draft:
    needs: [linux, other-systems, binaries]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v5
        with:
          merge-multiple: true
      - env:
          GH_TOKEN: ${{ github.token }}
        run: |
          sha256sum coracle-* >SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --repo "$GITHUB_REPOSITORY" --draft --notes "See CHANGELOG.md." coracle-* SHA256SUMS
