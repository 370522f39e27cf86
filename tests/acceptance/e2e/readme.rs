//! The commands of the README and the tour, with the binary that `cargo run` builds.

use std::process::Command;

use serde_json::Value;
use tempfile::TempDir;

use crate::tests;
use coracle_test_support::address::Address;
use coracle_test_support::kubectl::{CommandOutput, finish};

tests! {
    the_curl_lines_of_the_tour_apply_and_delete_a_file: [Program("curl")],
}

const CONFIG: &str = include_str!("../../../examples/web/configmap.yaml");
const DEPLOYMENT: &str = include_str!("../../../examples/web/deployment.yaml");

/// A cluster in the background with a temporary home directory. It is stopped on drop.
struct Running {
    home: TempDir,
    address: Address,
}

impl Running {
    fn up() -> Self {
        let cluster = Self {
            home: tempfile::tempdir().unwrap(),
            address: Address::claim(),
        };
        let listen = cluster.address.any_port();
        let mut up = format!("coracle up -d --listen {listen}");
        // Without an Engine, only root would change the network, which other tests are using.
        if rustix::process::geteuid().is_root() {
            up.push_str(" --host-network off");
        }
        cluster.shell(&up).ok();
        cluster
    }

    /// Runs a script in the home directory, without the user's environment and Docker Engine.
    fn shell(&self, script: &str) -> CommandOutput {
        let mut shell = Command::new("sh");
        shell
            .args(["-ec", &format!("coracle() {{ \"$0\" \"$@\"; }}\n{script}")])
            .arg(env!("CARGO_BIN_EXE_coracle"))
            .env_clear()
            .env("PATH", std::env::var_os("PATH").unwrap_or_default())
            .env("HOME", self.home.path())
            .env("DOCKER_HOST", "unix:///absent")
            .env("DBUS_SYSTEM_BUS_ADDRESS", "unix:path=/absent")
            .current_dir(self.home.path());
        finish(shell)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.shell("coracle down");
    }
}

fn the_curl_lines_of_the_tour_apply_and_delete_a_file() {
    let cluster = Running::up();
    let web = format!("{CONFIG}---\n{DEPLOYMENT}").replace("express-api", "shop");
    std::fs::write(cluster.home.path().join("web.yaml"), web).unwrap();
    let block = include_str!("../../../docs/start.md")
        .split("```")
        .find(|block| block.contains("/coracle/v1/apply?"));
    let lines = block.expect("the tour has the lines").lines().skip(1);
    let (commands, printed): (Vec<&str>, Vec<&str>) =
        lines.partition(|line| line.starts_with(['$', ' ']));
    let script = commands
        .iter()
        .map(|line| line.trim_start_matches("$ "))
        .collect::<Vec<_>>()
        .join("\n");
    let shell = |script: &str| cluster.shell(script).ok();
    assert_eq!(shell(&script).lines().collect::<Vec<_>>(), printed);
    let path = "/apis/apps/v1/namespaces/default/deployments/shop-deployment";
    let (curl, _) = script.split_once("--data-binary").unwrap();
    let deployment = shell(&format!("{curl} $CORACLE_SERVER{path}"));
    let deployment: Value = serde_json::from_str(&deployment).unwrap();
    assert_eq!(deployment["status"]["availableReplicas"], 4);
    assert_eq!(
        shell(&script.replace("v1/apply", "v1/delete"))
            .matches(" deleted\n")
            .count(),
        2
    );
    let powerless = shell(&script.replace(
        "credentials",
        "credentials --service-account default/default",
    ));
    assert_eq!(
        powerless
            .matches("User \"system:serviceaccount:default:default\" cannot patch")
            .count(),
        2
    );
    let anonymous = shell(&script.replace("Authorization", "X-Nothing"));
    assert!(
        anonymous.contains("\"code\":403") && anonymous.contains("cannot post path"),
        "{anonymous}"
    );
}
