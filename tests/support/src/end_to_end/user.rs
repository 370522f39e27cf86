//! A cluster's user: a home directory with a kubeconfig, which kubectl, `coracle` and HTTP requests
//! use.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use serde_json::Value;
use tempfile::TempDir;

use super::http::{Http, Token};
use super::kubectl::{self, CommandOutput};
use super::wait::eventually;

/// A user with a temporary home directory.
pub struct User {
    home: TempDir,
    http: OnceLock<Http>,
}

/// Returns a command for the binary under test, isolated from the real user's environment.
pub fn program(home: &Path) -> Command {
    let mut command = Command::new(crate::paths::coracle_program());
    command
        .env("HOME", home)
        .env(super::logind::BUS_VARIABLE, super::logind::bus_in(home))
        .env_remove("KUBECONFIG")
        .env_remove("XDG_CACHE_HOME")
        .env_remove("XDG_DATA_HOME");
    command
}

impl User {
    pub fn new() -> Self {
        Self {
            home: tempfile::tempdir().expect("a temporary directory can be created"),
            http: OnceLock::new(),
        }
    }

    /// Returns the directory for the test's files, which is also the home of the programs that it
    /// starts.
    pub fn directory(&self) -> &Path {
        self.home.path()
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.directory().join(name)
    }

    /// Writes a file into the programs' working directory.
    pub fn write(&self, name: &str, text: &str) {
        fs::write(self.path(name), text).expect("a file is written");
    }

    pub fn kubeconfig(&self) -> PathBuf {
        self.path("kubeconfig")
    }

    /// Returns the server's `127.…:PORT` from the kubeconfig.
    pub fn address(&self) -> String {
        let text = fs::read_to_string(self.kubeconfig()).expect("the kubeconfig can be read");
        let (_, server) = text
            .rsplit_once("https://127.")
            .expect("the kubeconfig names a server");
        format!(
            "127.{}",
            server
                .split(['"', '\n'])
                .next()
                .expect("a split has a first part")
        )
    }

    /// Forgets the cached connection, because the cluster may have moved.
    pub(super) fn forget(&mut self) {
        self.http = OnceLock::new();
    }

    /// Runs `coracle` with these arguments and this kubeconfig.
    pub fn coracle(&self, arguments: &[&str]) -> CommandOutput {
        kubectl::run(self.coracle_command(arguments), None)
    }

    pub fn coracle_command(&self, arguments: &[&str]) -> Command {
        let mut command = program(self.directory());
        command
            .args(arguments)
            .env("KUBECONFIG", self.kubeconfig())
            .current_dir(self.directory());
        command
    }

    /// Runs kubectl in the test's directory.
    pub fn run(&self, arguments: &[&str]) -> CommandOutput {
        self.run_with(arguments, &[], None)
    }

    /// Like `run`, but with environment variables and input on stdin.
    pub fn run_with(
        &self,
        arguments: &[&str],
        environment: &[(&str, &str)],
        input: Option<&str>,
    ) -> CommandOutput {
        let mut command = self.kubectl_command(arguments);
        command.envs(environment.iter().copied());
        kubectl::run(command, input)
    }

    /// Returns a kubectl command for the test to start itself.
    pub fn kubectl_command(&self, arguments: &[&str]) -> Command {
        super::needs::check_kubectl_is_declared();
        let mut command = Command::new("kubectl");
        command.args(arguments).current_dir(self.directory());
        command
            .env("HOME", self.directory())
            .env("KUBECONFIG", self.kubeconfig())
            .env("TZ", "UTC");
        // A short-lived process wastes CPU time on garbage collection and idle threads.
        command.envs([
            ("GOGC", "off"),
            ("GOMEMLIMIT", "512MiB"),
            ("GOMAXPROCS", "1"),
        ]);
        command
    }

    /// Runs kubectl, asserts success, and returns its stdout. The arguments are one string, split
    /// at spaces.
    #[track_caller]
    pub fn kubectl(&self, arguments: &str) -> String {
        self.run(&arguments.split_whitespace().collect::<Vec<_>>())
            .ok()
    }

    /// Runs kubectl, asserts failure, and returns its stderr.
    #[track_caller]
    pub fn kubectl_fails(&self, arguments: &str) -> String {
        self.run(&arguments.split_whitespace().collect::<Vec<_>>())
            .fails()
    }

    /// Runs `kubectl apply` on a string.
    #[track_caller]
    pub fn kubectl_apply(&self, manifest: &str) -> String {
        self.run_with(&["apply", "-f", "-"], &[], Some(manifest))
            .ok()
    }

    /// Imports a module's text as an image.
    #[track_caller]
    pub fn import(&self, name: &str, module: &str) -> String {
        self.write("image.wat", module);
        self.coracle(&["image", "import", name, "image.wat"]).ok()
    }

    /// Returns an HTTP client with admin credentials.
    pub fn http(&self) -> &Http {
        self.http
            .get_or_init(|| Http::new(&self.kubeconfig(), Token::Admin))
    }

    /// An object or list, read without kubectl.
    #[track_caller]
    pub fn get(&self, path: &str) -> Value {
        let response = self.http().get(path);
        assert_eq!(response.code, 200, "{path}: {response:?}");
        response.json()
    }

    /// Waits until an object satisfies `holds`, and returns it.
    #[track_caller]
    pub fn wait(&self, what: &str, path: &str, holds: impl Fn(&Value) -> bool) -> Value {
        eventually(what, || {
            let response = self.http().get(path);
            if response.code == 200 && holds(&response.json()) {
                Ok(response.json())
            } else {
                Err(response.text)
            }
        })
    }
}
