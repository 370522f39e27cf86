//! Replicated volumes on three members in three processes: a large file beside a `local` claim,
//! the costs of writes, SQLite's commits beside etcd's writes, and the memory of idle volumes.
//! The members run the binary in `CORACLE_BENCH_PROGRAM`. If `CORACLE_BENCH_EARLIER` is set, the
//! costs are also compared with those of that binary.

mod costs;

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{bail, ensure};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::net::TcpStream;

use crate::load::{self, Api, Load, Writes};
use crate::objects::PODS;
use crate::program::{EARLIER, MEASURED, Node, member_name, named, until};
use crate::report::process_memory;
use crate::wasm::built;
use crate::wasm::serving::{NODE_PORTS, serve_pod};
use crate::{Report, Target};

/// The parts of this bench; `volumes` selects all.
pub const PARTS: [&str; 4] = [
    "volumes-idle",
    "volumes-files",
    "volumes-costs",
    "volumes-commits",
];
/// A part that runs only when it is named, because it needs 25 GiB of disk space.
pub const GROWTH: &str = "volumes-growth";

const FILES_IMAGE: &str = "example.com/files:1";
pub(crate) const WRITES_IMAGE: &str = "example.com/writes:1";
const SQLITE_IMAGE: &str = "example.com/sqlite:1";
pub(crate) const CLAIMS: &str = "/api/v1/namespaces/default/persistentvolumeclaims";
const FILE_MIB: u32 = 1024;
const IDLE_VOLUMES: usize = 100;
/// Idle threads exit after ten seconds, and the allocator then releases their memory.
const MEMORY_RELEASE: Duration = Duration::from_secs(15);

/// Runs the selected parts, each on a new cluster. `target` is where the guests are built.
pub async fn measure(
    report: &mut Report,
    wanted: impl Fn(&str) -> bool,
    target: &Path,
) -> anyhow::Result<()> {
    let examples = |workspace| {
        let built = tokio::task::block_in_place(|| built(target, workspace, "--examples"));
        built.map(|directory| directory.join("examples"))
    };
    let files = examples("benches/guests")?.join("files.wasm");
    let writes = files.with_file_name("writes.wasm");
    let sqlite = examples("tests/guests")?.join("sqlite.wasm");
    let images = [
        (FILES_IMAGE, files),
        (WRITES_IMAGE, writes),
        (SQLITE_IMAGE, sqlite),
    ];
    let start = async |program: &Path, directory: &Path| {
        let members = Node::three_of(program, directory).await?;
        for (image, file) in &images {
            members[0].api.import(image, std::fs::read(file)?).await?;
        }
        anyhow::Ok(members)
    };
    for part in PARTS
        .into_iter()
        .chain([GROWTH])
        .filter(|part| wanted(part))
    {
        let directory = tempfile::tempdir()?;
        let members = start(&named(MEASURED)?, directory.path()).await?;
        match part {
            "volumes-idle" => idle(report, &members[0]).await?,
            "volumes-files" => large_file(report, &members[0].api).await?,
            "volumes-costs" => {
                let directory = tempfile::tempdir()?;
                let earlier = match named(EARLIER) {
                    Ok(program) => Some(start(&program, directory.path()).await?),
                    Err(_) => None,
                };
                costs::measure(report, &members, earlier.as_deref()).await?;
            }
            GROWTH => costs::growth(report, &members).await?,
            _ => commits(report, &members, directory.path()).await?,
        }
    }
    Ok(())
}

pub(crate) fn claim(name: &str, class: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name},
        "spec": {
            "storageClassName": class, "accessModes": ["ReadWriteOnce"],
            "resources": {"requests": {"storage": "2Gi"}},
        },
    })
}

/// Waits until this many volumes have three voting copies.
async fn until_replicated(api: &Api, count: usize) -> anyhow::Result<()> {
    let votes = |copy: &&Value| copy["state"] == "Leader" || copy["state"] == "Follower";
    let is_replicated = |volume: &&Value| {
        let copies = volume["copies"].as_array().into_iter().flatten();
        copies.filter(votes).count() == 3
    };
    until("the volumes have their copies", async || {
        let list = api.json("GET", "/coracle/v1/volumes", &Value::Null).await;
        let list = list.ok()?;
        let volumes = list["volumes"].as_array()?;
        (volumes.iter().filter(is_replicated).count() == count).then_some(())
    })
    .await
}

async fn idle(report: &mut Report, member: &Node) -> anyhow::Result<()> {
    let api = &member.api;
    tokio::time::sleep(MEMORY_RELEASE).await;
    let before = process_memory(member.pid())?;
    for number in 0..IDLE_VOLUMES {
        let mut claim = claim(&format!("idle-{number}"), "replicated");
        // A database gets its copies and a writer without a pod.
        claim["metadata"]["annotations"] = json!({"coracle.dev/database": "true"});
        api.json("POST", CLAIMS, &claim).await?;
    }
    until_replicated(api, IDLE_VOLUMES).await?;
    tokio::time::sleep(MEMORY_RELEASE).await;
    let grown = process_memory(member.pid())?.saturating_sub(before);
    let what = format!("a member's memory for {IDLE_VOLUMES} idle volumes");
    report.figure(&what, grown as f64 / 1e6, "MB", Target::AtMost(50.0));
    Ok(())
}

/// The output of the guest `files`, in seconds.
#[derive(Deserialize)]
struct FileTimes {
    write: f64,
    read: f64,
}

async fn large_file(report: &mut Report, api: &Api) -> anyhow::Result<()> {
    let local = file_times(api, "local").await?;
    let replicated = file_times(api, "replicated").await?;
    let mut row = |what: &str, seconds: fn(&FileTimes) -> f64, ratio_min: f64| {
        let rate = |times| f64::from(FILE_MIB) / seconds(times);
        report.figure(what, rate(&replicated), "MiB/s", Target::None);
        report.figure("  a local claim", rate(&local), "MiB/s", Target::None);
        let ratio = rate(&replicated) / rate(&local);
        report.figure("  ratio", ratio, "", Target::AtLeast(ratio_min));
    };
    row("writing 1 GiB and syncing once", |times| times.write, 0.15);
    row("reading 1 GiB", |times| times.read, 0.8);
    Ok(())
}

/// Runs the guest `files` on a new claim of a StorageClass.
async fn file_times(api: &Api, class: &str) -> anyhow::Result<FileTimes> {
    api.json("POST", CLAIMS, &claim(class, class)).await?;
    let container = json!({"image": FILES_IMAGE, "args": ["/data/file", FILE_MIB.to_string()]});
    let log = run_pod(api, class, class, container).await?;
    Ok(serde_json::from_slice(&log)?)
}

/// Runs a container to its end with a claim at `/data`, and returns its log.
pub(crate) async fn run_pod(
    api: &Api,
    name: &str,
    claim: &str,
    mut container: Value,
) -> anyhow::Result<Bytes> {
    container["name"] = json!("main");
    container["volumeMounts"] = json!([{"name": "data", "mountPath": "/data"}]);
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name},
        "spec": {
            "restartPolicy": "Never", "containers": [container],
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": claim}}],
        },
    });
    run_to_end(api, name, &pod).await
}

/// Creates a pod, waits until it has succeeded, and returns its log.
pub(crate) async fn run_to_end(api: &Api, name: &str, pod: &Value) -> anyhow::Result<Bytes> {
    api.json("POST", PODS, pod).await?;
    let mut watch = api.watch(PODS, Some(name)).await?;
    let has_failed = loop {
        match watch.next().await?["status"]["phase"].as_str() {
            Some("Succeeded") => break false,
            Some("Failed") => break true,
            _ => {}
        }
    };
    let path = format!("{PODS}/{name}/log");
    let log = api.bytes("GET", &path, &Value::Null).await?;
    if has_failed {
        bail!("the guest failed: {}", String::from_utf8_lossy(&log));
    }
    Ok(log)
}

/// A number of clients, their writes, and the least ratio to etcd's rate.
struct Round {
    clients: usize,
    writes: usize,
    ratio_min: f64,
}

const ROUNDS: [Round; 2] = [
    Round {
        clients: 1,
        writes: 500,
        ratio_min: 0.7,
    },
    Round {
        clients: 32,
        writes: 6_000,
        ratio_min: 1.0,
    },
];

/// How often SQLite and etcd take turns with each number of clients.
const TURNS: usize = 4;

/// Runs the guest `sqlite` on a member. All such pods share one database.
async fn sql_service(members: &[Node], number: usize) -> anyhow::Result<SqlService> {
    let container = json!({
        "name": "main", "image": SQLITE_IMAGE, "ports": [{"containerPort": 8080}],
    });
    let name = format!("sqlite-{number}");
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": name, "labels": {"app": name}},
        "spec": {"nodeName": member_name(number), "containers": [container]},
    });
    let port = NODE_PORTS.start + number as u16;
    serve_pod(&members[0].api, &pod, port).await?;
    let service = SqlService((members[number].api.address.ip(), port).into());
    let table = "CREATE TABLE IF NOT EXISTS items (name TEXT, value BLOB)";
    until("the database has its table", async || {
        service.open().await.ok()?.run(table.into()).await.ok()
    })
    .await?;
    Ok(service)
}

/// Returns the index of the member that writes to the only volume.
pub(crate) async fn writer(members: &[Node]) -> anyhow::Result<usize> {
    let api = &members[0].api;
    until_replicated(api, 1).await?;
    until("the volume has a writer", async || {
        let list = api
            .json("GET", "/coracle/v1/volumes", &Value::Null)
            .await
            .ok()?;
        let writer = &list["volumes"][0]["writer"];
        (0..members.len()).find(|number| *writer == member_name(*number))
    })
    .await
}

/// What the writes to one target have taken in all turns.
#[derive(Default)]
struct Total {
    writes: f64,
    seconds: f64,
    /// That of Coracle's members.
    cpu: Duration,
}

impl Total {
    async fn add(
        &mut self,
        target: &impl Load,
        round: &Round,
        members: &[Node],
    ) -> anyhow::Result<()> {
        let cpu = || -> anyhow::Result<Duration> { members.iter().map(Node::cpu).sum() };
        let name = format!("bench-{}-{}", round.clients, self.writes);
        let before = cpu()?;
        let measured = load::run(target, &name, round.clients, round.writes).await?;
        self.cpu += cpu()?.saturating_sub(before);
        self.writes += round.writes as f64;
        self.seconds += round.writes as f64 / measured.rate;
        Ok(())
    }

    fn rate(&self) -> f64 {
        self.writes / self.seconds
    }
}

/// The clients of etcd talk to its leader. Those of SQLite talk to a pod on the writer's node, and
/// to one whose statements have to cross the network.
async fn commits(report: &mut Report, members: &[Node], directory: &Path) -> anyhow::Result<()> {
    let mut services = Vec::new();
    for number in 0..members.len() {
        services.push(sql_service(members, number).await?);
    }
    services.rotate_left(writer(members).await?);
    let etcd = crate::peers::etcd::three(directory).await?;
    for round in &ROUNDS {
        let mut near = Total::default();
        let mut far = Total::default();
        let mut theirs = Total::default();
        for _ in 0..TURNS {
            near.add(&services[0], round, members).await?;
            far.add(&services[1], round, members).await?;
            theirs.add(&etcd.leader, round, members).await?;
        }
        let what = format!("etcd's writes of 1 KiB, {} clients", round.clients);
        report.figure(&what, theirs.rate(), "/s", Target::None);
        for (node, ours) in [("the writer's node", near), ("another node", far)] {
            let what = format!("  SQLite's commits, from {node}");
            report.figure(&what, ours.rate(), "/s", Target::None);
            let ratio = ours.rate() / theirs.rate();
            report.figure("    ratio", ratio, "", Target::AtLeast(round.ratio_min));
            let micros = ours.cpu.as_secs_f64() * 1e6 / ours.writes;
            report.figure("    CPU time of all members", micros, "µs", Target::None);
        }
    }
    Ok(())
}

/// The node port of the guest `sqlite`, which runs the statements in a request's body.
#[derive(Clone, Copy)]
struct SqlService(SocketAddr);

struct SqlConnection(http1::SendRequest<Full<Bytes>>);

impl Load for SqlService {
    type Connection = SqlConnection;

    async fn open(&self) -> anyhow::Result<SqlConnection> {
        let stream = TcpStream::connect(self.0).await?;
        stream.set_nodelay(true)?;
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        tokio::spawn(connection);
        Ok(SqlConnection(sender))
    }
}

impl SqlConnection {
    async fn run(&mut self, statement: String) -> anyhow::Result<()> {
        let request = http::Request::post("/")
            .header("host", "localhost")
            .body(Full::new(Bytes::from(statement)))?;
        self.0.ready().await?;
        let response = self.0.send_request(request).await?;
        let status = response.status();
        let reply = response.into_body().collect().await?.to_bytes();
        let reply = String::from_utf8_lossy(&reply);
        ensure!(status.is_success(), "{status}: {reply}");
        Ok(())
    }
}

impl Writes for SqlConnection {
    async fn write(&mut self, name: &str) -> anyhow::Result<()> {
        let statement = format!("INSERT INTO items VALUES ('{name}', randomblob(1024))");
        self.run(statement).await
    }
}
