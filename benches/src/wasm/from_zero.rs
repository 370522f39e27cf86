//! Scale to zero on three members in three processes: the time from a client's connect until it has
//! the complete first response.

use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::Guests;
use crate::members::{Extras, WasmNode, three};
use crate::report::{median, timed};
use crate::{Report, Target, objects};

const STARTS: usize = 30;
const IMAGE: &str = "example.com/hello:1";
const PODS: &str = "/api/v1/namespaces/default/pods";

pub(super) async fn measure(report: &mut Report, guests: &Guests) -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let node = WasmNode {
        pods: 110,
        images: vec![(IMAGE.into(), guests.hello2.clone())],
    };
    // The client calls a follower, where a write takes longer than on the leader.
    let extras = [false, true, false].map(|node_ports| Extras {
        node_ports,
        wasm: Some(node.clone()),
        ..Extras::default()
    });
    let members = three(directory.path(), &extras).await?;
    let api = members[0].api();
    let mut deployment = objects::deployment("hello", IMAGE, 1);
    deployment["metadata"]["annotations"] = json!({"coracle.dev/scale-to-zero": "1s"});
    // Each node compiles the image before the measurement.
    for member in &members {
        let mut pod = json!({"metadata": {"name": member.name}, "spec": deployment["spec"]["template"]["spec"]});
        pod["spec"]["nodeName"] = member.name.as_str().into();
        api.json("POST", PODS, &pod).await?;
        let mut watch = api.watch(PODS, Some(&member.name)).await?;
        while watch.next().await?["status"]["phase"] != "Running" {}
    }
    api.json("DELETE", PODS, &Value::Null).await?;
    let spec = json!({"type": "NodePort", "selector": {"app": "hello"}, "ports": [{"port": 8080}]});
    let service = json!({"metadata": {"name": "hello"}, "spec": spec});
    let service = api
        .json("POST", "/api/v1/namespaces/default/services", &service)
        .await?;
    let port = u16::try_from(
        service["spec"]["ports"][0]["nodePort"]
            .as_u64()
            .context("the Service has no node port")?,
    )?;
    api.json(
        "POST",
        "/apis/apps/v1/namespaces/default/deployments",
        &deployment,
    )
    .await?;
    let mut times = Vec::new();
    while times.len() < STARTS {
        tokio::time::sleep(Duration::from_millis(1500)).await;
        if api.json("GET", PODS, &Value::Null).await?["items"][0].is_null() {
            let (time, answered) = timed(call(port)).await;
            answered?;
            times.push(time);
        }
    }
    let slowest = times.iter().copied().max().unwrap_or_default();
    report.time(
        "first response of a stopped Deployment, three members: median",
        median(times),
        Target::AtMost(20.0),
    );
    report.time(
        &format!("the same: slowest of {STARTS}"),
        slowest,
        Target::AtMost(100.0),
    );
    Ok(())
}

async fn call(port: u16) -> anyhow::Result<()> {
    let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await?;
    stream
        .write_all(b"GET / HTTP/1.1\r\nHost: hello\r\nConnection: close\r\n\r\n")
        .await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    ensure!(
        response.starts_with("HTTP/1.1 200"),
        "the first response is {response:?}"
    );
    Ok(())
}
