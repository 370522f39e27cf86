#!/usr/bin/env bash
# jiff 0.2.46: the last moments of the year 9999 are no Timestamp, though they are valid in RFC 3339.
#
# Programs write 9999-12-31T23:59:59Z for "never", into objects of Kubernetes among others. `jiff::Timestamp` ends a day earlier, so that every time zone can
# show it; `jiff::civil::DateTime` has the whole year. Seen:
#
#   Timestamp::MAX: 9999-12-30T22:00:00.999999999Z
#   9999-12-31T23:59:59Z as a Timestamp: an error
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
mkdir src
cat >Cargo.toml <<'T'
[package]
name = "finding"
version = "0.0.0"
edition = "2024"
[dependencies]
jiff = { version = "=0.2.46", default-features = false, features = ["std"] }
T
cat >src/main.rs <<'R'
fn main() {
    println!("Timestamp::MAX: {}", jiff::Timestamp::MAX);
    let never = "9999-12-31T23:59:59Z".parse::<jiff::Timestamp>();
    println!("9999-12-31T23:59:59Z as a Timestamp: {}", if never.is_ok() { "read" } else { "an error" });
}
R
seen=$(cargo run --quiet --target-dir target)
printf '%s\n' "$seen"
[ "$seen" = "Timestamp::MAX: 9999-12-30T22:00:00.999999999Z
9999-12-31T23:59:59Z as a Timestamp: an error" ]
