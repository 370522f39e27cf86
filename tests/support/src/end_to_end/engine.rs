//! Private Docker Engines. A test can restart its own and count its objects without affecting other
//! tests.

use std::process::{Child, Command, Stdio};
use std::time::Duration;

use super::docker::{HOST, busybox};
use super::eventually;
use super::kubectl::{finish, finish_within};

/// A private Docker Engine that shares nothing with the machine's. It is stopped on drop.
pub struct Engine {
    directory: tempfile::TempDir,
    namespace: Option<String>,
    process: Option<Child>,
}

impl Engine {
    /// Starts an Engine in the given network namespace, or else in a new one where only the Engine
    /// can reach its containers.
    #[track_caller]
    pub fn new(namespace: Option<&str>) -> Self {
        let directory = tempfile::tempdir().expect("a temporary directory can be created");
        let mut engine = Self {
            directory,
            namespace: namespace.map(str::to_owned),
            process: None,
        };
        engine.start();
        engine
    }

    fn path(&self, name: &str) -> String {
        self.directory
            .path()
            .join(name)
            .to_string_lossy()
            .into_owned()
    }

    /// Returns the Engine's address, in the form that `docker -H` takes.
    pub fn host(&self) -> String {
        format!("unix://{}", self.path("docker.sock"))
    }

    /// Builds substitutes for the images that `examples/notes` takes from Docker Hub.
    #[track_caller]
    pub fn build_substitutes(&self) {
        let directory = tempfile::tempdir().expect("a temporary directory can be created");
        let mut script = command("sh", &["-ec", include_str!("substitutes.sh"), "sh"]);
        script
            .args(busybox())
            .current_dir(&directory)
            .env("DOCKER_HOST", self.host());
        finish_within(Duration::from_mins(5), script).ok();
    }

    fn answers(&self) -> bool {
        finish(command("docker", &["-H", &self.host(), "version"])).code == Some(0)
    }

    /// Starts or restarts the Engine, and waits until it responds.
    #[track_caller]
    pub fn start(&mut self) {
        let driver = finish(command(
            "docker",
            &["-H", HOST, "info", "--format", "{{.Driver}}"],
        ))
        .ok();
        // Only the containerd image store has this driver.
        let features = serde_json::json!({"containerd-snapshotter": driver.trim() == "overlayfs"});
        let settings = serde_json::json!({"features": features}).to_string();
        std::fs::write(self.path("daemon.json"), settings).expect("a file is written");
        let mut dockerd = match &self.namespace {
            // Avoid `ip netns exec`, which hides the cgroups.
            Some(name) => command("nsenter", &[&format!("--net=/run/netns/{name}"), "dockerd"]),
            // Stay out of the machine's network namespace, because an Engine without its own bridge
            // removes the one that it finds.
            None => command("unshare", &["--net", "dockerd"]),
        };
        for (option, value) in [
            ("--config-file", self.path("daemon.json")),
            ("--data-root", self.path("data")),
            ("--exec-root", self.path("exec")),
            ("--pidfile", self.path("pid")),
            ("--host", self.host()),
            ("--storage-driver", driver.trim().to_owned()),
            ("--bridge", "none".to_owned()),
            ("--shutdown-timeout", "3".to_owned()),
        ] {
            dockerd.args([option, &value]);
        }
        let log = std::fs::File::create(self.path("log")).expect("the log file is created");
        let errors = log.try_clone().expect("a file can be shared");
        self.process = Some(
            dockerd
                .stdin(Stdio::null())
                .stdout(log)
                .stderr(errors)
                .spawn()
                .expect("it starts"),
        );
        eventually("the test's own Engine answers", || {
            if self.answers() {
                Ok(())
            } else {
                Err(std::fs::read_to_string(self.path("log")).unwrap_or_default())
            }
        });
    }

    /// Sends the Engine a signal and waits for it to exit. `TERM` also stops its containers, while
    /// `KILL` leaves them running.
    #[track_caller]
    pub fn stop(&mut self, signal: &str) {
        self.send_signal(signal);
        self.wait_for_exit();
    }

    #[track_caller]
    pub fn send_signal(&self, signal: &str) {
        let pid = self.process.as_ref().expect("it runs").id().to_string();
        finish(command("kill", &[&format!("-{signal}"), &pid])).ok();
    }

    #[track_caller]
    pub fn wait_for_exit(&mut self) {
        let mut process = self.process.take().expect("it runs");
        eventually("the test's own Engine has exited", || {
            match process.try_wait() {
                Ok(Some(_)) => Ok(()),
                other => Err(other),
            }
        });
        self.end_containerd();
    }

    /// Cleans up after a killed Engine, which leaves behind its containerd or that process's PID
    /// file. The next Engine would wait for it.
    fn end_containerd(&self) {
        let file = self.path("exec/containerd/containerd.pid");
        if let Ok(pid) = std::fs::read_to_string(&file) {
            finish(command("kill", &["-KILL", pid.trim()]));
            let _ = std::fs::remove_file(&file);
        }
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        // Only a running Engine can clean up after a killed one.
        if self.process.is_none() && !std::thread::panicking() {
            self.start();
        }
        if self.process.is_some() {
            self.stop("TERM");
        }
        self.end_containerd();
        let mounts = std::fs::read_to_string("/proc/mounts").unwrap_or_default();
        let own = self.directory.path().to_string_lossy().into_owned();
        for mounted in mounts
            .lines()
            .filter_map(|line| line.split(' ').nth(1))
            .filter(|path| path.starts_with(&own))
        {
            finish(command("umount", &["-l", mounted]));
        }
    }
}

fn command(program: &str, arguments: &[&str]) -> Command {
    let mut command = Command::new(program);
    command.args(arguments);
    command
}
