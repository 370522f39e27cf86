//! The user of a cluster: a home directory with a kubeconfig, and kubectl, `coracle` and HTTP by
//! it.

use std::cell::OnceCell;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;
use tempfile::TempDir;

use super::http::{Http, Token};
use super::kubectl::{self, Ran};
use super::wait::eventually;

/// A user with a temporary home directory.
pub(crate) struct User {
    home: TempDir,
    http: OnceCell<Http>,
}

/// The program under test, with nothing of the user's around it.
pub(crate) fn program(home: &Path) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_coracle-under-test"));
    command
        .env("HOME", home)
        .env_remove("KUBECONFIG")
        .env_remove("XDG_DATA_HOME");
    command
}

impl User {
    pub(crate) fn new() -> Self {
        Self {
            home: tempfile::tempdir().expect("there is room for a temporary directory"),
            http: OnceCell::new(),
        }
    }

    /// Where the test can put files; home of the programs that it starts.
    pub(crate) fn directory(&self) -> &Path {
        self.home.path()
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.directory().join(name)
    }

    /// Writes a file into the folder that the programs run in.
    pub(crate) fn write(&self, name: &str, text: &str) {
        fs::write(self.path(name), text).expect("a file is written");
    }

    pub(crate) fn kubeconfig(&self) -> PathBuf {
        self.path("kubeconfig")
    }

    /// `127.…:PORT`, as the kubeconfig says.
    pub(crate) fn address(&self) -> String {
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

    /// Forgets how the cluster was reached: it may be elsewhere now.
    pub(super) fn forget(&mut self) {
        self.http = OnceCell::new();
    }

    /// Runs `coracle` with these arguments and this kubeconfig.
    pub(crate) fn coracle(&self, arguments: &[&str]) -> Ran {
        kubectl::run(self.coracle_command(arguments), None)
    }

    pub(super) fn coracle_command(&self, arguments: &[&str]) -> Command {
        let mut command = program(self.directory());
        command
            .args(arguments)
            .env("KUBECONFIG", self.kubeconfig())
            .current_dir(self.directory());
        command
    }

    /// Runs kubectl, in the folder of the test's files.
    pub(crate) fn run(&self, arguments: &[&str]) -> Ran {
        self.run_with(arguments, &[], None)
    }

    /// The same with environment variables, and with something on its standard input.
    pub(crate) fn run_with(
        &self,
        arguments: &[&str],
        environment: &[(&str, &str)],
        input: Option<&str>,
    ) -> Ran {
        let mut command = self.kubectl_command(arguments);
        command.envs(environment.iter().copied());
        kubectl::run(command, input)
    }

    /// A kubectl that the test itself starts.
    pub(crate) fn kubectl_command(&self, arguments: &[&str]) -> Command {
        super::needs::check_kubectl_is_declared();
        let mut command = Command::new("kubectl");
        command.args(arguments).current_dir(self.directory());
        command
            .env("HOME", self.directory())
            .env("KUBECONFIG", self.kubeconfig())
            .env("TZ", "UTC");
        // A short process wastes processor time on collecting garbage and on idle threads.
        command.envs([
            ("GOGC", "off"),
            ("GOMEMLIMIT", "512MiB"),
            ("GOMAXPROCS", "1"),
        ]);
        command
    }

    /// The output of a kubectl that must succeed. The arguments are one text, split at spaces.
    #[track_caller]
    pub(crate) fn kubectl(&self, arguments: &str) -> String {
        self.run(&arguments.split_whitespace().collect::<Vec<_>>())
            .ok()
    }

    /// The error output of a kubectl that must fail.
    #[track_caller]
    pub(crate) fn kubectl_fails(&self, arguments: &str) -> String {
        self.run(&arguments.split_whitespace().collect::<Vec<_>>())
            .fails()
    }

    /// `kubectl apply` of a text.
    #[track_caller]
    pub(crate) fn kubectl_apply(&self, manifest: &str) -> String {
        self.run_with(&["apply", "-f", "-"], &[], Some(manifest))
            .ok()
    }

    /// Imports a module's text as an image.
    #[track_caller]
    pub(crate) fn import(&self, name: &str, module: &str) -> String {
        self.write("image.wat", module);
        self.coracle(&["image", "import", name, "image.wat"]).ok()
    }

    /// Requests as the administrator.
    pub(crate) fn http(&self) -> &Http {
        self.http
            .get_or_init(|| Http::new(&self.kubeconfig(), Token::Admin))
    }

    /// An object or list, read without kubectl.
    #[track_caller]
    pub(crate) fn get(&self, path: &str) -> Value {
        let answer = self.http().get(path);
        assert_eq!(answer.code, 200, "{path}: {answer:?}");
        answer.json()
    }

    /// Waits until an object is as `holds` says, and returns it.
    #[track_caller]
    pub(crate) fn wait(&self, what: &str, path: &str, holds: impl Fn(&Value) -> bool) -> Value {
        eventually(what, || {
            let answer = self.http().get(path);
            if answer.code == 200 && holds(&answer.json()) {
                Ok(answer.json())
            } else {
                Err(answer.text)
            }
        })
    }
}
