//! Runs a given `coracle` binary as a cluster, so that a released binary can be measured. It
//! needs kubectl.

use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use serde_json::Value;
use tokio::time::sleep;

use crate::load::Api;
use crate::report::process_cpu;

/// The variable that names the measured binary.
pub(crate) const MEASURED: &str = "CORACLE_BENCH_PROGRAM";
/// The variable that names an earlier binary, for the rows that have no other peer.
pub(crate) const EARLIER: &str = "CORACLE_BENCH_EARLIER";
const TIMEOUT: Duration = Duration::from_mins(10);
const POLL: Duration = Duration::from_millis(20);

/// The binary that a variable names.
pub(crate) fn named(variable: &str) -> anyhow::Result<PathBuf> {
    let program = std::env::var_os(variable).map(PathBuf::from);
    program.with_context(|| format!("set {variable} to the absolute path of a binary `coracle`"))
}

pub(crate) fn output(command: &mut Command) -> anyhow::Result<String> {
    let ran = command
        .output()
        .with_context(|| format!("cannot run {command:?}"))?;
    ensure!(
        ran.status.success(),
        "{command:?}: {}",
        String::from_utf8_lossy(&ran.stderr)
    );
    Ok(String::from_utf8(ran.stdout)?)
}

/// A process that is killed on drop.
pub(crate) struct Process(pub(crate) Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = (self.0.kill(), self.0.wait());
    }
}

pub(crate) async fn until<T>(
    what: &str,
    mut look: impl AsyncFnMut() -> Option<T>,
) -> anyhow::Result<T> {
    let started = Instant::now();
    loop {
        if let Some(found) = look().await {
            return Ok(found);
        }
        ensure!(
            started.elapsed() < TIMEOUT,
            "timed out waiting until {what}"
        );
        sleep(POLL).await;
    }
}

/// Waits until a cluster has this many voters.
pub(crate) async fn until_voters(api: &Api, count: usize) -> anyhow::Result<()> {
    until("the members are voters", async || {
        let list = api
            .json("GET", "/coracle/v1/members", &Value::Null)
            .await
            .ok()?;
        let voters = list["members"][0]["status"]["membership"]["voters"].as_array()?;
        (voters.len() == count).then_some(())
    })
    .await
}

/// Returns the name of the member with this index in [`Node::three`].
pub(crate) fn member_name(number: usize) -> String {
    format!("bench-{number}")
}

pub(crate) fn command(program: &Path, dir: &Path) -> Command {
    let mut command = Command::new(program);
    command
        .env("HOME", dir)
        .env("KUBECONFIG", dir.join("kubeconfig"));
    command
}

/// A running member, which is killed on drop.
pub(crate) struct Node {
    process: Process,
    program: PathBuf,
    pub(crate) api: Api,
    /// The home directory, which contains the data directory `data`.
    pub(crate) dir: PathBuf,
}

impl Node {
    /// Runs `up` with further arguments, and waits until the nodes are ready.
    pub(crate) async fn up(program: &Path, dir: &Path, arguments: &[&str]) -> anyhow::Result<Self> {
        let arguments = [&["up"], arguments].concat();
        Self::start(program, dir, Ipv4Addr::LOCALHOST, &arguments).await
    }

    /// Starts three voters of the measured binary, each on its own address.
    pub(crate) async fn three(dir: &Path) -> anyhow::Result<Vec<Self>> {
        Self::three_of(&named(MEASURED)?, dir).await
    }

    pub(crate) async fn three_of(program: &Path, dir: &Path) -> anyhow::Result<Vec<Self>> {
        let start = async |number: usize, arguments: &[&str]| {
            let name = member_name(number);
            let home = dir.join(&name);
            std::fs::create_dir(&home)?;
            let ip = Ipv4Addr::new(127, 0, 1, 1 + number as u8);
            let arguments = [arguments, &["--name", &name]].concat();
            Self::start(program, &home, ip, &arguments).await
        };
        let mut members = vec![start(0, &["up"]).await?];
        let address = members[0].api.address.to_string();
        let token = output(members[0].command().args(["token", "create"]))?;
        for number in 1..3 {
            members.push(start(number, &["join", &address, "--token", token.trim()]).await?);
        }
        until_voters(&members[0].api, members.len()).await?;
        Ok(members)
    }

    async fn start(
        program: &Path,
        dir: &Path,
        ip: Ipv4Addr,
        arguments: &[&str],
    ) -> anyhow::Result<Self> {
        let address = TcpListener::bind((ip, 0))?.local_addr()?;
        let mut up = command(program, dir);
        up.args(arguments).args(["--listen", &address.to_string()]);
        if !arguments.contains(&"--host-network") {
            up.args(["--host-network", "off"]);
        }
        if !arguments.contains(&"--docker") {
            up.args(["--docker", "off"]);
        }
        if !arguments.contains(&"--memory") {
            up.arg("--data-dir").arg(dir.join("data"));
        }
        let process = Process(up.stdout(Stdio::null()).spawn()?);
        let kubeconfig = dir.join("kubeconfig");
        until("the cluster is up", async || {
            kubeconfig.exists().then_some(())
        })
        .await?;
        let kubectl = |arguments: &[&str]| {
            output(
                Command::new("kubectl")
                    .env("HOME", dir)
                    .env("KUBECONFIG", &kubeconfig)
                    .args(arguments),
            )
        };
        let setting = |template: &str| {
            kubectl(&[
                "config",
                "view",
                "--raw",
                "-o",
                "go-template",
                "--template",
                template,
            ])
        };
        let token = setting("{{(index .users 0).user.token}}")?;
        let ca_certificate = setting(
            r#"{{index (index .clusters 0).cluster "certificate-authority-data" | base64decode}}"#,
        )?;
        let ready = [
            "get",
            "nodes",
            "-o",
            r#"jsonpath={range .items[*]}[{.status.conditions[?(@.type=="Ready")].status}]{end}"#,
        ];
        let are_ready =
            |states: &String| !states.is_empty() && states.replace("[True]", "").is_empty();
        until("the nodes are ready", async || {
            kubectl(&ready).ok().filter(are_ready)
        })
        .await?;
        Ok(Self {
            process,
            program: program.to_owned(),
            api: Api {
                address,
                token,
                ca_certificate,
            },
            dir: dir.to_owned(),
        })
    }

    /// Stops the member in order, so that it removes its containers and its rules.
    pub(crate) fn stop(mut self) -> anyhow::Result<()> {
        output(Command::new("kill").args(["-INT", &self.pid().to_string()]))?;
        self.process.0.wait()?;
        Ok(())
    }

    pub(crate) fn pid(&self) -> u32 {
        self.process.0.id()
    }

    /// Returns the CPU time that the process has used.
    pub(crate) fn cpu(&self) -> anyhow::Result<Duration> {
        process_cpu(self.pid())
    }

    /// Returns the CPU time of the process, and then that of each of its children.
    fn cpu_with_children(&self) -> anyhow::Result<Vec<Duration>> {
        let pid = self.pid().to_string();
        // The exit code is ignored, because pgrep fails if there are no children.
        let children = Command::new("pgrep").args(["-P", &pid]).output();
        let children = String::from_utf8(children.context("cannot run pgrep")?.stdout)?;
        let mut times = vec![self.cpu()?];
        for child in children.lines() {
            // A child may have exited since it was listed.
            times.push(process_cpu(child.parse()?).unwrap_or_default());
        }
        Ok(times)
    }

    /// Waits until neither the process nor a child has used a CPU tick for half a second. The
    /// children count because large images are compiled in them.
    pub(crate) async fn until_idle(&self) -> anyhow::Result<()> {
        let is_idle = async || {
            let before = self.cpu_with_children()?;
            sleep(Duration::from_millis(500)).await;
            anyhow::Ok(self.cpu_with_children()? == before)
        };
        let started = Instant::now();
        while !is_idle().await? {
            ensure!(
                started.elapsed() < TIMEOUT,
                "timed out waiting until the node is idle"
            );
        }
        Ok(())
    }

    /// Returns a command that runs the binary as a client of this cluster.
    pub(crate) fn command(&self) -> Command {
        command(&self.program, &self.dir)
    }
}
