#!/usr/bin/env bash
# embedding-guide.sh DIRECTORY: follows docs/guides/embedding.md word for word, in a new crate DIRECTORY/shop outside the workspace.
# It fails unless each command succeeds and prints what the guide shows. It needs port 3000, curl and Python's venv.
set -euo pipefail

TOP=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
mkdir -p "${1:?name a directory outside the repository}"
cd "$1"
OUTPUT=$PWD/output
ln -sfn "$TOP" coracle
cp "$TOP/rust-toolchain.toml" .
rustup target add wasm32-wasip2
python3 -m venv python
export PATH=$PWD/python/bin:$PATH no_proxy=127.0.0.1${no_proxy:+,$no_proxy}
unset PYTHONPATH

# blocks LANGUAGE FIRST [LAST]: prints these of the guide's blocks in that language.
blocks() {
  awk -v fence="\`\`\`$1" -v first="$2" -v last="${3:-$2}" '
    $0 == "```" { inside = 0 }
    inside { print }
    $0 == fence { inside = ++seen >= first && seen <= last }' "$TOP/docs/guides/embedding.md"
}

cargo new shop
cd shop
blocks toml 1 >Cargo.toml
blocks rust,ignore 1 >src/main.rs
cargo run --release | diff <(echo '450 cents') -

blocks wit 1 >shop.wit
blocks rust,ignore 2 5 >src/main.rs
cargo run --release >../shop.log &
trap 'kill $!' EXIT
until grep -qs 'The shop is open' ../shop.log; do
  kill -0 $!
  sleep 1
done
echo "the shop is open after $SECONDS s"

# The guide's commands name the default target directory.
unset CARGO_TARGET_DIR
mkdir rules
blocks toml 2 >rules/Cargo.toml
blocks rust,ignore 6 >rules/bulk.rs
blocks rust,ignore 7 >rules/endless.rs
blocks python 1 >rules/scarce.py
blocks console 1 99 | while read -r line; do
  echo "$line"
  if [[ $line == '$ '* ]]; then
    eval "${line#'$ '}" </dev/null >"$OUTPUT"
  else
    sed -E 's/[0-9a-f]{32}/.../; s/(as a plugin: ).*/\1.../' "$OUTPUT" | diff <(echo "$line") -
  fi
done
