//! Several members in one process, each reached at its own address.

use crate::harness::{Advice, Cluster, Options, eventually};
use crate::tests;

tests! {
    any_member_answers_and_any_of_them_may_lead: [Kubectl],
    stopping_the_member_of_the_kubeconfig_says_how_to_switch_to_another: [],
    up_and_down_find_a_process_whose_first_member_is_stopped: [],
    the_last_running_member_of_a_process_cannot_be_stopped: [],
    the_last_two_members_of_a_process_cannot_be_stopped_at_once: [],
    a_process_with_several_members_restarts_with_its_address_and_name: [],
}

fn any_member_answers_and_any_of_them_may_lead() {
    let options = Options {
        arguments: &["--members", "3"],
        ..Options::default()
    };
    let cluster = Cluster::with(&options);
    let servers = servers(&cluster);
    for (id, server) in (1..).zip(&servers) {
        let moved = cluster
            .coracle(&["members", "transfer-leader", &id.to_string()])
            .ok();
        assert_eq!(moved, format!("Member {id} is now the leader.\n"));
        let row = row(&cluster, id);
        assert_eq!((row[2].as_str(), &row[7]), ("leader", server), "{row:?}");
        cluster.kubectl(&format!(
            "create configmap through-{id} --from-literal=a=b --server=https://{server}"
        ));
    }
    for server in &servers {
        let maps = cluster.kubectl(&format!("get configmaps -o name --server=https://{server}"));
        let through = maps
            .lines()
            .filter(|line| line.starts_with("configmap/through-"))
            .count();
        assert_eq!(
            through, 3,
            "every member has the writes sent to the others: {maps}"
        );
    }
    eventually("every member has a node that is Ready", || {
        let nodes = cluster.kubectl("get nodes --no-headers");
        if nodes
            .lines()
            .filter(|line| line.contains(" Ready "))
            .count()
            == 3
        {
            Ok(())
        } else {
            Err(nodes)
        }
    });
    let stopped = if row(&cluster, 3)[2] == "leader" {
        2
    } else {
        3
    };
    assert_eq!(
        cluster
            .coracle(&["members", "stop", &stopped.to_string()])
            .ok(),
        format!("Member {stopped} is stopped.\n")
    );
    let name = row(&cluster, stopped).swap_remove(1);
    let announced = |news: &str| {
        let line = format!("Member {name} is {news}.");
        eventually(&line, || {
            if cluster.output().contains(&line) {
                Ok(())
            } else {
                Err(cluster.output())
            }
        });
    };
    announced("lost");
    cluster.kubectl("create configmap without-one --from-literal=a=b");
    assert_eq!(
        cluster.coracle(&["members", "start", &name]).ok(),
        format!("Member {stopped} is running.\n")
    );
    let maps = cluster.kubectl(&format!(
        "get configmaps -o name --server=https://{}",
        servers[stopped - 1]
    ));
    assert!(maps.contains("configmap/without-one"), "{maps}");
    announced("back");
    let unknown = cluster
        .coracle(&["members", "transfer-leader", "9"])
        .fails();
    assert_eq!(
        unknown,
        "error: there is no such member; `coracle members` lists them\n"
    );
}

fn stopping_the_member_of_the_kubeconfig_says_how_to_switch_to_another() {
    let cluster = Cluster::with(&Options {
        arguments: &["--members", "3"],
        ..Options::default()
    });
    cluster.coracle(&["members", "transfer-leader", "1"]).ok();
    cluster.coracle(&["kubeconfig", "--server", "2"]).ok();
    let stopped = cluster.coracle(&["members", "stop", "2"]);
    let switch = Advice::at(&stopped.stderr, "which is down. `coracle kubeconfig");
    assert_eq!(switch.arguments(), ["kubeconfig", "--server", "1"]);
    switch.run(&cluster).ok();
    cluster.read("namespaces").ok();
}

fn up_and_down_find_a_process_whose_first_member_is_stopped() {
    let mut cluster = Cluster::with(&Options {
        arguments: &["--members", "3"],
        ..Options::default()
    });
    cluster.coracle(&["members", "stop", "1"]).ok();
    let again = cluster.coracle(&["up", "--data-dir", "data"]).ok();
    assert!(
        again.starts_with(&format!(
            "The cluster is already running at https://{}.",
            servers(&cluster)[1]
        )),
        "{again}"
    );
    assert_eq!(
        cluster.coracle(&["down", "--data-dir", "data"]).ok(),
        "Coracle has stopped on this machine.\n"
    );
    assert!(cluster.wait_for_exit().success());
}

fn the_last_running_member_of_a_process_cannot_be_stopped() {
    let mut cluster = Cluster::with(&Options {
        arguments: &["--members", "3"],
        ..Options::default()
    });
    let stop = |id| cluster.coracle(&["members", "stop", id, "--data-dir", "data"]);
    stop("1").ok();
    stop("2").ok();
    let error = stop("3").fails();
    assert_eq!(
        error,
        "error: member 3 is the last one that runs; `coracle down` stops it\n"
    );
    let down = Advice::at(&error, "is the last one that runs");
    down.with("--kubeconfig kubeconfig").run(&cluster).ok();
    assert!(cluster.wait_for_exit().success());
}

fn the_last_two_members_of_a_process_cannot_be_stopped_at_once() {
    let mut cluster = Cluster::with(&Options {
        arguments: &["--members", "3"],
        ..Options::default()
    });
    let stop = |id| cluster.coracle(&["members", "stop", id, "--data-dir", "data"]);
    stop("1").ok();
    // Either may be refused, or may lose its connection to the member that stops.
    std::thread::scope(|scope| {
        scope.spawn(|| stop("2"));
        scope.spawn(|| stop("3"));
    });
    cluster.coracle(&["down", "--data-dir", "data"]).ok();
    assert!(cluster.wait_for_exit().success());
}

fn a_process_with_several_members_restarts_with_its_address_and_name() {
    let mut cluster = Cluster::not_started();
    let address = format!("{}:9443", cluster.ip());
    cluster.start(&["--members", "3", "--listen", &address, "--name", "m"]);
    // The second restart must not depend on the first command line either.
    for _ in 0..2 {
        cluster.kill();
        cluster.start(&[]);
        assert_eq!(servers(&cluster)[0], address);
        assert_eq!(
            cluster.fields("nodes", "/metadata/name"),
            ["m-1", "m-2", "m-3"]
        );
    }
}

/// Returns the address of each member, as printed by `coracle up`.
fn servers(cluster: &Cluster) -> Vec<String> {
    let output = cluster.output();
    let address = |line: &str| {
        let (_, address) = line.split_once(" at https://")?;
        Some(address.trim_end_matches('.').to_owned())
    };
    let servers: Vec<String> = output.lines().filter_map(address).collect();
    assert_eq!(servers.len(), 3, "{output}");
    servers
}

/// The cells of a member's line in `coracle members`.
fn row(cluster: &Cluster, id: usize) -> Vec<String> {
    let table = cluster.coracle(&["members"]).ok();
    let cells = |line: &str| {
        line.split_whitespace()
            .map(str::to_owned)
            .collect::<Vec<_>>()
    };
    let found = table
        .lines()
        .skip(1)
        .map(cells)
        .find(|cells| cells[0] == id.to_string());
    found.unwrap_or_else(|| panic!("member {id} is not in the list:\n{table}"))
}
