//! Requests to WebAssembly services through a node port, compared with a native server and with
//! `wasmtime serve` running the same modules. The node is the binary in `CORACLE_BENCH_PROGRAM`.

use std::ffi::OsStr;
use std::io::{BufRead as _, BufReader, Read as _};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use axum::serve::ListenerExt as _;
use serde_json::{Value, json};
use tokio::net::TcpListener;

use super::Guests;
use super::routes::{Route, alternate};
use crate::load::Api;
use crate::members::free_address;
use crate::network::{Exchange, own_address, requests_for};
use crate::program::{self, Node};
use crate::{Report, Target};

/// The argument that runs the bench binary as the native server.
pub const ARGUMENT: &str = "native";

/// One node port for each route that needs one.
pub(crate) const NODE_PORTS: std::ops::Range<u16> = 30_082..30_092;
const TIMEOUT: Duration = Duration::from_mins(1);

/// The native server, written as a typical Rust service.
pub fn main() -> anyhow::Result<()> {
    serve_natively(axum::Router::new().route("/", axum::routing::get(|| async { "hello" })))
}

/// Prints this process's address, and serves until its parent is gone.
#[expect(clippy::print_stdout, reason = "the reply to the parent process")]
pub(super) fn serve_natively(router: axum::Router) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let listener = TcpListener::bind((own_address()?, 0)).await?;
        println!("{}", listener.local_addr()?);
        let listener = listener.tap_io(|stream| drop(stream.set_nodelay(true)));
        tokio::spawn(async move { axum::serve(listener, router).await });
        let _ =
            tokio::task::spawn_blocking(|| std::io::stdin().lock().read_to_end(&mut Vec::new()))
                .await;
        anyhow::Ok(())
    })
}

/// A server in a process of its own.
pub(super) struct Server {
    child: Child,
    address: SocketAddr,
}

impl Server {
    pub(super) fn route(&self, what: &str) -> Route {
        Route::new(what, self.address, &[self.child.id()])
    }

    pub(super) fn native(arguments: &[&OsStr]) -> anyhow::Result<Self> {
        let mut child = Command::new(std::env::current_exe()?)
            .args(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("cannot start the native server")?;
        let mut line = String::new();
        BufReader::new(child.stdout.as_mut().context("stdout is piped")?).read_line(&mut line)?;
        let address = line
            .trim()
            .parse()
            .context("the native server did not start")?;
        Ok(Self { child, address })
    }

    /// Starts `wasmtime serve` with these options. Programs that link Rust's standard library need
    /// all of WASI.
    ///
    /// It runs at normal priority, as a node's guests do while they serve requests.
    pub(super) fn wasmtime(module: &Path, options: &[&str]) -> anyhow::Result<Self> {
        const MISSING: &str = "cannot start wasmtime; run `cargo install wasmtime-cli`";
        Command::new("wasmtime")
            .arg("--version")
            .stdout(Stdio::null())
            .status()
            .context(MISSING)?;
        let address = SocketAddr::new(own_address()?, free_address()?.port());
        let child = Command::new("wasmtime")
            .args(["serve", "-Scli", "--addr", &address.to_string()])
            .args(options)
            .arg(module)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .context(MISSING)?;
        Ok(Self { child, address })
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Requests to services of WASI 0.2 (an instance for each request) and WASI 0.3 (reused instances).
pub(super) async fn measure(report: &mut Report, guests: &Guests) -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let node = Node::up(&program::named(program::MEASURED)?, directory.path(), &[]).await?;
    let native = Server::native(&[ARGUMENT.as_ref()])?;
    let services = [(2, &guests.hello2, 2.3), (3, &guests.hello3, 1.6)];
    for ((version, module, ratio_min), port) in services.into_iter().zip(NODE_PORTS) {
        serve_module(&node, &format!("hello{version}"), module, port).await?;
        let wasmtime = Server::wasmtime(module, &[])?;
        let what = format!("a service of WASI 0.{version}");
        // A single connection shows the cost of waking threads, which many connections hide.
        let mut single = Route::new(&format!("{what}, one at a time"), at(port), &[node.pid()]);
        single.connections = 1;
        let mut routes = [
            Route::new(&what, at(port), &[node.pid()]),
            wasmtime.route(&format!("wasmtime serve, 0.{version}")),
            native.route("a native server"),
            single,
        ];
        warm_up(&node, &routes).await?;
        alternate(report, &mut routes).await?;
        let [ours, wasmtime, native, _] = &routes;
        for (other, target) in [
            (wasmtime, Target::AtLeast(ratio_min)),
            (native, Target::None),
        ] {
            let what = format!("{what} beside {}", other.what);
            report.figure(&what, ours.speed_beside(other), "", target);
        }
    }
    Ok(())
}

/// The same requests beside the binary in `CORACLE_BENCH_EARLIER`.
pub(super) async fn beside_earlier(report: &mut Report, guests: &Guests) -> anyhow::Result<()> {
    let mut ports = NODE_PORTS;
    for (version, module) in [(2, &guests.hello2), (3, &guests.hello3)] {
        let mut nodes = Vec::new();
        let mut routes = Vec::new();
        for (variable, port) in [program::MEASURED, program::EARLIER]
            .into_iter()
            .zip(&mut ports)
        {
            let directory = tempfile::tempdir()?;
            let node = Node::up(&program::named(variable)?, directory.path(), &[]).await?;
            serve_module(&node, "hello", module, port).await?;
            let what = format!("WASI 0.{version}, {variable}");
            routes.push(Route::new(&what, at(port), &[node.pid()]));
            warm_up(&node, &routes).await?;
            nodes.push((node, directory));
        }
        alternate(report, &mut routes).await?;
        let what = format!("a service of WASI 0.{version}: CPU time beside the earlier binary");
        let ratio = routes[1].speed_beside(&routes[0]);
        report.figure(&what, ratio, "times", Target::AtMost(1.0));
    }
    Ok(())
}

/// Uses each route, and waits until the node has optimized its guests' code.
pub(super) async fn warm_up(node: &Node, routes: &[Route]) -> anyhow::Result<()> {
    for route in routes {
        let answered = until_answered_with(route.exchange, route.address).await;
        answered.with_context(|| route.what.clone())?;
        route.send_requests().await?;
    }
    node.until_idle().await
}

/// Imports a module, and creates its pod and its Service.
pub(super) async fn serve_module(
    node: &Node,
    name: &str,
    module: &Path,
    port: u16,
) -> anyhow::Result<()> {
    let image = format!("example.com/{name}:1");
    node.api.import(&image, std::fs::read(module)?).await?;
    serve(&node.api, name, &image, port).await
}

/// Returns the address of a node port.
pub(crate) fn at(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

/// Creates an HTTP pod and its Service.
pub(super) async fn serve(api: &Api, name: &str, image: &str, port: u16) -> anyhow::Result<()> {
    serve_pod(api, &http_pod(name, image), port).await
}

pub(super) fn http_pod(name: &str, image: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": name}},
        "spec": {"containers": [{"name": "main", "image": image, "ports": [{"containerPort": 8080}]}]},
    })
}

/// Creates a pod whose label `app` is its name, and its Service.
pub(crate) async fn serve_pod(api: &Api, pod: &Value, port: u16) -> anyhow::Result<()> {
    let name = &pod["metadata"]["name"];
    api.json("POST", "/api/v1/namespaces/default/pods", pod)
        .await?;
    let ports = json!([{"port": 80, "targetPort": 8080, "nodePort": port}]);
    let spec = json!({"type": "NodePort", "selector": {"app": name}, "ports": ports});
    let service =
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec});
    api.json("POST", "/api/v1/namespaces/default/services", &service)
        .await?;
    Ok(())
}

/// Waits for the first response. Earlier errors, such as those during compilation, are reported
/// only if no response arrives.
pub(crate) async fn until_answered(address: SocketAddr) -> anyhow::Result<()> {
    until_answered_with(Exchange::HELLO, address).await
}

/// Like [`until_answered`], for another path or response.
pub(super) async fn until_answered_with(
    exchange: Exchange,
    address: SocketAddr,
) -> anyhow::Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let asked =
            tokio::time::timeout(TIMEOUT, requests_for(exchange, address, 1, 1, false)).await;
        match asked {
            Ok(Ok(_)) => return Ok(()),
            Ok(Err(error)) if Instant::now() > deadline => return Err(error),
            Ok(Err(_)) => tokio::time::sleep(Duration::from_millis(20)).await,
            Err(_) => bail!("{address} does not respond"),
        }
    }
}
