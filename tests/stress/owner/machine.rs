//! One of the owner's machines: a home directory, a loopback address, and the processes there.

use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, getpid, kill_process};
use serde_json::Value;
use tokio::runtime::Builder;
use tokio::signal::unix::{SignalKind, signal};

use super::failure::{Kind, Result};
use crate::harness::{Address, DOCKER_HOST, Docker, Http};

/// The port of the API. It is not the default one, on which a real cluster may listen everywhere.
const PORT: u16 = 16_443;
/// The home directory, as a process that starts in it can name it. A backup records the path of its
/// key, and that path must not lead another machine to the file.
const HOME: &str = "/proc/self/cwd";
const POLL: Duration = Duration::from_millis(10);

/// Makes Ctrl-C work on child processes. A shell's background job ignores SIGINT, and its children
/// inherit that unless it has a handler.
pub(super) fn handle_ctrl_c() {
    let runtime = Builder::new_current_thread().enable_all().build();
    let runtime = runtime.expect("a runtime starts");
    let signals = runtime.block_on(async { signal(SignalKind::interrupt()) });
    let mut signals = signals.expect("a handler can be installed");
    std::thread::spawn(move || {
        runtime.block_on(signals.recv());
        kill_process(getpid(), Signal::TERM)
    });
}

/// A child process, which is killed on drop.
pub(super) struct Process {
    child: Child,
    output: PathBuf,
}

impl Process {
    /// Its standard output and standard error so far.
    pub(super) fn output(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.output).expect("the file exists")).into_owned()
    }

    pub(super) fn status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().expect("a child can be waited for")
    }

    /// Returns the exit status, unless the process still runs after this time.
    pub(super) fn wait(&mut self, limit: Duration) -> Option<ExitStatus> {
        let deadline = Instant::now() + limit;
        while self.status().is_none() && Instant::now() < deadline {
            std::thread::sleep(POLL);
        }
        self.status()
    }

    pub(super) fn signal(&mut self, signal: Signal) {
        if self.status().is_none() {
            kill_process(Pid::from_child(&self.child), signal).expect("a child can be signalled");
        }
    }

    /// Whether it is a member that has finished starting.
    pub(super) fn is_up(&self) -> bool {
        self.output().contains("Press Ctrl-C to stop.")
    }

    /// Whether it is a member that has started as far as it can without the others.
    pub(super) fn is_up_or_waiting(&self) -> bool {
        self.is_up() || self.output().contains("Waiting for the other members")
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// An API client, and the text of the kubeconfig that it was made from.
struct Client {
    http: Http,
    kubeconfig: String,
}

pub(super) struct Machine {
    /// That of its member and node. It is unique, because all sequences share one Engine.
    pub(super) name: &'static str,
    pub(super) home: PathBuf,
    /// The data directory, relative to the home directory.
    pub(super) data_dir: String,
    pub(super) is_member: bool,
    pub(super) votes: bool,
    /// Whether its member is being removed, and so may exit at any time.
    pub(super) is_leaving: bool,
    /// Whether its member was killed, and has not been started since.
    pub(super) was_killed: bool,
    /// The member's process, while it is meant to run.
    pub(super) process: Option<Process>,
    /// Declared after the process, so that it removes the containers once nothing starts any.
    docker: Docker,
    program: PathBuf,
    address: Address,
    client: Option<Client>,
    processes_started: usize,
}

impl Machine {
    pub(super) fn new(label: &str, parent: &Path, program: &Path) -> Self {
        let home = parent.join(label);
        let mut docker = Docker::without_image(DOCKER_HOST);
        docker.node = docker.node.replace("docker", label);
        fs::create_dir_all(home.join("output")).expect("a directory is created");
        Self {
            name: docker.node.clone().leak(),
            home,
            data_dir: "data".to_owned(),
            is_member: false,
            votes: false,
            is_leaving: false,

            was_killed: false,
            process: None,
            docker,
            program: program.to_owned(),
            address: Address::claim(),
            client: None,
            processes_started: 0,
        }
    }

    /// Records that the machine no longer belongs to the cluster, and removes the containers that
    /// a killed member has left there.
    pub(super) fn leave(&mut self) {
        self.docker.clear();
        self.is_member = false;
        self.is_leaving = false;
        self.votes = false;
        self.was_killed = false;
    }

    pub(super) fn ip(&self) -> Ipv4Addr {
        self.address.ip
    }

    pub(super) fn api_address(&self) -> String {
        format!("{}:{PORT}", self.ip())
    }

    pub(super) fn kubeconfig(&self) -> PathBuf {
        self.home.join("kubeconfig")
    }

    pub(super) fn data_path(&self) -> PathBuf {
        self.home.join(&self.data_dir)
    }

    /// The names in `volumes` of the data directory.
    pub(super) fn volumes(&self) -> Vec<String> {
        let entries = fs::read_dir(self.data_path().join("volumes"));
        let entries = entries.into_iter().flatten().flatten();
        entries
            .map(|entry| entry.file_name().to_string_lossy().into_owned())
            .collect()
    }

    /// The command line that runs the member. `verb` is `up`, or `join` with its arguments.
    pub(super) fn start_line(&self, verb: &str) -> String {
        format!(
            "coracle {verb} --data-dir {} --name {} --listen {} --docker {} --host-network off",
            self.data_dir,
            self.name,
            self.api_address(),
            self.docker.socket()
        )
    }

    /// Starts a command line in the home directory. It is split at spaces.
    pub(super) fn spawn(&mut self, line: &str) -> Process {
        let mut words = line.split_whitespace();
        let mut command = match words.next().expect("the line names a program") {
            "coracle" => Command::new(&self.program),
            other => Command::new(other),
        };
        self.processes_started += 1;
        let output = self.home.join(format!("output/{}", self.processes_started));
        let file = File::create(&output).expect("the output file is created");
        let inherited =
            std::env::vars_os().filter(|(name, _)| name == "PATH" || name == "RUST_LOG");
        command
            .args(words)
            .current_dir(&self.home)
            .env_clear()
            .envs(inherited)
            .env("HOME", HOME)
            .env("DBUS_SYSTEM_BUS_ADDRESS", "unix:path=/absent")
            .env("KUBECONFIG", self.kubeconfig())
            .stdin(Stdio::null())
            .stdout(file.try_clone().expect("a file can be shared"))
            .stderr(file);
        let child = command.spawn().expect("the program starts");
        Process { child, output }
    }

    /// Reads from the API of this machine's member, which must be up.
    pub(super) fn get(&mut self, path: &str) -> Result<Value> {
        let name = self.name;
        let failure = |cause: String| Kind::Stuck.because(format!("GET {path} on {name}: {cause}"));
        let file = self.kubeconfig();
        let kubeconfig = fs::read_to_string(&file).unwrap_or_default();
        if !kubeconfig.contains(&self.api_address()) {
            return Err(failure("the kubeconfig lacks the member".to_owned()));
        }
        // The member rewrites the file when the keys change.
        self.client.take_if(|it| it.kubeconfig != kubeconfig);
        let client = self.client.get_or_insert_with(|| Client {
            http: Http::without_retries(&file),
            kubeconfig,
        });
        match client.http.send("GET", path, "", Vec::new()) {
            Ok(response) if response.code == 200 => Ok(response.json()),
            other => Err(failure(format!("{other:?}"))),
        }
    }
}
