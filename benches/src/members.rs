//! Three members in three processes: durable writes beside a three-member etcd in the same run,
//! failover, catching up, and idling.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use coracle::Cluster;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::load::{self, Api, Measured};
use crate::program::{Node, until, until_voters};
use crate::report::{process_cpu, process_memory};
use crate::{Report, Target};

/// The argument that runs the bench binary as a member.
pub const ARGUMENT: &str = "member";

const OBJECTS: usize = 100_000;
/// How often Coracle and etcd take turns with each number of clients.
const TURNS: usize = 10;
const KILLS: usize = 100;
const IDLE: Duration = Duration::from_mins(1);
/// The timeout for every wait.
const TIMEOUT: Duration = Duration::from_mins(2);
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

/// How a member is started.
#[derive(Debug, Deserialize, Serialize)]
struct Order {
    name: String,
    directory: PathBuf,
    listen: SocketAddr,
    /// The address of the cluster to join, and the join token.
    join: Option<(String, String)>,
    extras: Extras,
}

/// A member's services besides the API.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Extras {
    /// Whether to open node ports on the loopback interface.
    pub(crate) node_ports: bool,
    /// The address on which to serve DNS.
    pub(crate) dns: Option<SocketAddr>,
    /// Adds a node that runs containers on the Engine at this socket.
    pub(crate) docker: Option<PathBuf>,
    /// Adds a node that runs WebAssembly.
    pub(crate) wasm: Option<WasmNode>,
    /// Adds this many fake nodes, and keeps the state in memory.
    pub(crate) fake_nodes: Option<usize>,
}

/// A node that runs WebAssembly.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct WasmNode {
    /// The maximum number of pods.
    pub(crate) pods: u32,
    /// The name and source file of each image.
    pub(crate) images: Vec<(String, PathBuf)>,
}

/// A member's report once it runs.
#[derive(Clone, Debug, Deserialize, Serialize)]
struct Started {
    address: SocketAddr,
    token: String,
    ca_certificate: String,
}

/// The member's entry point. Reads its configuration from stdin, prints one line once it is
/// running, and runs until it is killed.
#[expect(clippy::print_stdout, reason = "the reply to the parent process")]
pub fn main() -> anyhow::Result<()> {
    // `RUST_LOG=coracle=info` shows slow steps, slow syncs and changes of the leader.
    let filter = tracing_subscriber::EnvFilter::from_default_env();
    let _ = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        .with_ansi(false)
        .try_init();
    let mut text = String::new();
    std::io::stdin().lock().read_line(&mut text)?;
    let order: Order = serde_json::from_str(&text)?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let mut builder = Cluster::builder().listen(order.listen);
        builder = match order.extras.fake_nodes {
            Some(nodes) => builder.fake_nodes(nodes),
            None => builder.lan().name(&order.name).data_dir(&order.directory),
        };
        builder = match (order.extras.docker, order.extras.wasm) {
            (Some(socket), None) => builder
                .nodes(1)
                .node_capacity(64_000, 64 << 30, 1_000)
                .docker(socket),
            (None, Some(node)) => {
                for (name, file) in node.images {
                    builder = builder.image(name, std::fs::read(file)?);
                }
                builder
                    .interfaces(coracle_spin::interfaces())
                    .application_format(coracle_spin::Spin)
                    .nodes(1)
                    .node_capacity(64_000, 64 << 30, node.pods)
            }
            (None, None) => builder.nodes(0),
            (Some(_), Some(_)) => bail!("a member has one node here"),
        };
        if let Some((address, token)) = order.join {
            builder = builder.join(address, token);
        }
        // Several members share the machine, so only the measured one opens node ports on
        // localhost.
        let ports_at = if order.extras.node_ports {
            Ipv4Addr::LOCALHOST
        } else {
            Ipv4Addr::new(127, 0, 0, 2)
        };
        builder = builder.node_port_address(ports_at.into());
        if let Some(address) = order.extras.dns {
            builder = builder.dns_address(address);
        }
        let cluster = builder.start_timeout(TIMEOUT).start().await?;
        let started = Started {
            address: cluster.address().context("it listens")?,
            token: cluster.token(),
            ca_certificate: cluster.ca_certificate(),
        };
        println!("{}", serde_json::to_string(&started)?);
        // Run until the parent process is gone.
        let _ =
            tokio::task::spawn_blocking(|| std::io::stdin().lock().read_to_end(&mut Vec::new()))
                .await;
        anyhow::Ok(())
    })
}

/// A member in a process of its own.
pub(crate) struct Member {
    pub(crate) name: String,
    directory: PathBuf,
    child: Child,
    started: Started,
    extras: Extras,
}

impl Member {
    pub(crate) fn start(
        directory: &Path,
        listen: SocketAddr,
        join: Option<(String, String)>,
        extras: &Extras,
    ) -> anyhow::Result<Self> {
        Self::start_by(
            Command::new(std::env::current_exe()?),
            directory,
            listen,
            join,
            extras,
        )
    }

    /// Starts a member with a custom command that runs the bench binary.
    pub(crate) fn start_by(
        mut program: Command,
        directory: &Path,
        listen: SocketAddr,
        join: Option<(String, String)>,
        extras: &Extras,
    ) -> anyhow::Result<Self> {
        let mut child = program
            .arg(ARGUMENT)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("cannot start a member")?;
        // The name comes from the port, which is unique on this machine.
        let name = format!("bench-{}", listen.port());
        let order = Order {
            name: name.clone(),
            directory: directory.to_owned(),
            listen,
            join,
            extras: extras.clone(),
        };
        let mut text = serde_json::to_vec(&order)?;
        text.push(b'\n');
        child
            .stdin
            .as_mut()
            .context("stdin is piped")?
            .write_all(&text)?;
        let mut line = String::new();
        BufReader::new(child.stdout.as_mut().context("stdout is piped")?).read_line(&mut line)?;
        let started = serde_json::from_str(&line).context("a member did not start")?;
        Ok(Self {
            name,
            directory: directory.to_owned(),
            child,
            started,
            extras: extras.clone(),
        })
    }

    pub(crate) fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Restarts the member and waits until it has caught up.
    pub(crate) fn start_again(&mut self) -> anyhow::Result<()> {
        *self = Self::start(
            &self.directory.clone(),
            self.started.address,
            None,
            &self.extras.clone(),
        )?;
        Ok(())
    }

    /// Returns the CPU time that the member has used.
    pub(crate) fn cpu(&self) -> anyhow::Result<Duration> {
        process_cpu(self.child.id())
    }

    /// Returns the member's resident memory, in bytes.
    pub(crate) fn resident(&self) -> anyhow::Result<u64> {
        process_memory(self.child.id())
    }

    /// The address and token for joining this member's cluster.
    pub(crate) async fn join_credentials(&self) -> anyhow::Result<(String, String)> {
        let made = self
            .api()
            .json("POST", "/coracle/v1/tokens", &json!({}))
            .await?;
        let token = made["token"].as_str().context("there is a token")?;
        Ok((self.started.address.to_string(), token.to_owned()))
    }

    pub(crate) fn api(&self) -> Api {
        let Started {
            address,
            token,
            ca_certificate,
        } = self.started.clone();
        Api {
            address,
            token,
            ca_certificate,
        }
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.kill();
    }
}

/// The parts of this bench; `members` selects all.
pub const PARTS: [&str; 3] = ["members-idle", "members-catch-up", "members-failover"];

/// Runs the selected parts.
pub async fn measure(report: &mut Report, wanted: impl Fn(&str) -> bool) -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let mut members = three(directory.path(), &<[Extras; 3]>::default()).await?;
    if wanted("members-idle") {
        idle(report, &members).await?;
    }
    if wanted("members-catch-up") {
        catch_up(report, &mut members).await?;
    } else if wanted("members-failover") {
        let leader = leader(&members).await?;
        load::run(&members[leader].api(), "there", 64, OBJECTS).await?;
    }
    if wanted("members-failover") {
        failover(report, &mut members).await?;
    }
    Ok(())
}

/// Measures the writes of the binary in `CORACLE_BENCH_PROGRAM`, beside etcd's.
///
/// The two take turns, because the speed of the machine and of its disk drifts within seconds.
pub async fn writes(report: &mut Report) -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let members = Node::three(directory.path()).await?;
    let leader = until("there is a leader", async || {
        leader_known_to(&members[0].api).await
    })
    .await?;
    let etcd = crate::peers::etcd::three(directory.path()).await?;
    for (clients, writes) in [(1, 200), (64, 3_000)] {
        let mut ours = Vec::new();
        let mut theirs = Vec::new();
        for turn in 0..TURNS {
            let name = format!("bench-{clients}-{turn}");
            ours.push(load::run(&members[leader].api, &name, clients, writes).await?);
            theirs.push(load::run(&etcd.leader, &name, clients, writes).await?);
        }
        compare(
            report,
            clients,
            &Measured::total(ours),
            &Measured::total(theirs),
        );
    }
    Ok(())
}

fn compare(report: &mut Report, clients: usize, ours: &Measured, theirs: &Measured) {
    let what = format!("writes of 1 KiB, fsync, 3 members, {clients} clients");
    report.figure(&what, ours.rate, "/s", Target::None);
    report.figure("  three members of etcd", theirs.rate, "/s", Target::None);
    report.figure("  ratio", ours.rate / theirs.rate, "", Target::AtLeast(1.0));
    report.time("  median", ours.quantile(0.5), Target::None);
    report.time("  99 % within", ours.quantile(0.99), Target::None);
    report.time(
        "  99 % of etcd's within",
        theirs.quantile(0.99),
        Target::None,
    );
    let ratio = ours.quantile(0.99).as_secs_f64() / theirs.quantile(0.99).as_secs_f64();
    report.figure("  ratio", ratio, "", Target::AtMost(1.0));
}

pub(crate) async fn three(directory: &Path, extras: &[Extras; 3]) -> anyhow::Result<Vec<Member>> {
    let members = joined(directory, extras).await?;
    until_voters(&members[0].api(), members.len()).await?;
    Ok(members)
}

/// Starts one member per process, and joins them all to the first.
pub(crate) async fn joined(directory: &Path, extras: &[Extras]) -> anyhow::Result<Vec<Member>> {
    let mut members: Vec<Member> = Vec::new();
    let mut door = None;
    for (number, extras) in extras.iter().enumerate() {
        let member = Member::start(
            &directory.join(number.to_string()),
            free_address()?,
            door.clone(),
            extras,
        )?;
        if door.is_none() {
            door = Some(member.join_credentials().await?);
        }
        members.push(member);
    }
    Ok(members)
}

/// Returns the index of the leader among the running members.
pub(crate) async fn leader(members: &[Member]) -> anyhow::Result<usize> {
    let deadline = Instant::now() + TIMEOUT;
    while Instant::now() < deadline {
        for member in members {
            if let Some(leader) = leader_known_to(&member.api()).await {
                return Ok(leader);
            }
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    bail!("there is no leader")
}

/// Returns the leader's index in the order of joining.
pub(crate) async fn leader_known_to(api: &Api) -> Option<usize> {
    let list = api
        .json("GET", "/coracle/v1/members", &Value::Null)
        .await
        .ok()?;
    let mut rows = list["members"].as_array()?.iter();
    let leader = rows.find(|row| row["status"]["role"] == "Leader")?;
    Some(leader["id"].as_u64()? as usize - 1)
}

/// Measures one idle minute.
async fn idle(report: &mut Report, members: &[Member]) -> anyhow::Result<()> {
    tokio::time::sleep(Duration::from_secs(5)).await;
    let used = |member: &Member| -> anyhow::Result<(f64, u64)> {
        let io = std::fs::read_to_string(format!("/proc/{}/io", member.child.id()))?;
        let written = io
            .lines()
            .find_map(|line| line.strip_prefix("write_bytes: "))
            .unwrap_or("0")
            .parse()?;
        Ok((member.cpu()?.as_secs_f64(), written))
    };
    let before = members
        .iter()
        .map(used)
        .collect::<anyhow::Result<Vec<_>>>()?;
    tokio::time::sleep(IDLE).await;
    let after = members
        .iter()
        .map(used)
        .collect::<anyhow::Result<Vec<_>>>()?;
    let mut most = 0.0_f64;
    let mut written = 0;
    for ((cpu, bytes), (cpu_before, bytes_before)) in after.into_iter().zip(before) {
        most = most.max((cpu - cpu_before) / IDLE.as_secs_f64());
        written += bytes - bytes_before;
    }
    report.figure(
        "an idle cluster for a minute: CPU of the busiest member",
        most * 100.0,
        "%",
        Target::AtMost(1.0),
    );
    report.figure(
        "  written to the disk by all",
        written as f64,
        "bytes",
        Target::AtMost(0.0),
    );
    Ok(())
}

/// Measures how fast a follower catches up after missing many writes.
async fn catch_up(report: &mut Report, members: &mut [Member]) -> anyhow::Result<()> {
    let leader = leader(members).await?;
    let behind = (leader + 1) % members.len();
    members[behind].kill();
    let measured = load::run(&members[leader].api(), "missed", 64, OBJECTS).await?;
    report.figure(
        "writes of 1 KiB while one of three is down, 64 clients",
        measured.rate,
        "/s",
        Target::None,
    );
    let started = Instant::now();
    members[behind].start_again()?;
    let what = format!("a follower that was down for {OBJECTS} writes has caught up");
    report.figure(
        &what,
        started.elapsed().as_secs_f64(),
        "s",
        Target::AtMost(5.0),
    );
    Ok(())
}

/// Repeatedly measures the time from killing the leader to the next successful write.
async fn failover(report: &mut Report, members: &mut [Member]) -> anyhow::Result<()> {
    let mut times = Vec::new();
    for kill in 0..KILLS {
        times.push(kill_leader(members, kill).await?);
    }
    let measured = Measured::new(0.0, times);
    let count = members[0]
        .api()
        .json("GET", &format!("{CONFIG_MAPS}?limit=1"), &Value::Null)
        .await?;
    let left = count["metadata"]["remainingItemCount"]
        .as_u64()
        .unwrap_or(0);
    report.figure(
        "objects in the store",
        left as f64,
        "",
        Target::AtLeast(OBJECTS as f64),
    );
    report.time(
        "a leader is killed, the next write is answered: median",
        measured.quantile(0.5),
        Target::None,
    );
    report.time(
        "  99 % within",
        measured.quantile(0.99),
        Target::AtMost(500.0),
    );
    Ok(())
}

/// Kills and restarts the leader. Returns the time from the kill to the next successful write.
pub(crate) async fn kill_leader(members: &mut [Member], kill: usize) -> anyhow::Result<Duration> {
    let lost = leader(members).await?;
    let asked = (lost + 1) % members.len();
    let api = members[asked].api();
    let mut connection = api.connect().await?;
    connection.create(&format!("before-{kill}")).await?;
    let started = Instant::now();
    members[lost].kill();
    for attempt in 0.. {
        ensure!(
            started.elapsed() < TIMEOUT,
            "there is no leader after {kill} kills"
        );
        let name = format!("after-{kill}-{attempt}");
        let written = tokio::time::timeout(Duration::from_secs(2), connection.create(&name)).await;
        match written {
            Ok(Ok(())) => break,
            _ => connection = api.connect().await?,
        }
    }
    let time = started.elapsed();
    members[lost].start_again()?;
    Ok(time)
}

pub(crate) fn free_address() -> anyhow::Result<SocketAddr> {
    Ok(TcpListener::bind(("127.0.0.1", 0))?.local_addr()?)
}
