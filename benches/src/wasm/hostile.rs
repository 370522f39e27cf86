//! A service's latency next to hostile guests. Those pods do their worst within their limits, and
//! are recreated soon after they exit.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::Guests;
use super::serving::{NODE_PORTS, at, serve, until_answered};
use crate::load::Api;
use crate::members::{Extras, Member, WasmNode, free_address};
use crate::network::requests_to;
use crate::{Report, Target};

/// The number of requests that one client sends for each kind of guest.
const REQUESTS: usize = 5_000;
/// The number of concurrent hostile pods.
const AT_ONCE: usize = 4;
/// The allowed p99 latency beside a hostile guest, as a multiple of an idle node's. The margin
/// covers the machine's noise.
const TIMES_AS_LONG: f64 = 2.0;
/// The delays before a pod is created again. The first is the shortest configurable restart delay
/// (`crashLoopBackOff.maxContainerRestartPeriod`, KEP-4603). Only API clients can reach the second.
const AGAIN: [Duration; 2] = [Duration::from_secs(1), Duration::from_millis(100)];
/// The client's real-time priority. Any value works, because no other thread has one.
const FIRST: &str = "1";
const TIMEOUT: Duration = Duration::from_mins(1);
const PODS: &str = "/api/v1/namespaces/default/pods";

/// The harmless control case, which measures only the cost of creating pods so often.
const HARMLESS: &str = "end at once";

/// Each guest's behavior, and either its source text or its image and arguments.
const KINDS: [(&str, Program); 9] = [
    (
        HARMLESS,
        Program::Text(r#"(module (func (export "_start")))"#),
    ),
    (
        "loop without end",
        Program::Text(r#"(module (func (export "_start") (loop $again (br $again))))"#),
    ),
    (
        "call themselves without end",
        Program::Text(
            r#"(module (func $down (param i64) (result i64) (i64.add (call $down (local.get 0)) (i64.const 1)))
               (func (export "_start") (drop (call $down (i64.const 0)))))"#,
        ),
    ),
    (
        "fill all memory",
        Program::Text(
            r#"(module (memory (export "memory") 1) (func (export "_start")
               (loop $again
                 (memory.fill (i32.mul (memory.grow (i32.const 16)) (i32.const 65536)) (i32.const 1) (i32.const 1048576))
                 (br $again))))"#,
        ),
    ),
    (
        "grow tables without end",
        Program::Text(
            r#"(module (table 0 funcref) (func (export "_start")
               (loop $again (drop (table.grow (ref.null func) (i32.const 4096))) (br $again))))"#,
        ),
    ),
    (
        "write without end",
        Program::Text(
            r#"(module
               (import "wasi_snapshot_preview1" "fd_write" (func $write (param i32 i32 i32 i32) (result i32)))
               (memory (export "memory") 2)
               (data (i32.const 0) "\00\00\01\00\00\80\00\00")
               (func (export "_start")
                 (memory.fill (i32.const 65536) (i32.const 10) (i32.const 32768))
                 (loop $again (drop (call $write (i32.const 1) (i32.const 0) (i32.const 1) (i32.const 8))) (br $again))))"#,
        ),
    ),
    (
        "open files without end",
        Program::Built("hostile", &["open", "1000"]),
    ),
    (
        "swap links without end",
        Program::Built("hostile", &["swap", "4000000000"]),
    ),
    (
        "start tasks without end",
        Program::Built("command", &["bomb"]),
    ),
];

#[derive(Clone, Copy)]
enum Program {
    Text(&'static str),
    Built(&'static str, &'static [&'static str]),
}

pub(super) async fn measure(
    report: &mut Report,
    guests: &Guests,
    target: &Path,
) -> anyhow::Result<()> {
    let hostile = tokio::task::block_in_place(|| super::build_hostile(target))?;
    let directory = tempfile::tempdir()?;
    let mut images = vec![(image("hello"), guests.hello3.clone())];
    images.extend(
        hostile
            .iter()
            .map(|(name, file)| (image(name), file.clone())),
    );
    for (number, (_, program)) in KINDS.into_iter().enumerate() {
        if let Program::Text(text) = program {
            let file = directory.path().join(format!("{number}.wat"));
            std::fs::write(&file, text)?;
            images.push((image(&number.to_string()), file));
        }
    }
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
    serve(&api, "hello", &image("hello"), NODE_PORTS.start).await?;
    until_answered(door).await?;
    let idle = client(door).await?;
    report.time(
        "requests to a service on an idle node: 99 % within",
        idle,
        Target::None,
    );
    let kinds = KINDS.into_iter().enumerate();
    for ((number, (what, program)), again) in
        kinds.flat_map(|kind| AGAIN.map(|again| (kind, again)))
    {
        let mut crowd = JoinSet::new();
        for index in 0..AT_ONCE {
            let (image, arguments) = match program {
                Program::Text(_) => (image(&number.to_string()), &[][..]),
                Program::Built(name, arguments) => (image(name), arguments),
            };
            let pod = pod(&format!("hostile-{number}-{index}"), &image, arguments);
            crowd.spawn(repeatedly(api.clone(), pod, again));
        }
        until_pods(&api, "GET", |pods| pods.iter().any(has_started)).await?;
        let beside = client(door)
            .await
            .with_context(|| format!("beside guests that {what}"))?;
        report.time(
            &format!("  beside guests that {what}, again after {again:?}"),
            beside,
            Target::None,
        );
        let times = beside.as_secs_f64() / idle.as_secs_f64();
        let target = if what == HARMLESS {
            Target::None
        } else {
            Target::AtMost(TIMES_AS_LONG)
        };
        report.figure("    beside the idle node", times, "", target);
        ensure!(
            crowd.try_join_next().is_none(),
            "the guests that {what} are gone"
        );
        crowd.shutdown().await;
        // Delete repeatedly, because a request in flight may still create a pod.
        until_pods(&api, "DELETE", <[Value]>::is_empty).await?;
    }
    Ok(())
}

fn image(name: &str) -> String {
    format!("example.com/{name}:1")
}

fn pod(name: &str, image: &str, arguments: &[&str]) -> Value {
    let container = json!({
        "name": "main", "image": image, "args": arguments, "resources": {"limits": {"memory": "64Mi"}},
        "volumeMounts": [{"name": "data", "mountPath": "/data"}],
    });
    json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"hostile": "yes"}},
        "spec": {
            "containers": [container], "volumes": [{"name": "data", "emptyDir": {}}], "restartPolicy": "Never",
            "terminationGracePeriodSeconds": 0,
        },
    })
}

fn has_started(pod: &Value) -> bool {
    pod["status"]["phase"] != "Pending"
}

/// Returns a client's p99 latency.
///
/// The client stands in for one on another host. Its thread has real-time priority, so that it
/// waits for responses and not for a CPU. A nice value is not enough: a woken thread may wait for
/// the kernel's next tick while another one spins.
async fn client(door: SocketAddr) -> anyhow::Result<Duration> {
    let requests = move || {
        raise_priority()?;
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        runtime.block_on(requests_to(door, 1, REQUESTS, true))
    };
    // Use a dedicated thread, so that the raised priority ends with it.
    let (done, measured) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || done.send(requests()));
    let measured = tokio::time::timeout(TIMEOUT, measured).await;
    let measured = measured
        .with_context(|| format!("the service has not answered all requests within {TIMEOUT:?}"))?;
    Ok(measured??.quantile(0.99))
}

/// Gives this thread real-time priority.
fn raise_priority() -> anyhow::Result<()> {
    let thread = std::fs::read_link("/proc/thread-self")?;
    let number = thread.file_name().context("a thread has a number")?;
    let output = Command::new("chrt")
        .args(["--fifo", "--pid", FIRST])
        .arg(number)
        .output()
        .context("chrt")?;
    ensure!(
        output.status.success(),
        "cannot raise the client's priority (requires root): {}",
        output.stderr.escape_ascii()
    );
    Ok(())
}

/// Creates the pod, and recreates it after a delay each time it terminates.
async fn repeatedly(api: Api, pod: Value, again: Duration) -> anyhow::Result<()> {
    let name = pod["metadata"]["name"].as_str().context("it has a name")?;
    let mut client = api.connect().await?;
    let mut pods = api.watch(PODS, Some(name)).await?;
    loop {
        let made: Value = serde_json::from_slice(&client.bytes("POST", PODS, &pod).await?)?;
        let is_over = |seen: &Value| {
            let phase = seen["status"]["phase"].as_str();
            seen["metadata"]["uid"] == made["metadata"]["uid"]
                && matches!(phase, Some("Succeeded" | "Failed"))
        };
        while !is_over(&pods.next().await?) {}
        client
            .bytes("DELETE", &format!("{PODS}/{name}"), &Value::Null)
            .await?;
        tokio::time::sleep(again).await;
    }
}

/// Lists or deletes the hostile pods until the response satisfies the predicate.
async fn until_pods(
    api: &Api,
    method: &str,
    holds: impl Fn(&[Value]) -> bool,
) -> anyhow::Result<()> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let pods = api
            .json(
                method,
                &format!("{PODS}?labelSelector=hostile"),
                &Value::Null,
            )
            .await?;
        if holds(pods["items"].as_array().map_or(&[], Vec::as_slice)) {
            return Ok(());
        }
        ensure!(
            Instant::now() < deadline,
            "the hostile pods are stuck: {pods}"
        );
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
