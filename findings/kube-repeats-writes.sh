#!/usr/bin/env bash
# kube 5.3.0: the client sends a POST again after 504, even without `Retry-After`.
#
# Kubernetes answers 504 when a write may still take effect. The second request can then meet the first one, and the caller
# gets 409 for its own write. `Config::default_retry` switches the repetition off. Seen, with a server that answers 504 and then 409:
#
#   default_retry=true: 2 requests, the caller gets 409
#   default_retry=false: 1 requests, the caller gets 504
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
k8s-openapi = { version = "=0.29.0", features = ["v1_36"] }
kube = { version = "=5.3.0", default-features = false, features = ["client"] }
tokio = { version = "=1.54.2", features = ["macros", "rt"] }
[profile.dev]
debug = false
T
cat >src/main.rs <<'R'
use std::io::{BufRead, BufReader, Write};

use k8s_openapi::api::core::v1::ConfigMap;

#[tokio::main(flavor = "current_thread")]
async fn main() {
    for switch_off in [false, true] {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let mut config = kube::Config::new(format!("http://{}", listener.local_addr().unwrap()).parse().unwrap());
        config.default_retry &= !switch_off;
        let (count, requests) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            for code in [504, 409] {
                let (mut stream, _) = listener.accept().unwrap();
                BufReader::new(&stream).skip_until(b'}').unwrap();
                count.send(()).unwrap();
                let body = format!(r#"{{"kind":"Status","status":"Failure","code":{code}}}"#);
                write!(stream, "HTTP/1.1 {code} X\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}", body.len()).unwrap();
            }
        });
        let retries = config.default_retry;
        let maps = kube::Api::<ConfigMap>::default_namespaced(config.try_into().unwrap());
        let mut map = ConfigMap::default();
        map.metadata.name = Some("once".into());
        let Err(kube::Error::Api(status)) = maps.create(&Default::default(), &map).await else { panic!("no Status") };
        println!("default_retry={retries}: {} requests, the caller gets {}", requests.try_iter().count(), status.code);
    }
}
R
seen=$(cargo run --quiet --target-dir target)
printf '%s\n' "$seen"
[ "$seen" = "default_retry=true: 2 requests, the caller gets 409
default_retry=false: 1 requests, the caller gets 504" ]
