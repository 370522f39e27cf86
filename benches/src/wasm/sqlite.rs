//! The CPU time of a guest's statements beside `sqlite3`, and of a page from the built-in SQLite
//! beside axum with rusqlite. The members are the binary in `CORACLE_BENCH_PROGRAM`.

mod memory;
mod native;
#[path = "../../guests/orders/page.rs"]
mod page;

use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use serde_json::json;

pub use self::native::{ARGUMENT, main};
use super::routes::{Route, alternate};
use super::serving::{NODE_PORTS, Server, http_pod, serve_pod, until_answered_with, warm_up};
use crate::network::{Exchange, requests_for};
use crate::program::{self, Node, member_name};
use crate::report::children_cpu;
use crate::rounds::ROUNDS;
use crate::volumes::writer;
use crate::{Report, Target};

const CONNECTIONS: usize = 16;
const REQUESTS_PER_ROUND: usize = 5_000;

pub(super) async fn measure(report: &mut Report, module: &Path) -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("orders.db");
    let expected = native::create(&file)?;
    let page = Exchange {
        path: "/",
        body: expected.leak().as_bytes(),
    };
    let native = Server::native(&[ARGUMENT.as_ref(), file.as_ref()])?;

    let program = program::named(program::MEASURED)?;
    let one = [Node::up(&program, directory.path(), &["--name", &member_name(0)]).await?];
    let address = serve(&one, 0, 0, module, command("/schema")).await?;
    let target = Target::AtMost(4.0);
    compare_page(report, "one member", &one, address, &native, page, target).await?;
    compare_statements(report, &one[0], address, &file).await?;
    memory::measure(report, &one[0], address).await?;
    drop(one);

    let three = Node::three(directory.path()).await?;
    let mut addresses = Vec::new();
    for number in 0..three.len() {
        addresses.push(serve(&three, number, 0, module, command("/schema")).await?);
    }
    addresses.rotate_left(writer(&three).await?);
    let places = [
        "three members, on the writer's",
        "three members, on another",
    ];
    for (what, address) in places.into_iter().zip(addresses) {
        compare_page(report, what, &three, address, &native, page, Target::None).await?;
    }
    Ok(())
}

pub(super) fn command(path: &'static str) -> Exchange {
    Exchange {
        path,
        body: b"done",
    }
}

/// Runs a guest on a member, and sends it `setup`. The pods of all members share one database, and
/// each `cluster` has ports of its own.
pub(super) async fn serve(
    members: &[Node],
    number: usize,
    cluster: usize,
    module: &Path,
    setup: Exchange,
) -> anyhow::Result<SocketAddr> {
    let api = &members[number].api;
    let name = format!("orders-{number}");
    let image = format!("example.com/{name}:1");
    api.import(&image, fs::read(module)?).await?;
    let mut pod = http_pod(&name, &image);
    pod["metadata"]["annotations"] = json!({"coracle.dev/instances": "pooled"});
    pod["spec"]["nodeName"] = member_name(number).into();
    let port = NODE_PORTS.start + (cluster * members.len() + number) as u16;
    serve_pod(api, &pod, port).await?;
    let address = SocketAddr::new(api.address.ip(), port);
    until_answered_with(setup, address).await?;
    Ok(address)
}

async fn compare_page(
    report: &mut Report,
    what: &str,
    members: &[Node],
    address: SocketAddr,
    native: &Server,
    page: Exchange,
    target: Target,
) -> anyhow::Result<()> {
    let pids: Vec<u32> = members.iter().map(Node::pid).collect();
    let what = format!("a page from SQLite, {what}");
    let mut routes = [
        Route::new(&what, address, &pids),
        native.route("the same with axum and rusqlite"),
    ];
    for route in &mut routes {
        route.connections = CONNECTIONS;
        route.exchange = page;
        route.requests_per_round = REQUESTS_PER_ROUND;
    }
    warm_up(&members[0], &routes).await?;
    alternate(report, &mut routes).await?;
    let [ours, theirs] = &routes;
    let what = format!("{what}: CPU time beside native");
    report.figure(&what, theirs.speed_beside(ours), "times", target);
    Ok(())
}

async fn compare_statements(
    report: &mut Report,
    node: &Node,
    address: SocketAddr,
    file: &Path,
) -> anyhow::Result<()> {
    let filled = |sql: &str, key: i64| sql.replace('?', &key.to_string()) + ";\n";
    let inserts = filled(page::INSERT, page::BUYER).repeat(page::BATCH as usize);
    let keys = (0..page::BATCH).map(page::scattered);
    let queries = keys.map(|key| filled(page::READ_ONE, key)).collect();
    for (what, path, script, ratio_max) in [
        (
            "an insert in a transaction",
            "/inserts",
            format!("BEGIN;\n{inserts}COMMIT;\n"),
            5.0,
        ),
        ("a query of one row", "/queries", queries, 3.0),
    ] {
        let script_file = file.with_extension("sql");
        fs::write(&script_file, script)?;
        let mut ours = Duration::ZERO;
        let mut theirs = Duration::ZERO;
        for _ in 0..ROUNDS {
            let before = node.cpu()?;
            requests_for(command(path), address, 1, 1, true).await?;
            ours += node.cpu()?.saturating_sub(before);
            let before = children_cpu()?;
            let input = File::open(&script_file)?;
            program::output(Command::new("sqlite3").arg("-bail").arg(file).stdin(input))?;
            theirs += children_cpu()?.saturating_sub(before);
        }
        let micros =
            |time: Duration| time.as_secs_f64() * 1e6 / (ROUNDS as f64 * page::BATCH as f64);
        report.figure(
            &format!("CPU time of {what}"),
            micros(ours),
            "us",
            Target::None,
        );
        report.figure("  in sqlite3", micros(theirs), "us", Target::None);
        let what = format!("{what}: CPU time beside sqlite3");
        let ratio = ours.div_duration_f64(theirs);
        report.figure(&what, ratio, "times", Target::AtMost(ratio_max));
    }
    Ok(())
}
