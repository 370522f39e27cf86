//! The CPU time of requests and streams between guests, beside two wasmtime processes that run the
//! same programs over loopback. The members are the binary in `CORACLE_BENCH_PROGRAM`.

use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::Context as _;
use serde_json::Value;

use super::routes::{Route, alternate};
use super::serving::{NODE_PORTS, http_pod, serve_pod, warm_up};
use crate::members::free_address;
use crate::network::Exchange;
use crate::program::{Node, Process, member_name};
use crate::{Report, Target};

/// What the caller does in one round: this many requests, or a stream of this many blocks of 64 KiB.
const REQUESTS: u32 = 400;
const BLOCKS: u32 = 1_600;

/// A guest, and the processes that run it.
struct Guest {
    address: SocketAddr,
    pids: Vec<u32>,
    _process: Option<Process>,
}

/// Three members. The callers run on the first.
struct Cluster<'a> {
    members: Vec<Node>,
    modules: &'a Path,
    node_ports: std::ops::Range<u16>,
}

pub(super) async fn measure(report: &mut Report, modules: &Path) -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let mut cluster = Cluster {
        members: Node::three(directory.path()).await?,
        modules,
        node_ports: NODE_PORTS,
    };
    for version in [2, 3] {
        let caller = format!("caller{version}");
        let ours = cluster.run(&caller, 0).await?;
        let theirs = wasmtime(modules, &caller)?;
        if version == 2 {
            let far = cluster.run("hello2", 1).await?;
            let hello = wasmtime(modules, "hello2")?;
            let what = format!("{REQUESTS} requests to a pod on another member");
            let rows = [(route(&what, "get", REQUESTS, &ours, &far), 1.8)];
            let peer = route("the same in wasmtime", "get", REQUESTS, &theirs, &hello);
            compare(report, &cluster, rows, peer).await?;
        }
        let sink = format!("sink{version}");
        let near = cluster.run(&sink, 0).await?;
        let far = cluster.run(&sink, 1).await?;
        let sink = wasmtime(modules, &sink)?;
        let stream = |place: &str, from, to| {
            let what = format!("a stream between guests of WASI 0.{version}, {place}");
            route(&what, "send", BLOCKS, from, to)
        };
        let rows = [
            (stream("on one node", &ours, &near), 1.1),
            (stream("on two nodes", &ours, &far), 2.2),
        ];
        compare(
            report,
            &cluster,
            rows,
            stream("in wasmtime", &theirs, &sink),
        )
        .await?;
    }
    Ok(())
}

impl Cluster<'_> {
    /// Runs a program behind a Service. A caller's address is its node port, and any other's its
    /// cluster IP.
    async fn run(&mut self, program: &str, member: usize) -> anyhow::Result<Guest> {
        let api = &self.members[member].api;
        let name = format!("{program}-{member}");
        let image = format!("example.com/{name}:1");
        let module = std::fs::read(self.modules.join(program).with_extension("wasm"))?;
        api.import(&image, module).await?;
        let mut pod = http_pod(&name, &image);
        pod["spec"]["nodeName"] = member_name(member).into();
        pod["spec"]["containers"][0]["args"] = ["8080"].into();
        let port = self.node_ports.next().context("too few node ports")?;
        serve_pod(api, &pod, port).await?;
        let address = if program.starts_with("caller") {
            SocketAddr::new(api.address.ip(), port)
        } else {
            let path = format!("/api/v1/namespaces/default/services/{name}");
            let service = api.json("GET", &path, &Value::Null).await?;
            let ip = service["spec"]["clusterIP"].as_str().unwrap_or_default();
            SocketAddr::new(ip.parse()?, 80)
        };
        Ok(Guest {
            address,
            pids: self.members.iter().map(Node::pid).collect(),
            _process: None,
        })
    }
}

/// Runs a program in a wasmtime process. A sink is a command, and any other a service.
fn wasmtime(modules: &Path, program: &str) -> anyhow::Result<Guest> {
    let address = free_address()?;
    let module = modules.join(program).with_extension("wasm");
    let mut command = Command::new("wasmtime");
    if program.starts_with("sink") {
        command.args(["run", "-Sinherit-network", "-Stcp"]);
        command.arg(module).arg(address.port().to_string());
    } else {
        command.args(["serve", "-Scli", "-Sinherit-network", "-Stcp", "--addr"]);
        command.arg(address.to_string()).arg(module);
    }
    let child = command.stdin(Stdio::null()).stderr(Stdio::null()).spawn();
    let child = child.context("cannot start wasmtime; run `cargo install wasmtime-cli`")?;
    Ok(Guest {
        address,
        pids: vec![child.id()],
        _process: Some(Process(child)),
    })
}

/// One request of the route makes `from` do a round's work with `to`.
fn route(what: &str, work: &str, count: u32, from: &Guest, to: &Guest) -> Route {
    let mut pids = from.pids.clone();
    pids.extend(to.pids.iter().filter(|pid| !from.pids.contains(pid)));
    let mut route = Route::new(what, from.address, &pids);
    route.connections = 1;
    route.requests_per_round = 1;
    route.exchange = Exchange {
        path: format!("/{work}/{}/{count}", to.address).leak(),
        body: b"done",
    };
    route
}

/// Each row is a route, and the most that it may cost beside the peer.
async fn compare(
    report: &mut Report,
    cluster: &Cluster<'_>,
    rows: impl IntoIterator<Item = (Route, f64)>,
    peer: Route,
) -> anyhow::Result<()> {
    let (mut routes, ratios_max): (Vec<_>, Vec<_>) = rows.into_iter().unzip();
    routes.push(peer);
    warm_up(&cluster.members[0], &routes).await?;
    cluster.members[1].until_idle().await?;
    alternate(report, &mut routes).await?;
    let peer = &routes[ratios_max.len()];
    for (ours, ratio_max) in routes.iter().zip(ratios_max) {
        let what = format!("{}: CPU time beside wasmtime", ours.what);
        let ratio = peer.speed_beside(ours);
        report.figure(&what, ratio, "times", Target::AtMost(ratio_max));
    }
    Ok(())
}
