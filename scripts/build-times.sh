#!/usr/bin/env bash
# build-times.sh [ROW...]: measures builds and tests in fresh clones of HEAD, and prints wall and CPU time. All rows take hours.
#
#   ci-cold     .ci/run with an empty cache, tools included
#   ci-warm     .ci/run in another clone, after a change in apiserver
#   test-cold   cargo test --workspace, nothing built before
#   test-warm   the same, built before
#   up          the README's first command, until the pods are Ready
#   both        that, and then cargo test in the same clone
#   all         the same with cargo test --workspace
#   release     cargo build --release
#   outside     the first cargo build of a new crate that depends on coracle, with its default features
#   profile     the library guide's first program with its profile and with Cargo's: disk, binary, and the time of an edit
#   embed       the first cargo test of a new crate that depends on coracle, without the feature wasm
#   embed-wasm  the same with it
#   edit        one line changed in apiserver, until that crate's tests have run, with `cargo edit`
#   dist        the build of profile dist, and the size of its binary
#
# A warm row prepares itself unless its cold row ran before. CPU time excludes Docker Engine and its containers.
# CORACLE_BENCH_COMMIT names another commit, for a ratio.
# The builds need room in TMPDIR. Only the logs stay there.
set -euo pipefail

ROWS=(ci-cold ci-warm test-cold test-warm up both all release outside profile embed embed-wasm edit dist)
[ $# -gt 0 ] || set -- "${ROWS[@]}"
for row; do
  [[ " ${ROWS[*]} " == *" $row "* ]] || { echo "there is no row $row: ${ROWS[*]}" >&2 && exit 2; }
done

TOP=$(git -C "$(dirname "${BASH_SOURCE[0]}")" rev-parse --show-toplevel)
COMMIT=$(git -C "$TOP" rev-parse --short "${CORACLE_BENCH_COMMIT:-HEAD}")
LOGS=$(mktemp -d "${TMPDIR:-/tmp}/coracle-build-times.XXXXXX")
WORK=$LOGS/work
trap 'rm -rf "$WORK"' EXIT
unset CARGO_TARGET_DIR CORACLE_CI_TARGET RUSTC_WRAPPER
export CORACLE_CI_CACHE=$WORK/cache
CHANGED=crates/core/apiserver/src/verb/create.rs
failed=0

logged() { "$@" >>"$LOGS/$row.log" 2>&1; }

prepare() { logged "$@" || { echo "$row: the preparation FAILED: $*" && failed=1; }; }

measure() {
  local TIMEFORMAT='%R %U %S' times result=passed
  times=$({ time logged "$@"; } 2>&1) || { result=FAILED && failed=1; }
  LC_ALL=C awk -v row="$row" -v result="$result" '{
    printf "%-10s  wall %5.0f s (%4.1f min)  CPU %5.0f s  %s\n", row, $1, $1 / 60, $2 + $3, result }' <<<"$times"
}

# clone NAME: enters a fresh clone, and removes the last one with its builds. No row measures the download of the locked crates.
clone() {
  cd "$LOGS"
  rm -rf "$WORK/clones"
  git clone --quiet "$TOP" "$WORK/clones/$1"
  cd "$WORK/clones/$1"
  git checkout --quiet "$COMMIT"
  export CARGO_BUILD_TARGET_DIR=$PWD/target
  prepare cargo fetch --locked
}

# change FILE: adds a statement to the file's first function, so that the compiler has to generate code again.
change() { sed -i '0,/^\(pub[^ ]* \)\?fn .*{$/s//&\n    std::hint::black_box(());/' "$1" && ! git diff --quiet; }

# `up` asks for Ctrl-C when the pods are Ready. The data and its key stay out of the user's home.
until_ready() {
  XDG_DATA_HOME=$PWD/target/data XDG_CONFIG_HOME=$PWD/target/config KUBECONFIG=$PWD/target/kubeconfig \
    $(sed -n 's/^\$ \(cargo run .*\)/\1/p' README.md) >up.log 2>&1 &
  local pid=$!
  while kill -0 "$pid" && ! grep -qs 'Press Ctrl-C' up.log; do sleep 0.5; done
  cat up.log
  kill "$pid" && wait "$pid"
}

# Enters an empty crate next to a fresh clone. It is outside the workspace, so it has neither its lock file nor its profiles.
new_crate() {
  clone coracle
  mkdir -p ../mine/src
  cp rust-toolchain.toml ../mine
  cd ../mine
}

# measure_new_crate COMMAND...: also prints how many crates the command compiled.
measure_new_crate() {
  prepare cargo fetch
  measure "$@"
  printf '%-10s  %s crates\n' "$row" "$(grep -c 'Compiling ' "$LOGS/$row.log")"
}

outside() {
  new_crate
  cat >Cargo.toml <<END
[package]
name = "mine"
edition = "2024"

[dependencies]
coracle = { path = "../coracle/crates/coracle" }
tokio = { version = "1", features = ["macros", "rt-multi-thread"] }

[patch.crates-io]
protobuf-build = { path = "../coracle/crates/protobuf-build" }
END
  cat >src/main.rs <<END
#[tokio::main]
async fn main() {
    let cluster = coracle::Cluster::builder().start().await.unwrap();
    cluster.shutdown().await.unwrap();
}
END
  measure_new_crate cargo build
}

# block LANGUAGE: the library guide's first block of code in that language.
block() { awk -v fence='```' -v language="$1" 'on && $0 == fence { exit } on; $0 == fence language { on = 1 }' ../coracle/docs/guides/library.md; }

# build_with PROFILE: builds with the manifest PROFILE.toml, in the directory PROFILE.
build_with() {
  local row=$1
  cp "$row.toml" Cargo.toml
  CARGO_BUILD_TARGET_DIR=$PWD/$row measure cargo build
  [ -x "$row/debug/mine" ] || exit 1
  du -sk "$row" | cut -f1 >"$row.disk"
}

# edit_with PROFILE: builds the edited program, and notes the time.
edit_with() {
  local row=$1 TIMEFORMAT=%R
  cp "$row.toml" Cargo.toml
  { time CARGO_BUILD_TARGET_DIR=$PWD/$row logged cargo build; } 2>>"$row.edits"
}

# figures PROFILE: prints the size of the first build and of the binary, and the median time of an edit.
figures() {
  local row=$1
  echo "$(cat "$row.disk") $(wc -c <"$row/debug/mine") $(sort -g "$row.edits" | sed -n 3p)" >"$row.figures"
  awk -v row="$row" '{ printf "%-10s  disk %.2f GB  binary %.0f MB  edit %.1f s\n", row, $1 * 1024 / 1e9, $2 / 1e6, $3 }' "$row.figures"
}

profile() {
  local -x LC_ALL=C
  new_crate
  unset CARGO_INCREMENTAL "${!CARGO_PROFILE_@}"
  cp ../coracle/Cargo.lock .
  # The program needs only the default features. The rest of the manifest is for the guide's test.
  block toml | sed '/^kube /d; /^k8s-openapi /d; s/, features = \["testing"\]//' >Cargo.toml
  block rust >src/main.rs
  prepare cargo fetch
  cp Cargo.toml guide.toml
  sed '/^\[profile/,$d' Cargo.toml >default.toml
  build_with guide
  build_with default
  readelf --debug-dump=info --dwarf-depth=1 guide/debug/mine >units
  grep -q 'src/main\.rs' units || { echo "$row: FAILED: the program has no debug information" && failed=1; }
  # The profiles take turns, so that other work on the machine slows both alike.
  for minutes in 3 4 5 6 7; do
    sed -i "s/from_mins([0-9])/from_mins($minutes)/" src/main.rs
    grep -q "from_mins($minutes)" src/main.rs
    edit_with guide
    edit_with default
  done
  figures guide
  figures default
  paste default.figures guide.figures | awk -v row="$row" '{
    printf "%-10s  %.1f times less disk (needs 4), %.1f times less time for an edit (needs 3)\n", row, $1 / $4, $3 / $6
    exit ($1 < 4 * $4 || $3 < 3 * $6) }' || failed=1
}

# embed FEATURES
embed() {
  new_crate
  cat >Cargo.toml <<END
[package]
name = "mine"
edition = "2024"

[dependencies]
coracle = { path = "../coracle/crates/coracle", default-features = false, features = [$1] }
k8s-openapi = { version = "0.29", features = ["v1_36"] }
tokio = { version = "1", features = ["macros", "rt"] }
END
  cat >src/lib.rs <<END
#[tokio::test]
async fn a_cluster_starts() {
    coracle::Cluster::builder().nodes(0).fake_nodes(1).start().await.unwrap().shutdown().await.unwrap();
}
END
  measure_new_crate cargo test
}

echo "commit $COMMIT, $(nproc) CPUs, logs in $LOGS"
for row; do
  case $row in
    ci-cold)
      rm -rf "$CORACLE_CI_CACHE"
      clone ci
      measure .ci/run
      ;;
    ci-warm)
      [ -d "$CORACLE_CI_CACHE" ] || { clone ci && prepare .ci/run; }
      clone changed
      change "$CHANGED"
      measure .ci/run
      ;;
    test-cold)
      clone test
      measure cargo test --workspace
      ;;
    test-warm)
      # A whole run, because the tests build their guests.
      [ -d "$WORK/clones/test" ] || { clone test && prepare cargo test --workspace; }
      measure cargo test --workspace
      ;;
    up | both | all)
      clone up
      measure until_ready
      [ "$row" != both ] || measure cargo test --no-fail-fast
      [ "$row" != all ] || measure cargo test --workspace --no-fail-fast
      ;;
    release)
      clone release
      measure cargo build --release
      ;;
    outside) outside ;;
    profile) profile ;;
    embed) embed '"testing"' ;;
    embed-wasm) embed '"testing", "wasm"' ;;
    edit)
      clone edit
      tests=(cargo edit test --package coracle-apiserver)
      prepare "${tests[@]}" --no-run
      change "$CHANGED"
      measure "${tests[@]}"
      ;;
    dist)
      clone dist
      measure cargo build --profile dist
      printf '%-10s  %s bytes\n' "$row" "$(wc -c <target/dist/coracle)"
      ;;
  esac
done
exit "$failed"
