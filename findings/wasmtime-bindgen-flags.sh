#!/usr/bin/env bash
# wasmtime 48.0.12: `bindgen!` honors `wasmtime_crate` for an enum of WIT, but not for flags.
#
# The option serves a crate that has wasmtime under another name, or through another crate. For flags the bindings call the macro `flags!`,
# whose expansion always names a crate `wasmtime`. So one more type in the WIT file breaks the host's build. Seen:
#
#   enum: builds
#   flags: error[E0433]: cannot find module or crate `wasmtime` in this scope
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
renamed = { package = "wasmtime", version = "=48.0.12", default-features = false, features = ["component-model", "runtime", "std"] }
T
seen() {
  cat >src/lib.rs <<R
renamed::component::bindgen!({
    inline: "package a:b; world w { $1 rights { read, write } export check: func(wanted: rights); }",
    wasmtime_crate: renamed,
});
R
  if cargo check --quiet --target-dir target 2>errors; then echo builds; else grep -m 1 '^error' errors; fi
}
of_enum=$(seen enum) of_flags=$(seen flags)
printf 'enum: %s\nflags: %s\n' "$of_enum" "$of_flags"
[ "$of_enum" = builds ] && [[ $of_flags == 'error[E0433]'*'`wasmtime`'* ]]
