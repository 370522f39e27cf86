//! A computing guest's CPU share beside a busy host, and beside a service that is never idle. No
//! pod has a CPU request.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use coracle_api::Quantity;
use serde_json::{Value, json};

use super::Guests;
use super::serving::{NODE_PORTS, at, serve, until_answered};
use crate::members::{Extras, Member, WasmNode, free_address};
use crate::network::requests_to;
use crate::{Report, Target};

const CONNECTIONS: usize = 32;
/// The requests between two checks of the clock.
const REQUESTS: usize = 10_000;
/// How long the service is under load. The node's metrics cover ten seconds or more, and that whole
/// window should fall within this time.
const ASKED: Duration = Duration::from_secs(40);
const SPIN: &str = r#"(module (func (export "_start") (loop $again (br $again))))"#;
const USED: &str = "/apis/metrics.k8s.io/v1beta1/namespaces/default/pods";

pub(super) async fn measure(report: &mut Report, guests: &Guests) -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let spin = directory.path().join("spin.wat");
    std::fs::write(&spin, SPIN)?;
    let images = vec![
        ("example.com/hello:1".into(), guests.hello3.clone()),
        ("example.com/spin:1".into(), spin),
        ("example.com/compute:1".into(), guests.compute.clone()),
    ];
    let extras = Extras {
        node_ports: true,
        wasm: Some(WasmNode { pods: 110, images }),
        ..Extras::default()
    };
    let member = Member::start(
        &directory.path().join("one"),
        free_address()?,
        None,
        &extras,
    )?;
    let api = member.api();
    let door = at(NODE_PORTS.start);
    serve(&api, "hello", "example.com/hello:1", NODE_PORTS.start).await?;
    until_answered(door).await?;
    let port = NODE_PORTS.start + 1;
    serve(&api, "compute", "example.com/compute:1", port).await?;
    beside_busy_host(report, at(port)).await?;
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": "spin"},
        "spec": {"containers": [{"name": "main", "image": "example.com/spin:1"}]},
    });
    api.json("POST", "/api/v1/namespaces/default/pods", &pod)
        .await?;
    let until = Instant::now() + ASKED;
    while Instant::now() < until {
        requests_to(door, CONNECTIONS, REQUESTS, true).await?;
    }
    let used = api.json("GET", USED, &Value::Null).await?;
    let of = |name: &str| {
        let pod = used["items"]
            .as_array()?
            .iter()
            .find(|pod| pod["metadata"]["name"] == name)?;
        let cores: Quantity = pod["containers"][0]["usage"]["cpu"]
            .as_str()?
            .parse()
            .ok()?;
        Some(cores.millis() as f64)
    };
    let spin = of("spin");
    let hello = of("hello");
    let (spin, hello) = spin
        .zip(hello)
        .with_context(|| format!("metrics are missing for a pod: {used}"))?;
    report.figure(
        "a guest that loops beside a service that is never idle: cores",
        spin / 1e3,
        "",
        Target::None,
    );
    report.figure(
        "  for each that the service has",
        spin / hello,
        "",
        Target::AtLeast(0.5),
    );
    Ok(())
}

/// Times a long request beside one busy thread for each CPU. The member is this process's child, so
/// both are in one scheduling group.
async fn beside_busy_host(report: &mut Report, service: SocketAddr) -> anyhow::Result<()> {
    const SAMPLES: usize = 5;
    until_answered(service).await?;
    let idle = requests_to(service, 1, SAMPLES, true).await?.quantile(0.5);
    let measuring = Arc::new(());
    for _ in 0..std::thread::available_parallelism()?.get() {
        let measuring = Arc::downgrade(&measuring);
        std::thread::spawn(move || while measuring.strong_count() > 0 {});
    }
    let busy = requests_to(service, 1, SAMPLES, true).await?.quantile(0.5);
    report.time(
        "a request that computes, on an idle host",
        idle,
        Target::None,
    );
    let times = busy.div_duration_f64(idle);
    report.figure(
        "  times as long on a busy host",
        times,
        "",
        Target::AtMost(5.0),
    );
    Ok(())
}
