#!/usr/bin/env bash
# testing-guide.sh DIRECTORY: follows docs/guides/testing.md word for word, in a new crate DIRECTORY/databases outside the workspace.
# It fails unless the search prints the guide's report, the report's last line replays it, and the guide's fix makes the test pass.
set -euo pipefail

TOP=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
mkdir -p "${1:?name a directory outside the repository}"/databases/{src,tests}
ln -sfn "$TOP" "$1/coracle"
cd "$1/databases"
cp "$TOP/rust-toolchain.toml" .

# block LANGUAGE N: prints the guide's Nth block of that language.
block() {
  awk -v fence="\`\`\`$1" -v wanted="$2" '
    inside && $0 == "```" { exit }
    inside { print }
    $0 == fence && ++seen == wanted { inside = 1 }' "$TOP/docs/guides/testing.md"
}

# fails_with_report COMMAND: runs the command, which must fail and print the guide's report.
fails_with_report() {
  local output
  if output=$(bash -c "$1" 2>&1); then echo "$1: finds no bug" >&2 && return 1; fi
  [[ "$output" == *"$(block text 1)"* ]] || { printf '%s\n%s: prints another report\n' "$output" "$1" >&2 && return 1; }
}

rm -f tests/*.rs
block toml 1 >Cargo.toml
block rust 1 >src/lib.rs
block rust 2 >tests/search.rs
fails_with_report 'cargo test --test search'
echo "the bug is found after $SECONDS s"
fails_with_report "$(block text 1 | sed -n 's/^Replay: //p')"

before=$(block diff 1 | grep -v '^+' | cut -c2-)
after=$(block diff 1 | grep -v '^-' | cut -c2-)
source=$(<src/lib.rs)
printf '%s%s%s\n' "${source%%"$before"*}" "$after" "${source#*"$before"}" >src/lib.rs
for number in 3 4 5; do block rust "$number"; done >tests/cluster.rs
cargo test --tests -- --nocapture
