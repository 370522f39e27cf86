#!/usr/bin/env bash
# outside.sh [BASELINE]: measures the tests of a new crate that has the README's Cargo.toml and cargo's default profile.
# It builds that crate against this working tree and against the commit BASELINE (23bc888), and prints processor seconds.
#
#   CORACLE_BENCH_DIR      a folder that keeps the builds for the next run; by default a temporary one
#   CORACLE_BENCH_ROUNDS   how often each test runs; a figure is the median (3)
#   CORACLE_BENCH_PROFILE  1: adds the profile lines of docs/reference/test-speed.md to both crates
#
# It needs Rust's target wasm32-wasip2. The first build takes about a quarter of an hour of processor time.
set -euo pipefail

TOP=$(git -C "$(dirname "${BASH_SOURCE[0]}")" rev-parse --show-toplevel)
BASELINE=$(git -C "$TOP" rev-parse --short "${1:-23bc888}")
ROUNDS=${CORACLE_BENCH_ROUNDS:-3}
WORK=${CORACLE_BENCH_DIR:-}
if [ -z "$WORK" ]; then
  WORK=$(mktemp -d "${TMPDIR:-/tmp}/coracle-outside.XXXXXX")
  trap 'rm -rf "$WORK"' EXIT
fi
mkdir -p "$WORK"
cd "$WORK"
unset RUSTC_WRAPPER
# Both crates share their other dependencies. Debug information changes only the time of the build.
export CARGO_TARGET_DIR=$PWD/target CARGO_PROFILE_DEV_DEBUG=0
CACHE=$CARGO_TARGET_DIR/debug/coracle-code

# block FILE LANGUAGE: the page's first block of code in that language.
block() { awk -v fence='```' -v language="$2" 'on && $0 == fence { exit } on; $0 == fence language { on = 1 }' "$1"; }

# build NAME SOURCES: prints the path of the crate's test program.
build() {
  mkdir -p "$1/tests"
  block "$TOP/README.md" toml | sed "s|\"mine\"|\"$1\"|; /^coracle/s|\.\./coracle/|$2/|; s|\.\./coracle/|$TOP/|" >"$1/Cargo.toml"
  [ -z "${CORACLE_BENCH_PROFILE:-}" ] || block "$TOP/docs/reference/test-speed.md" toml >>"$1/Cargo.toml"
  cp -p "$TOP/Cargo.lock" hello.wasm "$1"
  cp -p "$TOP/benches/outside/tests.rs" "$1/tests"
  (cd "$1" && cargo test --no-run --message-format json-render-diagnostics) | sed -n 's/.*"executable":"\([^"]*\)".*/\1/p'
}

# seconds PROGRAM TEST: the processor time of a process that runs this one test.
seconds() {
  local TIMEFORMAT='%3U %3S' times
  times=$({ time "$1" --exact "$2" >test.log 2>&1; } 2>&1) && grep -q ' 1 passed' test.log || { cat test.log >&2 && return 1; }
  awk '{ print $1 + $2 }' <<<"$times"
}

median() { sort -g "$1" | awk '{ all[NR] = $1 } END { print all[int((NR + 1) / 2)] }'; }

# row TEST first|second MUST: a first run finds no compiled code. MUST is the least ratio, or 0.
row() {
  rm -f before.times after.times
  for _ in $(seq "$ROUNDS"); do
    seconds "$before" "$1" >>before.times
    rm -rf "$CACHE"
    [ "$2" = first ] || seconds "$after" "$1" >/dev/null
    seconds "$after" "$1" >>after.times
  done
  awk -v name="$1, $2 run" -v before="$(median before.times)" -v after="$(median after.times)" -v must="$3" 'BEGIN {
    verdict = must == 0 ? "" : sprintf("  must %d: %s", must, before / after >= must ? "met" : "MISSED")
    printf "%-33s %8.3f s %8.3f s %6.1f times less%s\n", name, before, after, before / after, verdict }'
}

export LC_ALL=C
cp -p "$TOP/rust-toolchain.toml" .
block "$TOP/README.md" rust >hello.new
cmp -s hello.new hello.rs || { rustc --target wasm32-wasip2 -O --crate-name hello hello.new && mv hello.new hello.rs; } || exit
if [ ! -d "$BASELINE" ]; then
  git -C "$TOP" archive --prefix "$BASELINE/" "$BASELINE" | tar -x
  # The baseline gets today's wasmtime with today's features, so only Coracle differs.
  sed -i 's/"=48\.[0-9.]*"/"48"/; s/"wat", "winch"/"wat", "wave", "winch"/' "$BASELINE/Cargo.toml"
fi
before=$(build before "$PWD/$BASELINE")
after=$(build after "$TOP")
[ "$ROUNDS" -gt 0 ] || exit 0

printf '%-33s %10s %10s\n' 'processor time' "$BASELINE" 'this tree'
row idle_hour first 20
row hello_on_one second 10
row hello_on_three second 30
row hello_on_one first 2
row crash_loop first 2
row start_and_stop first 2
row hundred_starts first 0
row idle_hour_with_nodes first 0
row hello_on_three first 0
row hello_in_real_time first 0
row hello_in_real_time second 0
