//! What `why`, `status`, `list` and `logs` say about real programs and real restarts.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::thread;

use serde_json::json;

use crate::command_line::develop::until_contains;
use crate::harness::{Cluster, Guest, eventually, machines, program, sockets_program};
use crate::tests;

tests! {
    a_guest_that_listens_only_on_loopback_is_named_by_every_command: [WasmTargets],
    a_crash_outlasts_a_restart_of_the_member_which_is_no_failure: [],
    following_all_pods_includes_those_that_start_later: [],
    following_all_pods_resumes_after_a_cut_without_losing_or_repeating_lines: [],
    two_machines_that_join_at_once_do_not_warn_about_each_other: [Members(3)],
}

fn a_guest_that_listens_only_on_loopback_is_named_by_every_command() {
    let cluster = Cluster::up();
    let coracle = |line: &str| cluster.coracle(&line.split(' ').collect::<Vec<_>>()).ok();
    fs::write(cluster.path("web.wasm"), sockets_program()).expect("a file is written");
    coracle("image import web web.wasm");
    cluster.write(
        "web.yaml",
        &coracle("run web -o yaml -- serve 127.0.0.1:8080"),
    );
    coracle("apply -f web.yaml");
    let cause = "listens only on 127.0.0.1:8080, where its readiness probe cannot reach it.";
    let why = until_contains(cause, || coracle("why web"));
    assert!(
        why.contains("getaddrinfo") && why.contains("listen on 0.0.0.0"),
        "{why}"
    );
    let list = coracle("list");
    assert!(
        list.contains("0/1 ready, failing") && list.contains(cause),
        "{list}"
    );

    // Without a probe the pod is ready, and only its Service fails.
    let mut containers =
        cluster.get("/apis/apps/v1/namespaces/default/deployments/web")["spec"]["template"]["spec"]
            ["containers"]
            .take();
    containers[0]["readinessProbe"] = json!(null);
    cluster.patch(
        "deployment/web",
        json!({"spec": {"template": {"spec": {"containers": containers}}}}),
    );
    let cause =
        "service/web: The program listens only on 127.0.0.1:8080, so the Service cannot reach it.";
    until_failing(&cluster, cause);
    until_contains(cause, || coracle("list"));
    until_contains(
        "On port 8080, the program listens only on 127.0.0.1",
        || coracle("why deployment/web"),
    );
}

fn a_crash_outlasts_a_restart_of_the_member_which_is_no_failure() {
    let mut cluster = Cluster::up();
    cluster.import("crashing:1", &Guest::new().exit(3).wat());
    cluster.import("waiting:1", &Guest::new().sleep(1000).forever().wat());
    cluster.create_deployment("api", "crashing:1");
    until_contains("exited with code 3.", || {
        cluster.coracle(&["why", "api"]).ok()
    });
    let container = cluster.field("deployment/api", "/spec/template/spec/containers/0/name");
    cluster.set_image("deployment/api", &container, "waiting:1");
    cluster.until_ready("deployment/api");

    cluster.signal("TERM");
    cluster.start(&[]);
    let why = until_contains("ended with a restart of node", || {
        let status = cluster.coracle(&["status"]).reported();
        assert!(!status.contains("lost container"), "{status}");
        cluster.coracle(&["why", "api"]).ok()
    });
    assert!(
        why.contains("In the last day:") && why.contains("exited with code 3."),
        "{why}"
    );
}

fn following_all_pods_includes_those_that_start_later() {
    let cluster = Cluster::up();
    let greeting = Guest::new().print("ahoy\n").sleep(3_600_000);
    cluster.import("greeting:1", &greeting.wat());
    cluster.create_deployment("api", "greeting:1");
    let output = File::create(cluster.path("output")).expect("a file is created");
    let mut command = program(cluster.directory());
    command.args(["logs", "api", "--all-pods", "--follow"]);
    command
        .env("KUBECONFIG", cluster.kubeconfig())
        .stdout(output);
    let _following = Following(command.spawn().expect("coracle runs"));
    let greetings = || {
        let output = fs::read_to_string(cluster.path("output")).unwrap_or_default();
        format!(
            "found {} greetings in {output}",
            output.matches("] ahoy\n").count()
        )
    };
    until_contains("found 1 greetings in [pod/api-", greetings);
    cluster.scale("deployment/api", 3);
    until_contains("found 3 greetings", greetings);
}

fn following_all_pods_resumes_after_a_cut_without_losing_or_repeating_lines() {
    let cluster = Cluster::up();
    // The lines of one write have the same time.
    let chatty = Guest::new().print("one\ntwo\nthree\n").sleep(20).forever();
    cluster.import("chatty:1", &chatty.wat());
    cluster.create_deployment("api", "chatty:1");
    let config = fs::read_to_string(cluster.kubeconfig()).expect("the kubeconfig can be read");
    cluster.write(
        "cut",
        &config.replace(&cluster.address(), &cutting_proxy(&cluster)),
    );
    let file = |name: &str| File::create(cluster.path(name)).expect("a file is created");
    let read = |name: &str| fs::read_to_string(cluster.path(name)).unwrap_or_default();
    let logs = ["logs", "api", "--all-pods", "--timestamps"];
    let mut command = program(cluster.directory());
    command
        .args(logs)
        .arg("--follow")
        .env("KUBECONFIG", cluster.path("cut"));
    command.stdout(file("output")).stderr(file("notes"));
    let _following = Following(command.spawn().expect("coracle runs"));

    until_contains("The log of pod", || read("notes"));
    let at_the_cut = read("output").len();
    let output = eventually("later lines arrive", || {
        let output = read("output");
        (output.len() > at_the_cut + 1000)
            .then_some(output)
            .ok_or_else(|| read("notes"))
    });
    assert!(cluster.coracle(&logs).ok().starts_with(&output), "{output}");
}

/// Returns the address of a proxy that cuts each connection, and each one later than the last.
fn cutting_proxy(cluster: &Cluster) -> String {
    let listener = TcpListener::bind((cluster.ip(), 0)).expect("a port is free");
    let address = listener.local_addr().expect("the listener has an address");
    let member = cluster.address();
    let forward = |from: TcpStream, mut to: TcpStream, bytes: u64| {
        thread::spawn(move || {
            let _ = io::copy(&mut from.take(bytes), &mut to);
            let _ = to.shutdown(Shutdown::Both);
        });
    };
    thread::spawn(move || -> io::Result<()> {
        for number in 2..100 {
            let (client, _) = listener.accept()?;
            let server = TcpStream::connect(&member)?;
            forward(client.try_clone()?, server.try_clone()?, u64::MAX);
            forward(server, client, number * 10_000);
        }
        Ok(())
    });
    address.to_string()
}

fn two_machines_that_join_at_once_do_not_warn_about_each_other() {
    let first = Cluster::up();
    let address = first.address();
    let tokens = ["b", "c"].map(|name| (name, machines::token(&first)));
    let mut joined = tokens.map(|(name, token)| {
        let mut member = Cluster::not_started();
        let listen = format!("{}:0", member.ip());
        let options = ["--token", &token, "--listen", &listen, "--name", name];
        let arguments = [&["join", &address][..], &options].concat();
        member.begin(program(member.directory()), &arguments);
        member
    });
    joined.iter_mut().for_each(Cluster::until_up);
    until_contains("survives the loss of 1 voter", || {
        first.coracle(&["status"]).reported()
    });
    first.until_ready("node");
    first.coracle(&["status"]).ok();
    for output in joined.iter().map(Cluster::output) {
        assert!(!output.contains("WARN coracle_peers"), "{output}");
    }
}

/// Waits until `status` names a cause, and checks that it then asks for attention.
#[track_caller]
pub(crate) fn until_failing(cluster: &Cluster, cause: &str) {
    let status = eventually(&format!("the status has {cause:?}"), || {
        let ran = cluster.coracle(&["status"]);
        if ran.stdout.contains(cause) {
            Ok(ran)
        } else {
            Err(ran)
        }
    });
    status.needs_attention("Failing");
}

/// A command that is killed on drop.
struct Following(std::process::Child);

impl Drop for Following {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
