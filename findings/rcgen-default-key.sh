#!/usr/bin/env bash
# rcgen 0.14.12: a patch release changed the algorithm of `KeyPair::generate()` from P-256 to P-384.
#
# A program that signs with the key by another library, and names its curve there, works with rcgen 0.14.10 and fails with 0.14.12, although its
# requirement (`rcgen = "0.14"`) allows both. `KeyPair::generate_for` names the algorithm. Seen:
#
#   0.14.10: PKCS_ECDSA_P256_SHA256
#   0.14.12: PKCS_ECDSA_P384_SHA384
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
mkdir src
cat >src/main.rs <<'R'
fn main() {
    println!("{:?}", rcgen::KeyPair::generate().unwrap().algorithm());
}
R
seen() {
  cat >Cargo.toml <<T
[package]
name = "finding"
version = "0.0.0"
edition = "2024"
[dependencies]
rcgen = { version = "$1", default-features = false, features = ["crypto", "pem", "ring"] }
T
  cargo run --quiet --target-dir target
}
old=$(seen =0.14.10) new=$(seen =0.14.12)
printf '0.14.10: %s\n0.14.12: %s\n' "$old" "$new"
[ "$old" = PKCS_ECDSA_P256_SHA256 ] && [ "$new" = PKCS_ECDSA_P384_SHA384 ]
