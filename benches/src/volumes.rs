//! Replicated volumes on three members in three processes: a large file beside a `local` claim,
//! the costs of writes, SQLite's commits beside etcd's writes, and the memory of idle volumes.

use std::net::{Ipv4Addr, SocketAddr};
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
use crate::members::{Extras, Member, WasmNode, three};
use crate::objects::PODS;
use crate::program::until;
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

const FILES_IMAGE: &str = "example.com/files:1";
const WRITES_IMAGE: &str = "example.com/writes:1";
const SQLITE_IMAGE: &str = "example.com/sqlite:1";
pub(crate) const CLAIMS: &str = "/api/v1/namespaces/default/persistentvolumeclaims";
const FILE_MIB: u32 = 1024;
const IDLE_VOLUMES: usize = 100;
/// Idle threads exit after ten seconds, and the allocator then releases their memory.
const MEMORY_RELEASE: Duration = Duration::from_secs(15);
/// An unchanged volume takes its last checkpoint after 30 seconds.
const LAST_CHECKPOINT: Duration = Duration::from_secs(35);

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
    let images = vec![
        (FILES_IMAGE.into(), files),
        (WRITES_IMAGE.into(), writes),
        (SQLITE_IMAGE.into(), sqlite),
    ];
    let extras = [0, 1, 2].map(|number| Extras {
        node_ports: number == 0,
        wasm: Some(WasmNode {
            pods: 110,
            images: images.clone(),
        }),
        ..Extras::default()
    });
    for part in PARTS.into_iter().filter(|part| wanted(part)) {
        let directory = tempfile::tempdir()?;
        let members = three(directory.path(), &extras).await?;
        match part {
            "volumes-idle" => idle(report, &members[0]).await?,
            "volumes-files" => large_file(report, &members[0].api()).await?,
            "volumes-costs" => costs(report, &members).await?,
            _ => commits(report, &members[0], directory.path()).await?,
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

async fn idle(report: &mut Report, member: &Member) -> anyhow::Result<()> {
    let api = member.api();
    tokio::time::sleep(MEMORY_RELEASE).await;
    let before = member.resident()?;
    for number in 0..IDLE_VOLUMES {
        let mut claim = claim(&format!("idle-{number}"), "replicated");
        // A database gets its copies and a writer without a pod.
        claim["metadata"]["annotations"] = json!({"coracle.dev/database": "true"});
        api.json("POST", CLAIMS, &claim).await?;
    }
    until_replicated(&api, IDLE_VOLUMES).await?;
    tokio::time::sleep(MEMORY_RELEASE).await;
    let grown = member.resident()?.saturating_sub(before);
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
async fn run_pod(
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

/// What all members have used together.
struct Cost {
    cpu_seconds: f64,
    written_bytes: f64,
}

impl Cost {
    fn so_far(members: &[Member]) -> anyhow::Result<Self> {
        let mut cost = Self {
            cpu_seconds: 0.0,
            written_bytes: 0.0,
        };
        for member in members {
            cost.cpu_seconds += member.cpu()?.as_secs_f64();
            cost.written_bytes += member.written()? as f64;
        }
        Ok(cost)
    }

    /// Runs a workload of the guest `writes`. The CPU time is that until its pod ends, so that idle
    /// members do not dilute it. The bytes include the last checkpoint.
    async fn of(members: &[Member], class: &str, workload: &str) -> anyhow::Result<Self> {
        let container = json!({"image": WRITES_IMAGE, "args": ["/data/file", workload]});
        let name = format!("{class}-{workload}");
        let before = Self::so_far(members)?;
        run_pod(&members[0].api(), &name, class, container).await?;
        let cpu_seconds = Self::so_far(members)?.cpu_seconds - before.cpu_seconds;
        if class == "replicated" {
            tokio::time::sleep(LAST_CHECKPOINT).await;
        }
        let written_bytes = Self::so_far(members)?.written_bytes - before.written_bytes;
        Ok(Self {
            cpu_seconds,
            written_bytes,
        })
    }
}

async fn costs(report: &mut Report, members: &[Member]) -> anyhow::Result<()> {
    let api = members[0].api();
    for class in ["local", "replicated"] {
        api.json("POST", CLAIMS, &claim(class, class)).await?;
        // This creates the volume and compiles the guest.
        Cost::of(members, class, "nothing").await?;
    }
    let large = Cost::of(members, "replicated", "large").await?;
    let scattered = Cost::of(members, "replicated", "scattered").await?;
    let syncs = Cost::of(members, "replicated", "syncs").await?;
    let local_large = Cost::of(members, "local", "large").await?;
    let local_syncs = Cost::of(members, "local", "syncs").await?;
    let per_copy = |cost: &Cost| cost.written_bytes / members.len() as f64;
    let mut row = |what: &str, ratio: f64, ratio_max: f64| {
        report.figure(what, ratio, "times", Target::AtMost(ratio_max));
    };
    row(
        "bytes that a copy writes for 256 MiB",
        per_copy(&large) / f64::from(256 << 20),
        1.2,
    );
    row(
        "  for 10,000 scattered pages",
        per_copy(&scattered) / f64::from(10_000 * 4096),
        4.0,
    );
    row(
        "CPU time for 256 MiB, beside a local claim",
        large.cpu_seconds / local_large.cpu_seconds,
        6.0,
    );
    row(
        "  for 2,000 small syncs",
        syncs.cpu_seconds / local_syncs.cpu_seconds,
        4.5,
    );
    Ok(())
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
        writes: 2_000,
        ratio_min: 0.7,
    },
    Round {
        clients: 32,
        writes: 20_000,
        ratio_min: 1.0,
    },
];

async fn commits(report: &mut Report, member: &Member, directory: &Path) -> anyhow::Result<()> {
    let api = member.api();
    let container = json!({
        "name": "main", "image": SQLITE_IMAGE, "ports": [{"containerPort": 8080}],
    });
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": "sqlite", "labels": {"app": "sqlite"}},
        "spec": {"nodeName": member.name, "containers": [container]},
    });
    serve_pod(&api, &pod, NODE_PORTS.start).await?;
    let service = SqlService((Ipv4Addr::LOCALHOST, NODE_PORTS.start).into());
    let table = "CREATE TABLE IF NOT EXISTS items (name TEXT, value BLOB)";
    until("the database has its table", async || {
        service.open().await.ok()?.run(table.into()).await.ok()
    })
    .await?;
    until_replicated(&api, 1).await?;
    let etcd = crate::compare::etcd::three(directory).await?;
    for round in ROUNDS {
        let name = format!("bench-{}", round.clients);
        let ours = load::run(&service, &name, round.clients, round.writes).await?;
        let theirs = load::run(&etcd.leader, &name, round.clients, round.writes).await?;
        let what = format!("commits of a 1 KiB row, {} clients", round.clients);
        report.figure(&what, ours.rate, "/s", Target::None);
        report.figure("  three members of etcd", theirs.rate, "/s", Target::None);
        let ratio = ours.rate / theirs.rate;
        report.figure("  ratio", ratio, "", Target::AtLeast(round.ratio_min));
        report.time("  99 % within", ours.quantile(0.99), Target::None);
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
