#!/usr/bin/env bash
# routefinder 0.6.0: a slash of a route also matches no slash at all. 0.5.4, the router of Spin, needs the slash, and the changelog names no such change.
#
# So 0.6.0 cannot replace 0.5.4, whose dependency smartstring is unmaintained. Seen:
#
#   0.5.4: /users/:id for /users42: None
#   0.6.0: /users/:id for /users42: Some(["42"])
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
old = { package = "routefinder", version = "=0.5.4" }
new = { package = "routefinder", version = "=0.6.0" }
T
cat >src/main.rs <<'R'
fn main() {
    let (route, path) = ("/users/:id", "/users42");
    println!("0.5.4: {route} for {path}: {:?}", route.parse::<old::RouteSpec>().unwrap().matches(path));
    println!("0.6.0: {route} for {path}: {:?}", route.parse::<new::RouteSpec>().unwrap().matches(path));
}
R
seen=$(cargo run --quiet --target-dir target)
printf '%s\n' "$seen"
[ "$seen" = '0.5.4: /users/:id for /users42: None
0.6.0: /users/:id for /users42: Some(["42"])' ]
