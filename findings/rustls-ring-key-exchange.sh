#!/usr/bin/env bash
# rustls 0.23.49 with its provider for ring: a server picks secp384r1 whenever both sides have it, whatever order the providers give.
#
# The provider also lists secp384r1 first. A client that puts X25519 first only earns a HelloRetryRequest, which is one more round trip.
# In a profile of many short connections, a fifth of the samples was in that exchange. Only a server without the group agrees on X25519. Seen:
#
#   listed: secp384r1 X25519 secp256r1
#   X25519 first on both sides: secp384r1 FullWithHelloRetryRequest
#   a server without secp384r1: X25519 Full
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
rcgen = { version = "=0.14.12", default-features = false, features = ["crypto", "ring"] }
rustls = { version = "=0.23.49", default-features = false, features = ["ring", "std"] }
T
cat >src/main.rs <<'R'
#![allow(deprecated)]
use rustls::crypto::{CryptoProvider, ring::default_provider};
use rustls::{ClientConfig, ClientConnection, Connection, NamedGroup, RootCertStore, ServerConfig, ServerConnection};

fn pass(from: &mut Connection, to: &mut Connection) {
    let mut bytes = Vec::new();
    while from.wants_write() {
        from.write_tls(&mut bytes).unwrap();
    }
    let mut rest = &bytes[..];
    while !rest.is_empty() {
        to.read_tls(&mut rest).unwrap();
        to.process_new_packets().unwrap();
    }
}

fn agreed(client: CryptoProvider, server: CryptoProvider) -> String {
    let made = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(made.cert.der().clone()).unwrap();
    let client = ClientConfig::builder_with_provider(client.into()).with_safe_default_protocol_versions().unwrap();
    let client = client.with_root_certificates(roots).with_no_client_auth();
    let server = ServerConfig::builder_with_provider(server.into()).with_safe_default_protocol_versions().unwrap();
    let key = made.signing_key.serialize_der().try_into().unwrap();
    let server = server.with_no_client_auth().with_single_cert(vec![made.cert.der().clone()], key).unwrap();
    let mut client = ClientConnection::new(client.into(), "localhost".try_into().unwrap()).unwrap().into();
    let mut server = ServerConnection::new(server.into()).unwrap().into();
    for _ in 0..3 {
        pass(&mut client, &mut server);
        pass(&mut server, &mut client);
    }
    format!("{:?} {:?}", server.negotiated_key_exchange_group().unwrap().name(), server.handshake_kind().unwrap())
}

fn main() {
    let mut sorted = default_provider();
    println!("listed: {}", sorted.kx_groups.iter().map(|group| format!("{:?}", group.name())).collect::<Vec<_>>().join(" "));
    sorted.kx_groups.sort_by_key(|group| group.name() != NamedGroup::X25519);
    println!("X25519 first on both sides: {}", agreed(sorted.clone(), sorted.clone()));
    let mut without = sorted.clone();
    without.kx_groups.retain(|group| group.name() != NamedGroup::secp384r1);
    println!("a server without secp384r1: {}", agreed(sorted, without));
}
R
seen=$(cargo run --quiet --target-dir target)
printf '%s\n' "$seen"
[ "$seen" = "listed: secp384r1 X25519 secp256r1
X25519 first on both sides: secp384r1 FullWithHelloRetryRequest
a server without secp384r1: X25519 Full" ]
