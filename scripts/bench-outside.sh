#!/usr/bin/env bash
# bench-outside.sh: measures the tests of a new crate that has the library guide's Cargo.toml and Cargo's default profile.
# It builds that crate against this working tree, and prints CPU seconds.
#
#   CORACLE_BENCH_DIR      a directory that keeps the builds for the next run; by default a temporary one
#   CORACLE_BENCH_ROUNDS   how often each test runs; a figure is the median (3)
#   CORACLE_BENCH_PROFILE  1: adds the profile lines of docs/reference/testing.md to the crate
#
# It needs Rust's target wasm32-wasip2. The first build takes about a quarter of an hour of CPU time.
set -euo pipefail

TOP=$(git -C "$(dirname "${BASH_SOURCE[0]}")" rev-parse --show-toplevel)
ROUNDS=${CORACLE_BENCH_ROUNDS:-3}
WORK=${CORACLE_BENCH_DIR:-}
if [ -z "$WORK" ]; then
  WORK=$(mktemp -d "${TMPDIR:-/tmp}/coracle-outside.XXXXXX")
  trap 'rm -rf "$WORK"' EXIT
fi
mkdir -p "$WORK"
cd "$WORK"
unset RUSTC_WRAPPER
# Debug information changes only the time of the build.
export CARGO_TARGET_DIR=$PWD/target CARGO_PROFILE_DEV_DEBUG=0
CACHE=$CARGO_TARGET_DIR/debug/coracle-code

# block FILE LANGUAGE: the page's first block of code in that language.
block() { awk -v fence='```' -v language="$2" 'on && $0 == fence { exit } on; $0 == fence language { on = 1 }' "$1"; }

# build NAME SOURCES: prints the path of the crate's test program.
build() {
  mkdir -p "$1/tests"
  block "$TOP/docs/guides/library.md" toml | sed "s|\"mine\"|\"$1\"|; s|\.\./coracle/|$2/|; /^\[profile/,\$d" >"$1/Cargo.toml"
  [ -z "${CORACLE_BENCH_PROFILE:-}" ] || block "$TOP/docs/reference/testing.md" toml >>"$1/Cargo.toml"
  cp -p "$TOP/Cargo.lock" hello.wasm chatty.wasm "$1"
  cp -p "$TOP/benches/outside/tests.rs" "$1/tests"
  (cd "$1" && cargo test --no-run --message-format json-render-diagnostics) | sed -n 's/.*"executable":"\([^"]*\)".*/\1/p'
}

# seconds PROGRAM TEST: the CPU time of a process that runs this one test.
seconds() {
  local TIMEFORMAT='%3U %3S' times
  times=$({ time "$1" --exact "$2" >test.log 2>&1; } 2>&1) && grep -q ' 1 passed' test.log || { cat test.log >&2 && return 1; }
  awk '{ print $1 + $2 }' <<<"$times"
}

median() { sort -g "$1" | awk '{ all[NR] = $1 } END { print all[int((NR + 1) / 2)] }'; }

# sample PROGRAM TEST first|second: a first run finds no compiled code in the cache, and a second run does.
sample() {
  rm -rf "$CACHE"
  [ "$3" = first ] || seconds "$1" "$2" >/dev/null
  seconds "$1" "$2"
}

# row TEST first|second: prints the median.
row() {
  for _ in $(seq "$ROUNDS"); do sample "$program" "$1" "$2"; done >samples
  printf '%-33s %8.3f s\n' "$1, $2 run" "$(median samples)"
}

export LC_ALL=C
cp -p "$TOP/rust-toolchain.toml" .
block "$TOP/docs/start.md" rust >hello.new
cmp -s hello.new hello.rs || { rustc --target wasm32-wasip2 -O --crate-name hello hello.new && mv hello.new hello.rs; } || exit
[ chatty.wasm -nt "$TOP/benches/outside/chatty.rs" ] || rustc --target wasm32-wasip2 -O --edition 2024 "$TOP/benches/outside/chatty.rs"
program=$(build outside "$TOP")
[ "$ROUNDS" -gt 0 ] || exit 0

row idle_hour first
row hello_on_one second
row hello_on_three second
row chatty_on_three second
row chatty_on_three first
row hello_on_one first
row crash_loop first
row start_and_stop first
row hundred_starts first
row idle_hour_with_nodes first
row hello_on_three first
row hello_in_real_time first
row hello_in_real_time second
