//! A machine with little memory joins a cluster.

use serde_json::json;

use crate::harness::machines::token;
use crate::harness::{Advice, Cluster, Guest, MemoryCgroup, eventually, program};
use crate::tests;

tests! {
    a_small_member_lowers_the_storage_limits_only_as_a_voter_and_is_named: [Cgroups, Members(2)],
}

fn a_small_member_lowers_the_storage_limits_only_as_a_voter_and_is_named() {
    let desk = Cluster::up();
    desk.import("sleeper:1", &Guest::new().sleep(300).forever().wat());
    desk.create_deployment("web", "sleeper:1");
    desk.until_ready("deployment/web");
    // A member with 512 MiB has room for namespaces of 16 MiB.
    for number in 0..18 {
        desk.create(
            &format!("configmap/large-{number}"),
            json!({"data": {"k": "x".repeat(1_000_000)}}),
        );
    }

    let cgroup = MemoryCgroup::new(512 << 20).expect("the test needs cgroups");
    let mut tiny = Cluster::not_started();
    let address = desk.address();
    let token = token(&desk);
    let listen = format!("{}:0", tiny.ip());
    let arguments = [
        "join", &address, "--token", &token, "--listen", &listen, "--name", "tiny", "--nodes", "0",
    ];
    tiny.run_program(cgroup.around(&program(tiny.directory())), &arguments);
    assert!(
        tiny.output()
            .contains("Member tiny has only 512 MiB of memory"),
        "{}",
        tiny.output()
    );
    eventually("the other members know the memory", || {
        let status = desk.coracle(&["status"]).stdout;
        if status.contains("Member tiny has only 512 MiB of memory") {
            Ok(())
        } else {
            Err(status)
        }
    });

    let first = desk.names("pods").remove(0);
    desk.delete(&format!("pod/{first}"));
    eventually("the pod is replaced", || {
        let pods = desk.names("pods");
        if pods.iter().any(|pod| *pod != first) {
            Ok(())
        } else {
            Err(pods)
        }
    });
    tiny.create("configmap/through-tiny", json!({}));

    desk.coracle(&["members", "promote", "tiny"]).ok();
    let refusal = eventually("the refusal names the voter", || {
        let response = desk.http().json(
            "POST",
            "/api/v1/namespaces/default/configmaps?dryRun=All",
            &json!({"metadata": {"name": "more"}}),
        );
        let names_cause = response.text.contains("512 MiB of memory of member tiny");
        if names_cause {
            Ok(response.text)
        } else {
            Err(response)
        }
    });
    let raise = Advice::at(&refusal, "raise the limit with");
    raise.with("100Mi").run(&desk).ok();
    desk.create("configmap/more", json!({}));
}
