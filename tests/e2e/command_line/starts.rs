//! The addresses, contexts and tokens that a start chooses, and the advice that it prints.

use std::ffi::OsStr;
use std::net::TcpListener;
use std::os::unix::ffi::OsStrExt as _;
use std::process::Command;

use serde_json::json;

use crate::harness::{Advice, Cluster, Hosts, Options, eventually, finish, program};
use crate::tests;

tests! {
    a_restarted_member_keeps_an_option_until_it_is_reset: [],
    a_member_survives_a_failure_to_create_its_join_token: [Namespaces],
    a_service_prints_no_token: [Namespaces],
    a_cluster_that_began_on_loopback_names_its_new_address: [Namespaces],
    only_the_first_start_makes_a_join_token: [Namespaces],
    a_node_has_the_address_of_its_node_ports_wherever_the_cluster_listens: [Kubectl, Namespaces, Program("curl")],
    a_node_does_not_take_the_address_of_a_bridge_of_containers: [Kubectl, Namespaces],
    a_node_port_of_another_program_is_not_shown_as_the_address_of_a_service: [],
    a_new_toleration_comes_with_a_note_about_the_pods_that_exist: [],
    commands_find_a_cluster_by_its_data_directory_when_its_context_is_gone: [],
    up_and_down_work_with_any_server_file_that_a_power_cut_leaves: [],
    a_second_cluster_prints_the_command_that_stops_it_and_a_bare_down_stops_neither: [],
    a_pasted_stop_command_does_not_depend_on_the_environment_of_the_start: [],
    the_suggested_kubectl_command_quotes_its_kubeconfig: [],
    a_data_directory_whose_path_is_not_utf_8_is_refused_before_it_is_made: [],
    a_backup_is_not_restored_to_a_path_that_up_would_refuse: [],
    down_does_not_stop_the_machine_of_a_copied_kubeconfig: [Namespaces],
    down_deletes_no_data_of_another_running_cluster: [],
    down_leaves_the_default_cluster_alone_when_the_named_kubeconfig_has_a_stopped_one: [],
    down_deletes_no_data_of_another_stopped_cluster: [],
    a_pull_without_a_configuration_of_docker_warns_of_nothing: [],
}

const NODE_ADDRESS: [&str; 4] = [
    "kubectl",
    "get",
    "nodes",
    "-ojsonpath={.items[0].status.addresses[?(@.type==\"InternalIP\")].address}",
];
const SERVICE: &str = include_str!("../../../examples/web/service.yaml");

/// Runs `coracle up` on the first host.
fn up_on(hosts: &Hosts, cluster: &mut Cluster, arguments: &[&str]) {
    let program = hosts.on(0, &program(cluster.directory()));
    cluster.run_program(program, &[&["up"], arguments].concat());
}

fn node_address(hosts: &Hosts, cluster: &Cluster) -> String {
    eventually("the node has an address", || {
        let ran = hosts.run_on(0, cluster, &NODE_ADDRESS);
        if ran.code == Some(0) && !ran.stdout.is_empty() {
            Ok(ran.stdout)
        } else {
            Err(ran)
        }
    })
}

fn a_cluster_that_began_on_loopback_names_its_new_address() {
    let hosts = Hosts::new(1);
    let mut cluster = Cluster::not_started();
    up_on(&hosts, &mut cluster, &[]);
    assert!(
        !cluster.output().contains("coracle join"),
        "{}",
        cluster.output()
    );
    let created = hosts.run_on(0, &cluster, &["token", "create"]);
    assert!(
        created
            .stderr
            .contains("other machines cannot reach this cluster yet"),
        "{created:?}"
    );
    cluster.signal("INT");
    up_on(&hosts, &mut cluster, &["--listen", "0.0.0.0:6443"]);
    let output = cluster.output();
    assert!(output.contains("can join at 10.77.0.1:6443"), "{output}");
    let create = Advice::at(&output, "with a token from `coracle");
    let created = hosts.run_on(0, &cluster, &create.arguments());
    assert_eq!(created.stderr, "");
    created.ok();
}

fn only_the_first_start_makes_a_join_token() {
    let hosts = Hosts::new(2);
    let mut first = Cluster::not_started();
    let mut second = Cluster::not_started();
    let restart = |cluster: &mut Cluster| {
        cluster.signal("INT");
        up_on(&hosts, cluster, &[]);
    };
    let invitation = |cluster: &Cluster| {
        cluster
            .output()
            .lines()
            .find(|line| line.contains("--token"))
            .map(str::to_owned)
    };
    up_on(&hosts, &mut first, &["--listen", "0.0.0.0:6443"]);
    let printed = invitation(&first).expect("the first start prints a token");
    restart(&mut first);
    assert_eq!(
        invitation(&first).as_ref(),
        Some(&printed),
        "a start prints the valid token again"
    );
    let join: Vec<&str> = printed.split_whitespace().skip(1).collect();
    second.run_program(hosts.on(1, &program(second.directory())), &join);
    hosts.run_on(0, &first, &["token", "revoke", join[3]]).ok();
    restart(&mut first);
    assert_eq!((invitation(&first), invitation(&second)), (None, None));
    assert_eq!(
        hosts
            .run_on(0, &first, &["token", "list"])
            .ok()
            .lines()
            .count(),
        1,
        "only the heading"
    );
}

fn a_node_has_the_address_of_its_node_ports_wherever_the_cluster_listens() {
    let hosts = Hosts::new(1);
    let example = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/web");
    for (listen, expected) in [
        ("127.0.0.1", "127.0.0.1"),
        ("10.77.0.1", "10.77.0.1"),
        ("0.0.0.0", "10.77.0.1"),
    ] {
        let mut cluster = Cluster::not_started().in_memory();
        up_on(
            &hosts,
            &mut cluster,
            &["--listen", &format!("{listen}:6443"), "-f", example],
        );
        assert_eq!(node_address(&hosts, &cluster), expected, "at {listen}");
        eventually("the node port answers", || {
            let ran = hosts.exec(
                0,
                &[
                    "curl",
                    "-sm5",
                    "--noproxy",
                    "*",
                    &format!("http://{expected}:30080"),
                ],
            );
            if ran.stdout.contains("Hello from express-api") {
                Ok(())
            } else {
                Err(ran)
            }
        });
        let endpoints = hosts
            .run_on(0, &cluster, &["kubectl", "get", "endpoints", "kubernetes"])
            .ok();
        assert!(
            endpoints.contains("10.43.0.1:443"),
            "at {listen}: {endpoints}"
        );
    }
}

fn a_node_does_not_take_the_address_of_a_bridge_of_containers() {
    let hosts = Hosts::new(1);
    let ip = |arguments: &str| {
        hosts
            .exec(0, &arguments.split(' ').collect::<Vec<_>>())
            .ok()
    };
    ip("ip link add coracle0a2a0000 up type bridge");
    ip("ip addr add 10.42.0.129/25 dev coracle0a2a0000");
    for expected in ["10.77.0.1", "127.0.0.1"] {
        let mut cluster = Cluster::not_started();
        up_on(&hosts, &mut cluster, &["--listen", "0.0.0.0:6443"]);
        assert_eq!(node_address(&hosts, &cluster), expected);
        // The second machine is a laptop without a network.
        ip("ip addr flush dev eth0");
    }
}

fn a_node_port_of_another_program_is_not_shown_as_the_address_of_a_service() {
    let mut cluster = Cluster::not_started();
    let other = TcpListener::bind((cluster.ip(), 30080)).expect("the address is this test's");
    cluster.write("service.yaml", SERVICE);
    let listen = format!("{}:0", cluster.ip());
    let manifest = cluster.path("service.yaml");
    cluster.start(&["--listen", &listen, "-f", &manifest.to_string_lossy()]);
    assert!(
        cluster
            .output()
            .contains("node port 30080 is not open here"),
        "{}",
        cluster.output()
    );
    drop(other);
    cluster.signal("INT");
    cluster.start(&[]);
    assert!(
        cluster
            .output()
            .contains(&format!("http://{}:30080", cluster.ip())),
        "{}",
        cluster.output()
    );
}

fn a_new_toleration_comes_with_a_note_about_the_pods_that_exist() {
    const NOTE: &str = "existing pods keep the toleration";
    let mut cluster = Cluster::with(&Options {
        arguments: &["--pod-toleration", "9s"],
        ..Options::default()
    });
    assert!(
        !cluster.output().contains(NOTE),
        "a new cluster has no pods"
    );
    assert!(
        cluster
            .coracle(&["settings", "--pod-toleration", "8s"])
            .stderr
            .contains(NOTE)
    );
    cluster.signal("INT");
    cluster.start(&["--pod-toleration", "7s"]);
    assert!(cluster.output().contains(NOTE), "{}", cluster.output());
}

fn commands_find_a_cluster_by_its_data_directory_when_its_context_is_gone() {
    let mut cluster = Cluster::up();
    // The commands below name no directory, so the data has to be in the default one.
    use_by_default(&cluster, &cluster);
    cluster.write("kubeconfig", "apiVersion: v1\nkind: Config\n");
    assert!(cluster.coracle(&["members"]).ok().contains("leader"));
    assert_eq!(
        cluster.coracle(&["down"]).ok(),
        "Coracle has stopped on this machine.\n"
    );
    assert!(cluster.wait_for_exit().success());
}

fn up_and_down_work_with_any_server_file_that_a_power_cut_leaves() {
    let mut cluster = Cluster::with(&Options {
        arguments: &["--nodes", "0"],
        ..Options::default()
    });
    for remains in ["", &"\0".repeat(300), r#"{"server":"https://127."#] {
        cluster.signal("KILL");
        cluster.write("data/server.json", remains);
        assert_eq!(
            cluster.coracle(&["down", "--data-dir", "data"]).ok(),
            "No cluster was running.\n"
        );
        cluster.write("data/server.json", remains);
        cluster.start(&["--nodes", "0"]);
    }
    assert_eq!(
        cluster.coracle(&["down", "--data-dir", "data"]).ok(),
        "Coracle has stopped on this machine.\n"
    );
    assert!(cluster.wait_for_exit().success());
}

fn a_second_cluster_prints_the_command_that_stops_it_and_a_bare_down_stops_neither() {
    let mut main = Cluster::with(&Options {
        arguments: &["--nodes", "0"],
        ..Options::default()
    });
    use_by_default(&main, &main);
    let mut second = Cluster::not_started().in_memory();
    std::os::unix::fs::symlink(main.kubeconfig(), second.kubeconfig()).expect("a link is created");
    let listen = format!("{}:0", second.ip());
    second.begin(
        program(second.directory()),
        &["up", "--unattended", "--nodes", "0", "--listen", &listen],
    );
    let command = stop_command(&second);
    assert!(
        main.coracle(&["down"])
            .fails()
            .starts_with("error: 2 clusters are running on this machine")
    );
    main.coracle(&command.split(' ').skip(1).collect::<Vec<_>>())
        .ok();
    assert!(second.wait_for_exit().success() && main.has_exited().is_none());
}

fn stop_command(cluster: &Cluster) -> String {
    eventually("it names the command", || {
        let output = cluster.output();
        let line = output.lines().find(|line| line.ends_with("` stops it."));
        line.and_then(|line| line.split('`').nth(1))
            .map(str::to_owned)
            .ok_or(output.clone())
    })
}

/// Starts `up` under its own `$KUBECONFIG`; an empty one means `~/.kube/config`. The shell drops
/// the harness's `--kubeconfig` and `--data-dir`.
fn up_in_a_shell(kubeconfig: &str, options: &str) -> Cluster {
    let mut cluster = Cluster::not_started();
    let mut shell = Command::new("sh");
    let script = format!(
        "exec \"$0\" up --unattended --nodes 0 --listen {}:0 {options}",
        cluster.ip()
    );
    shell.args(["-c", &format!("{script} --docker off --host-network off")]);
    shell
        .arg(program(cluster.directory()).get_program())
        .current_dir(cluster.directory());
    shell
        .env("HOME", cluster.directory())
        .env("KUBECONFIG", kubeconfig)
        .env_remove("XDG_DATA_HOME");
    cluster.begin(shell, &[]);
    cluster
}

fn a_pasted_stop_command_does_not_depend_on_the_environment_of_the_start() {
    let mut main = Cluster::with(&Options {
        arguments: &["--nodes", "0"],
        ..Options::default()
    });
    for (kubeconfig, options) in [("own", "--memory"), ("own", ""), ("", "--memory")] {
        let mut second = up_in_a_shell(kubeconfig, options);
        let command = stop_command(&second);
        main.coracle(&command.split(' ').skip(1).collect::<Vec<_>>())
            .ok();
        assert!(
            main.has_exited().is_none() && second.wait_for_exit().success(),
            "{command}"
        );
    }

    // The user's only cluster, in the default places, needs no options.
    let mut second = up_in_a_shell("", "");
    assert_eq!(stop_command(&second), "coracle down");
    let down = |kubeconfig: &OsStr| {
        let mut command = program(second.directory());
        command.arg("down").env("KUBECONFIG", kubeconfig);
        finish(command)
    };
    let refusal = down(main.kubeconfig().as_os_str()).fails();
    assert!(refusal.contains("2 clusters are running"), "{refusal}");
    down(OsStr::new("")).ok();
    assert!(main.has_exited().is_none() && second.wait_for_exit().success());
}

fn the_suggested_kubectl_command_quotes_its_kubeconfig() {
    let cluster = up_in_a_shell("", "--memory --kubeconfig 'my file'");
    stop_command(&cluster);
    assert!(
        cluster
            .output()
            .contains("Use it: kubectl --kubeconfig 'my file' get pods"),
        "{}",
        cluster.output()
    );
}

fn a_data_directory_whose_path_is_not_utf_8_is_refused_before_it_is_made() {
    let mut cluster = up_in_a_shell("", r"--data-dir $(printf 'caf\351')");
    assert_eq!(
        cluster.wait_for_exit().code(),
        Some(1),
        "{}",
        cluster.output()
    );
    assert!(
        !cluster
            .directory()
            .join(OsStr::from_bytes(b"caf\xe9"))
            .exists()
    );
}

fn a_backup_is_not_restored_to_a_path_that_up_would_refuse() {
    let cluster = Cluster::with(&Options {
        arguments: &["--nodes", "0"],
        ..Options::default()
    });
    cluster.coracle(&["snapshot", "save", "backup"]).ok();
    let directory = cluster.directory().join(OsStr::from_bytes(b"caf\xe9"));
    let mut restore = program(cluster.directory());
    restore
        .args(["snapshot", "restore", "backup", "--data-dir"])
        .arg(&directory)
        .current_dir(cluster.directory());
    let output = restore.output().expect("the program starts");
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("is not UTF-8") && !directory.exists(),
        "{output:?}"
    );
}

fn down_does_not_stop_the_machine_of_a_copied_kubeconfig() {
    let hosts = Hosts::new(2);
    let mut server = Cluster::not_started().in_memory();
    let laptop = Cluster::not_started();
    up_on(
        &hosts,
        &mut server,
        &["--nodes", "0", "--listen", "10.77.0.1:6443"],
    );
    std::fs::copy(server.kubeconfig(), laptop.kubeconfig()).expect("the file is copied");
    assert_eq!(
        hosts.run_on(1, &laptop, &["down"]).ok(),
        "No cluster was running.\n"
    );
    let named = hosts
        .run_on(1, &laptop, &["down", "--context", "coracle"])
        .fails();
    assert!(
        named.contains("which is not served from this machine"),
        "{named}"
    );
    assert!(server.has_exited().is_none());
}

fn down_deletes_no_data_of_another_running_cluster() {
    let kept = Cluster::up();
    let mut named = Cluster::with(&Options {
        memory: true,
        ..Options::default()
    });
    use_by_default(&named, &kept);
    let down = named
        .coracle(&[
            "down",
            "--kubeconfig",
            "kubeconfig",
            "--delete-data",
            "--yes",
        ])
        .ok();
    assert_eq!(down, "Coracle has stopped on this machine.\n");
    kept.get("/api/v1/namespaces");
    assert!(named.wait_for_exit().success() && kept.data_dir().join("ca.crt").exists());
}

fn down_leaves_the_default_cluster_alone_when_the_named_kubeconfig_has_a_stopped_one() {
    let mut kept = Cluster::up();
    let mut named = Cluster::up();
    use_by_default(&named, &kept);
    named.signal("INT");
    let refused = named
        .coracle(&[
            "down",
            "--kubeconfig",
            "kubeconfig",
            "--delete-data",
            "--yes",
        ])
        .fails();
    assert!(
        refused.starts_with("error: the cluster has its data in "),
        "{refused}"
    );
    assert_eq!(
        named.coracle(&["down", "--kubeconfig", "kubeconfig"]).ok(),
        "No cluster was running.\n"
    );
    named.write("empty", "apiVersion: v1\nkind: Config\n");
    assert_eq!(
        named.coracle(&["down", "--kubeconfig", "empty"]).ok(),
        "No cluster was running.\n"
    );
    assert!(kept.has_exited().is_none() && kept.data_dir().join("ca.crt").exists());
}

fn down_deletes_no_data_of_another_stopped_cluster() {
    let mut kept = Cluster::up();
    let mut named = Cluster::with(&Options {
        memory: true,
        ..Options::default()
    });
    use_by_default(&named, &kept);
    kept.signal("INT");
    let down = named
        .coracle(&[
            "down",
            "--kubeconfig",
            "kubeconfig",
            "--delete-data",
            "--yes",
        ])
        .ok();
    assert_eq!(down, "Coracle has stopped on this machine.\n");
    assert!(named.wait_for_exit().success() && kept.data_dir().join("ca.crt").exists());
}

/// Makes the data directory of `owner` the default one for the commands of `user`.
fn use_by_default(user: &Cluster, owner: &Cluster) {
    let usual = user.path(".local/share");
    std::fs::create_dir_all(&usual).expect("cannot create a directory");
    std::os::unix::fs::symlink(owner.data_dir(), usual.join("coracle")).expect("a link is created");
}

fn a_pull_without_a_configuration_of_docker_warns_of_nothing() {
    let cluster = Cluster::up();
    cluster.create_pod("tool", &format!("{}:1/tool:1", cluster.ip()), json!({}));
    cluster.wait(
        "the pull failed",
        "/api/v1/namespaces/default/pods/tool",
        |pod| pod["status"]["containerStatuses"][0]["state"]["waiting"]["message"].is_string(),
    );
    assert!(!cluster.output().contains("docker"), "{}", cluster.output());
}

fn a_member_survives_a_failure_to_create_its_join_token() {
    let hosts = Hosts::new(1);
    let mut cluster = Cluster::not_started();
    coracle_disk::DataDirectory::open(&cluster.data_dir(), None).expect("it is created");
    std::fs::create_dir_all(cluster.data_dir().join("invitation.token"))
        .expect("a directory takes the file's place");
    up_on(&hosts, &mut cluster, &["--listen", "0.0.0.0:6443"]);
    let create = Advice::at(&cluster.output(), "No join token was created");
    hosts.run_on(0, &cluster, &create.arguments()).ok();
}

fn a_service_prints_no_token() {
    let hosts = Hosts::new(1);
    let mut cluster = Cluster::not_started();
    let program = hosts.on(0, &program(cluster.directory()));
    cluster.begin(program, &["up", "--unattended", "--listen", "0.0.0.0:6443"]);
    let output = eventually("the member is up", || {
        let output = cluster.output();
        if output.contains("Use it:") {
            Ok(output)
        } else {
            Err(output)
        }
    });
    assert!(!output.contains("--token"), "{output}");
}

fn a_restarted_member_keeps_an_option_until_it_is_reset() {
    let mut cluster = Cluster::not_started();
    let log = cluster.path("audit.log");
    let listen = format!("{}:0", cluster.ip());
    let mut is_audited = |arguments: &[&str]| {
        cluster.start(arguments);
        cluster.get("/api/v1/namespaces");
        cluster.signal("INT");
        std::fs::remove_file(&log).is_ok()
    };
    assert!(is_audited(&[
        "--listen",
        &listen,
        "--audit-log",
        &log.to_string_lossy()
    ]));
    assert!(is_audited(&[]));
    assert!(!is_audited(&["--reset", "audit-log"]));
}
