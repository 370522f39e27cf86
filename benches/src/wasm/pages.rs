//! The CPU time of a real page in Rust and in Python, with reused and with new instances, compared
//! with `wasmtime serve`. The node is the binary in `CORACLE_BENCH_PROGRAM`.

use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::json;

use super::built;
use super::routes::{Route, alternate};
use super::serving::{NODE_PORTS, Server, at, http_pod, serve_pod, warm_up};
use crate::network::Exchange;
use crate::program::{self, Node};
use crate::{Report, Target};

const CONNECTIONS: usize = 16;
const PAGE: Exchange = Exchange {
    path: "/customers/maria/orders",
    // Both template engines drop the newline at the end of the file.
    body: include_bytes!("../../guests/page/expected.html").trim_ascii_end(),
};

/// One way of using instances, and how each server is told to follow it.
struct Instances {
    what: &'static str,
    annotation: &'static str,
    wasmtime_options: &'static [&'static str],
}

const REUSED: Instances = Instances {
    what: "reused instances",
    annotation: "pooled",
    // By default, wasmtime would drop its instances while it is Coracle's turn.
    wasmtime_options: &[
        "--max-instance-reuse-count=10000",
        "--idle-instance-timeout=60s",
    ],
};
const NEW: Instances = Instances {
    what: "new instances",
    annotation: "fresh",
    wasmtime_options: &[],
};

/// One comparison with wasmtime.
struct Row<'a> {
    language: &'static str,
    module: &'a Path,
    instances: Instances,
    /// Enough for about a second of CPU time, because that is counted in ticks of 10 ms.
    requests_per_round: usize,
    /// The most CPU time that Coracle may need, as a multiple of wasmtime's.
    ratio_max: f64,
}

pub(super) struct Guests {
    rust: PathBuf,
    python: PathBuf,
}

pub(super) fn build(target: &Path) -> anyhow::Result<Guests> {
    let directory = built(target, "benches/guests/page", "--bins")?;
    let python = directory.join("page-python.wasm");
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/guests/page/build.py");
    program::output(Command::new("python3").arg(script).arg(&python))?;
    Ok(Guests {
        rust: directory.join("page.wasm"),
        python,
    })
}

pub(super) async fn measure(report: &mut Report, guests: &Guests) -> anyhow::Result<()> {
    let rows = [
        Row {
            language: "Rust",
            module: &guests.rust,
            instances: REUSED,
            requests_per_round: 10_000,
            ratio_max: 0.9,
        },
        Row {
            language: "Python",
            module: &guests.python,
            instances: REUSED,
            requests_per_round: 2_500,
            ratio_max: 1.1,
        },
        Row {
            language: "Rust",
            module: &guests.rust,
            instances: NEW,
            requests_per_round: 2_500,
            ratio_max: 0.6,
        },
        Row {
            language: "Python",
            module: &guests.python,
            instances: NEW,
            requests_per_round: 500,
            ratio_max: 0.8,
        },
    ];
    let directory = tempfile::tempdir()?;
    let node = Node::up(&program::named(program::MEASURED)?, directory.path(), &[]).await?;
    for (row, port) in rows.iter().zip(NODE_PORTS) {
        row.serve(&node, port).await?;
        row.compare(report, &node, port).await?;
    }
    Ok(())
}

impl Row<'_> {
    async fn serve(&self, node: &Node, port: u16) -> anyhow::Result<()> {
        let name = format!("page-{port}");
        let image = format!("example.com/{name}:1");
        node.api.import(&image, std::fs::read(self.module)?).await?;
        let mut pod = http_pod(&name, &image);
        pod["metadata"]["annotations"] =
            json!({"coracle.dev/instances": self.instances.annotation});
        serve_pod(&node.api, &pod, port).await
    }

    async fn compare(&self, report: &mut Report, node: &Node, port: u16) -> anyhow::Result<()> {
        let wasmtime = Server::wasmtime(self.module, self.instances.wasmtime_options)?;
        let what = format!("{}, {}", self.language, self.instances.what);
        let mut routes = [
            Route::new(&what, at(port), &[node.pid()]),
            wasmtime.route("the same in wasmtime serve"),
        ];
        for route in &mut routes {
            route.connections = CONNECTIONS;
            route.exchange = PAGE;
            route.requests_per_round = self.requests_per_round;
        }
        warm_up(node, &routes).await?;
        // The switch to optimized code drops the instances that were warm, and so does a long wait.
        for route in &routes {
            route.send_requests().await?;
        }
        alternate(report, &mut routes).await?;
        let [ours, theirs] = &routes;
        let what = format!("{what}: CPU time beside wasmtime serve");
        let target = Target::AtMost(self.ratio_max);
        report.figure(&what, theirs.speed_beside(ours), "times", target);
        Ok(())
    }
}
