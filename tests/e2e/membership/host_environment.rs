//! One machine whose clock and name server change under a running member.

use std::process::{Child, Command, Stdio};

use crate::harness::{Cluster, Guest, Hosts, eventually, program};
use crate::membership::revocation::token_of;
use crate::tests;

tests! {
    a_cluster_from_a_wrong_year_works_and_renews_its_tokens_when_the_clock_jumps: [Kubectl, Program("faketime")],
    the_clusters_dns_follows_the_machines_name_server: [Namespaces, Program("dig"), Program("dnsmasq")],
}

/// Returns a command for the binary whose wall clock is shifted by the offset in the file `clock`,
/// such as `+2h`.
pub(crate) fn with_clock(cluster: &Cluster, offset: &str) -> Command {
    // The wrapper does not forward signals, so only use it to find its library.
    let library = Command::new("faketime")
        .args(["-m", "-f", "+0", "printenv", "LD_PRELOAD"])
        .output()
        .expect("it runs");
    cluster.write("clock", offset);
    let mut program = program(cluster.directory());
    program.env(
        "LD_PRELOAD",
        String::from_utf8_lossy(&library.stdout).trim(),
    );
    program.env("FAKETIME_TIMESTAMP_FILE", cluster.path("clock"));
    program.envs(
        [
            "FAKETIME_CACHE_DURATION",
            "FAKETIME_DONT_FAKE_MONOTONIC",
            "NO_FAKE_STAT",
        ]
        .map(|name| (name, "1")),
    );
    program
}

fn a_cluster_from_a_wrong_year_works_and_renews_its_tokens_when_the_clock_jumps() {
    let mut cluster = Cluster::not_started();
    let listen = format!("{}:0", cluster.ip());
    cluster.run_program(with_clock(&cluster, "-50y"), &["up", "--listen", &listen]);
    cluster.write("clock", "+0");
    // libfaketime reads the file up to a second later, and a pod from before the jump would exceed
    // its deadline at once.
    eventually(
        "kubectl accepts the certificate, and the clock is right",
        || {
            let ran = cluster.run(&[
                "create",
                "secret",
                "generic",
                "now",
                "--dry-run=server",
                "-ojsonpath={..creationTimestamp}",
            ]);
            if ran.stdout.starts_with("20") {
                Ok(())
            } else {
                Err(ran)
            }
        },
    );
    cluster.import(
        "reader:1",
        &Guest::new()
            .cat("token")
            .print(" end\n")
            .sleep(300)
            .forever()
            .wat(),
    );
    cluster.kubectl("run reader --image=reader:1");
    cluster.kubectl(r#"run bounded --image=reader:1 --overrides={"spec":{"activeDeadlineSeconds":3600,"terminationGracePeriodSeconds":0}}"#);
    cluster.kubectl("wait --for=condition=Ready pod --all --timeout=60s");
    let evening = eventually("the pod has a token", || token_of(&cluster, "reader"));
    // A machine's monotonic clock stands still while it is suspended.
    cluster.write("clock", "+9h");
    let morning = eventually("the pod has a new token", || {
        token_of(&cluster, "reader")
            .ok()
            .filter(|token| *token != evening)
            .ok_or(())
    });
    cluster.run(&["auth", "whoami", "--token", &morning]).ok();
    cluster
        .kubectl("wait --for=jsonpath={.status.reason}=DeadlineExceeded pod/bounded --timeout=60s");
}

fn the_clusters_dns_follows_the_machines_name_server() {
    let hosts = Hosts::new(1);
    let mut cluster = Cluster::not_started();
    let inner = program(cluster.directory());
    let mut outer = Command::new("sh");
    // `ip netns exec` gives the program its own mount namespace.
    outer
        .args([
            "-c",
            r#"mount --bind resolv.conf /etc/resolv.conf && exec "$@""#,
            "sh",
        ])
        .arg(inner.get_program());
    outer
        .envs(
            inner
                .get_envs()
                .filter_map(|(name, value)| Some((name, value?))),
        )
        .current_dir(cluster.directory());
    cluster.write("resolv.conf", "");
    cluster.run_program(hosts.on(0, &outer), &["up", "--dns", "127.0.0.1:5300"]);
    for network in [21, 22] {
        let mut server = Command::new("dnsmasq");
        server.args([
            "--no-daemon",
            "--conf-file=/dev/null",
            "--no-resolv",
            "--bind-interfaces",
        ]);
        server
            .arg(format!("--listen-address=127.0.0.{network}"))
            .arg(format!("--address=/news.example.test/192.0.2.{network}"));
        let _server = Server(
            hosts
                .on(0, &server)
                .stderr(Stdio::null())
                .spawn()
                .expect("dnsmasq starts"),
        );
        cluster.write("resolv.conf", &format!("nameserver 127.0.0.{network}\n"));
        eventually("this network's server answers", || {
            let ran = hosts.exec(
                0,
                &[
                    "dig",
                    "+short",
                    "+tries=1",
                    "@127.0.0.1",
                    "-p",
                    "5300",
                    "news.example.test",
                ],
            );
            if ran.stdout.trim() == format!("192.0.2.{network}") {
                Ok(())
            } else {
                Err(ran)
            }
        });
    }
}

struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
