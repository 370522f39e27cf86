//! nginx as a peer. It runs as a single process, so that one PID accounts for all of its CPU time.

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::Context as _;

use crate::report::process_cpu;

pub(super) struct Nginx(Child);

impl Nginx {
    /// Starts nginx in a directory, with `servers` in the `http` block of its configuration.
    pub(super) fn start(directory: &Path, servers: &str) -> anyhow::Result<Self> {
        let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
            .map(|kind| format!("{kind}_temp_path {kind};"));
        let config = format!(
            "daemon off; master_process off; pid pid; events {{}}
            http {{ access_log off; keepalive_requests 10000000; {} {servers} }}",
            temporary.join(" ")
        );
        std::fs::write(directory.join("nginx.conf"), config)?;
        let mut nginx = Command::new("nginx");
        nginx
            .args(["-e", "stderr", "-c", "nginx.conf", "-p"])
            .arg(directory)
            .stdin(Stdio::null());
        Ok(Self(nginx.spawn().context("nginx cannot be started")?))
    }

    pub(super) fn pid(&self) -> u32 {
        self.0.id()
    }

    /// Returns the CPU time that it has used so far.
    pub(super) fn cpu(&self) -> anyhow::Result<Duration> {
        process_cpu(self.pid())
    }
}

impl Drop for Nginx {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
