//! A cluster in a process of its own, for tests of the program: its output, its exit, and its
//! leftovers.

use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::ops::Deref;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};

use super::address::Address;
use super::eventually;
use super::user::{User, program};

/// How a cluster is started.
#[derive(Clone, Debug, Default)]
pub(crate) struct Options<'a> {
    /// More arguments of `coracle up`.
    pub(crate) arguments: &'a [&'a str],
    /// Nothing on the disk.
    pub(crate) memory: bool,
    /// The initial contents of the kubeconfig.
    pub(crate) kubeconfig: Option<&'a str>,
}

/// A running cluster, stopped with the value. Its user has its files.
pub(crate) struct Cluster {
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
    /// A cluster that keeps its state on the disk.
    #[track_caller]
    pub(crate) fn up() -> Self {
        Self::with(&Options::default())
    }

    #[track_caller]
    pub(crate) fn with(options: &Options<'_>) -> Self {
        let mut cluster = Self::elsewhere();
        cluster.memory = options.memory;
        if let Some(kubeconfig) = options.kubeconfig {
            cluster.write("kubeconfig", kubeconfig);
        }
        let listen = cluster.address.any_port();
        cluster.start(&[&["--listen", &listen], options.arguments].concat());
        cluster
    }

    /// A place for a cluster's or a member's files; its process is started by the test.
    #[track_caller]
    pub(crate) fn elsewhere() -> Self {
        Self {
            user: User::new(),
            address: Address::claim(),
            process: None,
            memory: false,
        }
    }

    /// The same place for a cluster that keeps nothing.
    pub(crate) fn in_memory(mut self) -> Self {
        self.memory = true;
        self
    }

    /// A process of its own that joins the cluster of this one.
    #[track_caller]
    pub(crate) fn joined(&self, token: &str, arguments: &[&str]) -> Self {
        let mut member = Self::elsewhere();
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

    /// Starts the process (again), at the address that it had last unless the arguments name one,
    /// and waits until it says that all is up.
    #[track_caller]
    pub(crate) fn start(&mut self, arguments: &[&str]) {
        let program = program(self.directory());
        self.run_program(program, &[&["up"], arguments].concat());
    }

    /// Starts a program with these arguments and this cluster's files, and waits until it says that
    /// all is up.
    #[track_caller]
    pub(crate) fn run_program(&mut self, program: Command, arguments: &[&str]) {
        self.begin(program, arguments);
        self.until_up();
    }

    /// The same without waiting.
    #[track_caller]
    pub(crate) fn begin(&mut self, mut command: Command, arguments: &[&str]) {
        assert!(self.process.is_none(), "the cluster runs already");
        command.args(arguments);
        // A test must not depend on whether the machine has Docker.
        if matches!(arguments.first(), Some(&("up" | "join"))) && !arguments.contains(&"--docker") {
            command.args(["--docker", "off"]);
        }
        if matches!(arguments.first(), Some(&("up" | "join")))
            && !arguments.contains(&"--host-network")
        {
            command.args(["--host-network", "off"]);
        }
        command.arg("--kubeconfig").arg(self.kubeconfig());
        if self.memory {
            command.arg("--memory");
        } else {
            command.arg("--data-dir").arg(self.data_dir());
        }
        let file =
            |name: &str| File::create(self.path(name)).expect("a file for the output is made");
        command
            .stdin(Stdio::null())
            .stdout(file("stdout"))
            .stderr(file("stderr"));
        self.process = Some(command.spawn().expect("the program starts"));
        self.user.forget();
    }

    /// Waits until the process says that all is up.
    #[track_caller]
    pub(crate) fn until_up(&mut self) {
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
    pub(crate) fn output(&self) -> String {
        ["stdout", "stderr"]
            .map(|name| fs::read_to_string(self.path(name)).unwrap_or_default())
            .concat()
    }

    pub(crate) fn data_dir(&self) -> PathBuf {
        self.path("data")
    }

    /// The address that the cluster listens at, and opens node ports at: no other test has it.
    pub(crate) fn ip(&self) -> Ipv4Addr {
        self.address.ip
    }

    /// Its process id.
    pub(crate) fn pid(&self) -> u32 {
        self.process.as_ref().expect("the cluster runs").id()
    }

    /// Bytes of the process that are in memory, where the system says so.
    pub(crate) fn resident_memory(&self) -> Option<u64> {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid())).ok()?;
        let line = status
            .lines()
            .find_map(|line| line.strip_prefix("VmRSS:"))?;
        let kibibytes: u64 = line.trim().trim_end_matches(" kB").parse().ok()?;
        Some(kibibytes << 10)
    }

    /// Sends the process a signal (`INT`, `KILL`) and waits for its end.
    #[track_caller]
    pub(crate) fn signal(&mut self, signal: &str) -> ExitStatus {
        self.tell(signal);
        self.ended()
    }

    /// Sends the process a signal that does not end it (`STOP`, `CONT`).
    #[track_caller]
    pub(crate) fn tell(&self, signal: &str) {
        let sent = Command::new("kill")
            .arg(format!("-{signal}"))
            .arg(self.pid().to_string())
            .status();
        assert!(sent.expect("there is a program `kill`").success());
    }

    /// Waits for the end of a process that something else has stopped.
    #[track_caller]
    pub(crate) fn ended(&mut self) -> ExitStatus {
        // A process that does not end is still ours to stop.
        assert!(self.process.is_some(), "the cluster runs");
        eventually("the process has ended", || {
            self.has_ended().ok_or("it still runs")
        })
    }

    /// How the process ended, once it has; then it can be started again.
    #[track_caller]
    pub(crate) fn has_ended(&mut self) -> Option<ExitStatus> {
        let status = self
            .process
            .as_mut()?
            .try_wait()
            .expect("a child can be waited for")?;
        self.process = None;
        Some(status)
    }

    /// Ends the process, if it runs.
    pub(crate) fn kill(&mut self) {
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
