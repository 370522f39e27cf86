//! A node's overhead over Docker Engine. It compares a pod's start with the same Engine calls, and
//! many pods with as many `docker run`. It needs Docker Engine, root, and Debian's busybox-static.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::net::UnixStream;
use tokio::task::JoinSet;

use crate::load::{Api, Watch};
use crate::members::{Extras, Member, free_address};
use crate::network::relay::Relay;
use crate::network::tunnel;
use crate::report::median;
use crate::{Report, Target};

pub mod neighbors;

/// The parts of this bench; `containers` selects all.
pub const PARTS: [&str; 3] = ["containers-start", "containers-many", "containers-tunnel"];

pub(crate) const SOCKET: &str = "/var/run/docker.sock";
pub(crate) const IMAGE: &str = "coracle.bench/busybox:1";
/// The filter that matches the bench's own containers and network.
pub(crate) const OURS: &str = "label=coracle.bench=yes";
const BUSYBOX: &str = "/bin/busybox";
pub(crate) const NAMESPACE: &str = "/api/v1/namespaces/default/pods";
const STARTS: usize = 20;
const PODS: usize = 100;
const TIMEOUT: Duration = Duration::from_mins(5);

/// Runs the selected parts.
pub async fn measure(report: &mut Report, wanted: impl Fn(&str) -> bool) -> anyhow::Result<()> {
    if let Err(error) = image() {
        report.figure(
            &format!("no containers to measure with: {error:#}"),
            0.0,
            "",
            Target::None,
        );
        return Ok(());
    }
    let directory = tempfile::tempdir()?;
    let mut result = Ok(());
    if wanted("containers-start") {
        let relay = Relay::new(directory.path(), SOCKET)?;
        let (member, node) = one_node(&directory.path().join("start"), &relay.socket)?;
        result = starts(report, &member.api(), &relay).await;
        drop(member);
        remove(&[&node, OURS])?;
    }
    if result.is_ok() && wanted("containers-many") {
        let (member, node) = one_node(&directory.path().join("many"), Path::new(SOCKET))?;
        result = many(report, &member.api()).await;
        drop(member);
        remove(&[&node, OURS])?;
    }
    if result.is_ok() && wanted("containers-tunnel") {
        result = tunnel::measure(report, directory.path()).await;
    }
    result
}

/// Starts a member whose node uses the Engine at `socket`. Also returns the filter that matches the
/// node's Docker resources.
pub(crate) fn one_node(directory: &Path, socket: &Path) -> anyhow::Result<(Member, String)> {
    network()?;
    let extras = Extras {
        docker: Some(socket.to_owned()),
        ..Extras::default()
    };
    let member = Member::start(directory, free_address()?, None, &extras)?;
    let node = format!("label=coracle.dev/node={}", member.name);
    Ok((member, node))
}

/// Builds a busybox image with the applets that the bench uses.
pub(crate) fn image() -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let bin = directory.path().join("bin");
    std::fs::create_dir(&bin)?;
    std::fs::copy(BUSYBOX, bin.join("busybox"))
        .context("/bin/busybox is missing (Debian: busybox-static)")?;
    for applet in ["sh", "sleep"] {
        std::os::unix::fs::symlink("busybox", bin.join(applet))?;
    }
    import(directory.path(), IMAGE)
}

/// Imports a directory into the Engine as an image.
pub(crate) fn import(directory: &Path, name: &str) -> anyhow::Result<()> {
    let mut tar = Command::new("tar")
        .arg("-C")
        .arg(directory)
        .args(["-c", "."])
        .stdout(Stdio::piped())
        .spawn()?;
    let archive = tar.stdout.take().context("it is piped")?;
    let imported = Command::new("docker")
        .args(["import", "-", name])
        .stdin(archive)
        .output()
        .context("no docker")?;
    tar.wait()?;
    ensure!(
        imported.status.success(),
        "{}",
        String::from_utf8_lossy(&imported.stderr).trim()
    );
    Ok(())
}

/// Returns the network's name. A network from an earlier run may remain forever if the Engine lost
/// track of its containers.
fn network_name() -> String {
    format!("coracle-bench-{}", std::process::id())
}

/// A network for the baseline. A node's pods also have their own network, which costs the Engine
/// more than its default one.
fn network() -> anyhow::Result<()> {
    let arguments = [
        "network",
        "create",
        "--label",
        "coracle.bench=yes",
        &network_name(),
    ];
    let made = Command::new("docker").args(arguments).output()?;
    ensure!(
        made.status.success(),
        "{}",
        String::from_utf8_lossy(&made.stderr).trim()
    );
    Ok(())
}

/// Removes the containers and leftovers that match `filters`.
pub(crate) fn remove(filters: &[&str]) -> anyhow::Result<()> {
    for filter in filters {
        for (list, remove) in [
            ("ps", ["rm", "-fv"]),
            ("network", ["network", "rm"]),
            ("volume", ["volume", "rm"]),
        ] {
            let mut listing = Command::new("docker");
            if list == "ps" {
                listing.args(["ps", "-aq"])
            } else {
                listing.args([list, "ls", "-q"])
            };
            let found = String::from_utf8(listing.args(["--filter", filter]).output()?.stdout)?;
            let found: Vec<&str> = found.split_whitespace().collect();
            if !found.is_empty() {
                Command::new("docker").args(remove).args(found).output()?;
            }
        }
    }
    Ok(())
}

/// Sends a request to the Engine and returns the response.
async fn engine(method: &str, path: &str, body: &Value) -> anyhow::Result<Value> {
    let stream = TokioIo::new(UnixStream::connect(SOCKET).await?);
    let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await?;
    tokio::spawn(connection);
    let request = http::Request::builder()
        .method(method)
        .uri(path)
        .header("host", "docker")
        .header("content-type", "application/json")
        .body(Full::new(Bytes::from(if body.is_null() {
            String::new()
        } else {
            body.to_string()
        })))?;
    let response = sender.send_request(request).await?;
    let status = response.status();
    let bytes = response.into_body().collect().await?.to_bytes();
    ensure!(
        status.is_success(),
        "{path}: {status}: {}",
        String::from_utf8_lossy(&bytes)
    );
    Ok(if bytes.is_empty() {
        Value::Null
    } else {
        serde_json::from_slice(&bytes)?
    })
}

/// Creates and starts a sandbox and a container that shares its network, by calling the Engine
/// directly.
async fn pair() -> anyhow::Result<()> {
    let mut sandbox = None;
    for _ in 0..2 {
        let network = sandbox
            .as_ref()
            .map_or_else(network_name, |id| format!("container:{id}"));
        let body = json!({
            "Image": IMAGE, "Cmd": ["/bin/sleep", "1000000"], "Labels": {"coracle.bench": "yes"},
            "HostConfig": {"NetworkMode": network},
        });
        let made = engine("POST", "/containers/create", &body).await?;
        let id = made["Id"].as_str().context("it has an id")?.to_owned();
        engine("POST", &format!("/containers/{id}/start"), &Value::Null).await?;
        sandbox.get_or_insert(id);
    }
    Ok(())
}

pub(crate) fn pod(name: &str, image: &str, command: &[&str]) -> Value {
    let container =
        json!({"name": "main", "image": image, "command": command, "imagePullPolicy": "Never"});
    json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": name}},
        "spec": {"containers": [container], "terminationGracePeriodSeconds": 0},
    })
}

fn is_ready(pod: &Value) -> bool {
    let conditions = pod["status"]["conditions"].as_array();
    conditions
        .into_iter()
        .flatten()
        .any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
}

/// Waits until `count` pods with this name prefix are Ready, and returns the last one. It uses a
/// watch because polling would load the machine.
pub(crate) async fn ready(pods: &mut Watch, name: &str, count: usize) -> anyhow::Result<Value> {
    let mut done = BTreeSet::new();
    let mut last = Value::Null;
    let waiting = async {
        loop {
            last = pods.next().await?;
            let found = last["metadata"]["name"].as_str().unwrap_or_default();
            if found.starts_with(name)
                && is_ready(&last)
                && done.insert(found.to_owned())
                && done.len() == count
            {
                return anyhow::Ok(());
            }
        }
    };
    let waited = tokio::time::timeout(TIMEOUT, waiting).await;
    waited.with_context(|| {
        format!(
            "{} of {count} pods {name} are ready; last event: {last}",
            done.len()
        )
    })??;
    Ok(last)
}

/// Starts pods one at a time, each after making the same Engine calls without a node. The Engine's
/// share of a start is the time during which the node has a request in flight.
async fn starts(report: &mut Report, api: &Api, relay: &Relay) -> anyhow::Result<()> {
    let mut ours = Vec::new();
    let mut added = Vec::new();
    let mut own = Vec::new();
    let mut asked = 0;
    let mut client = api.connect().await?;
    let mut pods = api.watch(NAMESPACE, None).await?;
    for round in 0..=STARTS {
        let began = Instant::now();
        pair().await?;
        let engine = began.elapsed();
        let name = format!("start-{round}");
        relay.take_busy_time();
        let began = Instant::now();
        client
            .bytes(
                "POST",
                NAMESPACE,
                &pod(&name, IMAGE, &["/bin/sleep", "1000000"]),
            )
            .await?;
        ready(&mut pods, &name, 1).await?;
        let took = began.elapsed();
        let (busy, requests) = relay.take_busy_time();
        // Skip the first round, which creates the sandbox image and the network.
        if round > 0 {
            own.push(engine);
            ours.push(took);
            added.push(took.saturating_sub(busy));
            asked += requests;
        }
    }
    let ours = median(ours);
    let added = median(added);
    let own = median(own);
    report.time(
        "a pod of one container, from its creation until it is Ready, median",
        ours,
        Target::None,
    );
    report.time(
        "  of that the Engine was idle, median",
        added,
        Target::AtMost(10.0),
    );
    report.figure(
        "  requests to the Engine",
        asked as f64 / STARTS as f64,
        "a pod",
        Target::None,
    );
    report.time(
        "  two containers created and started by the Engine's four calls alone, median",
        own,
        Target::None,
    );
    Ok(())
}

/// Compares 100 concurrent pod starts with 200 concurrent `docker run` commands.
async fn many(report: &mut Report, api: &Api) -> anyhow::Result<()> {
    let mut client = api.connect().await?;
    let mut pods = api.watch(NAMESPACE, None).await?;
    let began = Instant::now();
    for number in 0..PODS {
        let pod = pod(&format!("many-{number}"), IMAGE, &["/bin/sleep", "1000000"]);
        client.bytes("POST", NAMESPACE, &pod).await?;
    }
    ready(&mut pods, "many-", PODS).await?;
    let ours = began.elapsed();
    let began = Instant::now();
    let mut running = JoinSet::new();
    for number in 0..PODS {
        running.spawn(async move {
            let sandbox = format!("coracle-bench-{number}");
            docker_run(&["--name", &sandbox, "--network", &network_name()]).await?;
            docker_run(&["--network", &format!("container:{sandbox}")]).await
        });
    }
    while let Some(run) = running.join_next().await {
        run??;
    }
    let own = began.elapsed();
    report.figure(
        &format!("{PODS} pods created and Ready"),
        ours.as_secs_f64(),
        "s",
        Target::None,
    );
    report.figure(
        &format!("  {} `docker run`, {PODS} at a time", 2 * PODS),
        own.as_secs_f64(),
        "s",
        Target::None,
    );
    report.figure(
        "  ratio",
        ours.as_secs_f64() / own.as_secs_f64(),
        "",
        Target::AtMost(1.0),
    );
    Ok(())
}

async fn docker_run(arguments: &[&str]) -> anyhow::Result<()> {
    let ran = tokio::process::Command::new("docker")
        .args(["run", "-d", "--label", "coracle.bench=yes"])
        .args(arguments)
        .args([IMAGE, "/bin/sleep", "1000000"])
        .output()
        .await?;
    ensure!(
        ran.status.success(),
        "{}",
        String::from_utf8_lossy(&ran.stderr).trim()
    );
    Ok(())
}
