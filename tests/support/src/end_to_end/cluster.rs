//! A cluster in its own process, for tests of the binary: its output, its exit, and what it leaves
//! behind.

use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::ops::Deref;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};

use super::address::Address;
use super::eventually;
use super::hosts::Hosts;
use super::logind::{BUS_VARIABLE, bus_in};
use super::user::{User, program};

/// How a cluster is started.
#[derive(Clone, Debug, Default)]
pub struct Options<'a> {
    /// Additional arguments for `coracle up`.
    pub arguments: &'a [&'a str],
    /// Whether to keep the state in memory only.
    pub memory: bool,
    /// The initial contents of the kubeconfig.
    pub kubeconfig: Option<&'a str>,
}

/// A running cluster, which is stopped on drop. Its files belong to its user.
pub struct Cluster {
    user: User,
    address: Address,
    process: Option<Child>,
    memory: bool,
}

impl Deref for Cluster {
    type Target = User;

    fn deref(&self) -> &User {
        &self.user
    }
}

impl Cluster {
    /// Starts a cluster that keeps its state on disk.
    #[track_caller]
    pub fn up() -> Self {
        Self::with(&Options::default())
    }

    #[track_caller]
    pub fn with(options: &Options<'_>) -> Self {
        let mut cluster = Self::not_started();
        cluster.memory = options.memory;
        if let Some(kubeconfig) = options.kubeconfig {
            cluster.write("kubeconfig", kubeconfig);
        }
        let listen = cluster.address.any_port();
        cluster.start(&[&["--listen", &listen], options.arguments].concat());
        cluster
    }

    /// Creates a place for the files of a cluster or member. The test starts the process itself.
    #[track_caller]
    pub fn not_started() -> Self {
        Self {
            user: User::new(),
            address: Address::claim(),
            process: None,
            memory: false,
        }
    }

    /// Makes this an in-memory cluster.
    pub fn in_memory(mut self) -> Self {
        self.memory = true;
        self
    }

    /// Starts another process that joins this cluster.
    #[track_caller]
    pub fn joined(&self, token: &str, arguments: &[&str]) -> Self {
        let mut member = Self::not_started();
        let address = self.address();
        let listen = member.address.any_port();
        let all = [
            &["join", &address, "--token", token, "--listen", &listen],
            arguments,
        ]
        .concat();
        member.run_program(program(member.directory()), &all);
        member
    }

    /// Starts or restarts the process, and waits until it reports that it is up. It keeps its
    /// previous address unless the arguments name one.
    #[track_caller]
    pub fn start(&mut self, arguments: &[&str]) {
        let program = program(self.directory());
        self.run_program(program, &[&["up"], arguments].concat());
    }

    /// Starts a program with these arguments and this cluster's files, and waits until it reports
    /// that it is up.
    #[track_caller]
    pub fn run_program(&mut self, program: Command, arguments: &[&str]) {
        self.begin(program, arguments);
        self.until_up();
    }

    /// Starts a program without waiting for it. It has a user's defaults, except for those that
    /// tests cannot share. `design/testing.md` lists them.
    #[track_caller]
    pub fn begin(&mut self, mut command: Command, arguments: &[&str]) {
        assert!(self.process.is_none(), "the cluster is already running");
        command.args(arguments);
        command.env(BUS_VARIABLE, bus_in(self.directory()));
        if matches!(arguments.first(), Some(&("up" | "join"))) {
            // By default, every member would use the machine's one Engine, if it has one. A test
            // that wants it must declare that, so that it behaves alike on every machine.
            if !arguments.contains(&"--docker") {
                command.args(["--docker", "off"]);
            }
            // Only one process in a network namespace can route the cluster's addresses. In the
            // machine's own, it would also take the connections to other tests' containers.
            if !arguments.contains(&"--host-network") && !Hosts::is_on_a_host(&command) {
                command.args(["--host-network", "off"]);
            }
        }
        command.arg("--kubeconfig").arg(self.kubeconfig());
        if self.memory {
            command.arg("--memory");
        } else {
            command.arg("--data-dir").arg(self.data_dir());
        }
        let file = |name: &str| File::create(self.path(name)).expect("the output file is created");
        command
            .stdin(Stdio::null())
            .stdout(file("stdout"))
            .stderr(file("stderr"));
        self.process = Some(command.spawn().expect("the program starts"));
        self.user.forget();
    }

    /// Waits until the process reports that it is up.
    #[track_caller]
    pub fn until_up(&mut self) {
        eventually("the cluster is up", || {
            let child = self.process.as_mut().expect("it was started");
            let ended = child.try_wait().expect("a child can be waited for");
            if let Some(status) = ended {
                panic!("the cluster stopped at once ({status}):\n{}", self.output());
            }
            if self.output().contains("Press Ctrl-C to stop.") {
                Ok(())
            } else {
                Err(self.output())
            }
        });
    }

    /// The process's output so far, standard output first.
    pub fn output(&self) -> String {
        ["stdout", "stderr"]
            .map(|name| fs::read_to_string(self.path(name)).unwrap_or_default())
            .concat()
    }

    pub fn data_dir(&self) -> PathBuf {
        self.path("data")
    }

    /// Returns the address of the cluster's API and node ports, which no other test uses.
    pub fn ip(&self) -> Ipv4Addr {
        self.address.ip
    }

    pub fn pid(&self) -> u32 {
        self.process.as_ref().expect("the cluster runs").id()
    }

    /// Returns the process's resident memory in bytes, if the OS reports it.
    pub fn resident_memory(&self) -> Option<u64> {
        self.memory_in("VmRSS:")
    }

    /// Returns the most that [`Self::resident_memory`] has been.
    pub fn peak_memory(&self) -> Option<u64> {
        self.memory_in("VmHWM:")
    }

    fn memory_in(&self, label: &str) -> Option<u64> {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid())).ok()?;
        let line = status.lines().find_map(|line| line.strip_prefix(label))?;
        let kibibytes: u64 = line.trim().trim_end_matches(" kB").parse().ok()?;
        Some(kibibytes << 10)
    }

    /// Sends the process a signal such as `INT` or `KILL`, and waits for it to exit.
    #[track_caller]
    pub fn signal(&mut self, signal: &str) -> ExitStatus {
        self.send_signal(signal);
        self.wait_for_exit()
    }

    /// Sends the process a signal that does not terminate it, such as `STOP` or `CONT`.
    #[track_caller]
    pub fn send_signal(&self, signal: &str) {
        let sent = Command::new("kill")
            .arg(format!("-{signal}"))
            .arg(self.pid().to_string())
            .status();
        assert!(sent.expect("`kill` is installed").success());
    }

    /// Waits for the process to exit after something else has stopped it.
    #[track_caller]
    pub fn wait_for_exit(&mut self) -> ExitStatus {
        // Keep the process handle, so that we can still kill it if it never exits.
        assert!(self.process.is_some(), "the cluster runs");
        eventually("the process has exited", || {
            self.has_exited().ok_or("it still runs")
        })
    }

    /// Returns the exit status if the process has exited, after which it can be started again.
    #[track_caller]
    pub fn has_exited(&mut self) -> Option<ExitStatus> {
        let status = self
            .process
            .as_mut()?
            .try_wait()
            .expect("a child can be waited for")?;
        self.process = None;
        Some(status)
    }

    /// Kills the process if it is running.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.process.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            use std::io::Write as _;
            let _ = writeln!(
                std::io::stderr(),
                "the cluster's output:\n{}",
                self.output()
            );
        }
    }
}
