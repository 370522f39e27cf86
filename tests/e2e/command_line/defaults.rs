//! What commands do without options must neither lose data nor expose it.

use std::fs;

use serde_json::{Value, json};

use crate::harness::{Advice, Cluster, CommandOutput, Guest, PASSPHRASE, Registry, eventually};
use crate::tests;

tests! {
    a_member_has_no_join_token_in_its_arguments: [],
    commands_find_the_context_in_a_later_file_of_the_list: [],
    a_job_has_the_data_of_the_program_with_its_name: [],
    running_again_changes_only_what_it_names: [],
    each_setting_of_an_earlier_run_can_be_removed: [],
    running_again_keeps_what_was_patched: [],
    the_image_of_a_running_program_is_not_removed: [],
    revoking_a_mistyped_user_fails: [],
    a_host_opens_no_node_port_but_keeps_that_of_an_earlier_run: [],
    a_new_claim_is_replicated_and_an_existing_one_keeps_its_class: [],
    a_tag_that_is_pushed_again_rolls_out: [Registry],
    no_text_of_others_controls_the_terminal: [],
    an_editor_gets_no_privileged_pod_until_an_administrator_allows_it: [Kubectl],
}

const WEB: &str = "run coracle.dev/examples/web:v1 --port 3000
    -e DB_HOST=db -e DB_USER=express -e DB_PASSWORD=correct-horse";

fn coracle(cluster: &Cluster, line: &str) -> CommandOutput {
    cluster.coracle(&line.split_whitespace().collect::<Vec<_>>())
}

fn node_port(cluster: &Cluster) -> Option<u64> {
    let service = cluster.get("/api/v1/namespaces/default/services/web");
    service["spec"]["ports"][0]["nodePort"].as_u64()
}

fn a_member_has_no_join_token_in_its_arguments() {
    let cluster = Cluster::up();
    let token = coracle(&cluster, "token create").ok();
    let member = cluster.joined(token.trim(), &[]);
    let arguments = fs::read_to_string(format!("/proc/{}/cmdline", member.pid())).unwrap();
    assert!(arguments.contains("join"), "{arguments}");
    assert!(!arguments.contains(token.trim()), "{arguments}");
}

fn commands_find_the_context_in_a_later_file_of_the_list() {
    let cluster = Cluster::up();
    let list = std::env::join_paths([cluster.path("missing"), cluster.kubeconfig()]).unwrap();
    for name in ["list", "kubeconfig"] {
        let mut command = cluster.coracle_command(&[name]);
        command.env("KUBECONFIG", &list);
        crate::harness::finish(command).ok();
    }
    assert!(!cluster.path("missing").exists());
}

fn a_job_has_the_data_of_the_program_with_its_name() {
    let cluster = Cluster::up();
    coracle(&cluster, &format!("{WEB} --name todo")).ok();
    cluster
        .coracle(&["sql", "deployment/todo", "CREATE TABLE items (title)"])
        .ok();

    cluster.write("task.wat", &Guest::new().sleep(1_000).forever().wat());
    let mut job = cluster.coracle_command(&["run", "task.wat", "--job", "--name", "todo"]);
    let mut job = job.spawn().unwrap();
    let pod = eventually("the Job has a pod", || {
        let pods = cluster.get("/api/v1/namespaces/default/pods?labelSelector=job-name");
        let name = pods["items"][0]["metadata"]["name"].as_str();
        name.map(|name| format!("pod/{name}"))
            .ok_or("there is none")
    });
    let selected = cluster.coracle(&["sql", &pod, "SELECT title FROM items"]);
    job.kill().and_then(|()| job.wait()).unwrap();
    selected.ok();
}

const DEPLOYMENT: &str = "/apis/apps/v1/namespaces/default/deployments/idle";

/// Starts a cluster with the Secrets `login` and `tls`, and writes the program `idle.wat`.
fn with_idle_program() -> Cluster {
    let cluster = Cluster::up();
    cluster.write("idle.wat", &Guest::new().sleep(1_000).forever().wat());
    for secret in ["secret/login", "secret/tls"] {
        cluster.create(secret, json!({"stringData": {"PASSWORD": "tulip"}}));
    }
    cluster
}

fn idle_container(cluster: &Cluster) -> Value {
    cluster.get(DEPLOYMENT)["spec"]["template"]["spec"]["containers"][0].take()
}

const IDLE_SETTINGS: &str = "--no-service --secret tls:/tls --secret login -e MODE=$(private)
    -e EMPTY= --memory 64Mi --cpu 0.5 --fuel 10G --volume /data -- --require-login $1";

fn running_again_changes_only_what_it_names() {
    let cluster = with_idle_program();
    let run = |options: &str| coracle(&cluster, &format!("run idle.wat {options}")).ok();
    run(IDLE_SETTINGS);
    let template = || cluster.get(DEPLOYMENT)["spec"]["template"].take();
    let first = template();
    run("--replicas 2");
    assert_eq!(template(), first);

    let mut expected = idle_container(&cluster);
    expected["env"][0]["value"] = "public".into();
    expected["resources"]["limits"]["memory"] = "32Mi".into();
    let mounts = expected["volumeMounts"].as_array_mut().unwrap();
    mounts.push(json!({"name": "data-1", "mountPath": "/more"}));
    run("-e MODE=public --memory 32Mi --volume /more");
    assert_eq!(idle_container(&cluster), expected);
    assert_eq!(cluster.names("pvc").len(), 2);
    let again = run("");
    assert!(again.contains("deployment.apps/idle unchanged"), "{again}");

    coracle(&cluster, &format!("{WEB} --internal")).ok();
    for options in ["", "--replicas 2"] {
        coracle(
            &cluster,
            &format!("run coracle.dev/examples/web:v1 {options}"),
        )
        .ok();
        assert_eq!(node_port(&cluster), None);
    }
    coracle(&cluster, &format!("{WEB} --publish")).ok();
    assert!(node_port(&cluster).is_some());
}

fn each_setting_of_an_earlier_run_can_be_removed() {
    let cluster = with_idle_program();
    let run = |options: &str| coracle(&cluster, &format!("run idle.wat {options}"));
    run("--no-service").ok();
    let plain = idle_container(&cluster);
    run(IDLE_SETTINGS).ok();
    assert!(
        run("--unset secret=logn")
            .fails()
            .contains("no Secret logn")
    );

    run("--unset secret=login --unset env=EMPTY").ok();
    let container = idle_container(&cluster);
    assert_eq!(container["envFrom"], Value::Null);
    assert_eq!(container["env"].as_array().unwrap().len(), 1);
    assert_eq!(container["volumeMounts"][0]["mountPath"], "/tls");

    let rest = ["args", "env", "secret", "volume", "memory", "cpu", "fuel"];
    run(&rest.map(|it| format!("--unset {it}")).join(" ")).ok();
    assert_eq!(idle_container(&cluster), plain);

    run(&format!("--replicas 2 {IDLE_SETTINGS}")).ok();
    run("--reset --no-service").ok();
    assert_eq!(idle_container(&cluster), plain);
    assert_eq!(cluster.get(DEPLOYMENT)["spec"]["replicas"], 1);
    assert_eq!(cluster.names("pvc").len(), 1);
}

fn running_again_keeps_what_was_patched() {
    let cluster = with_idle_program();
    let run = |options: &str| coracle(&cluster, &format!("run idle.wat {options}"));
    run("--no-service --secret login").ok();
    let mut container = idle_container(&cluster);
    container["env"] = json!([{"name": "A", "value": "1"}, {"name": "B", "value": "$(A)"}]);
    let sources = container["envFrom"].as_array_mut().unwrap();
    sources.push(json!({"prefix": "TLS_", "secretRef": {"name": "tls"}}));
    let template = json!({"spec": {"containers": [container]}});
    cluster.patch("deployment/idle", json!({"spec": {"template": template}}));

    run("--replicas 2").ok();
    assert_eq!(idle_container(&cluster), container);
    assert!(run("--unset env=A").fails().contains("another tool"));
}

fn the_image_of_a_running_program_is_not_removed() {
    let mut cluster = with_idle_program();
    coracle(&cluster, "image import idle:1 idle.wat").ok();
    coracle(&cluster, "run idle:1 --no-service").ok();
    let refusal = coracle(&cluster, "image remove idle:1").fails();
    assert!(refusal.contains("deployments.apps/idle"), "{refusal}");

    cluster.signal("KILL");
    let refusal = coracle(&cluster, "image remove idle:1 --data-dir data").fails();
    assert!(refusal.contains("only the running cluster"), "{refusal}");

    cluster.start(&[]);
    coracle(&cluster, "delete idle").ok();
    coracle(&cluster, "image remove idle:1").ok();
}

fn revoking_a_mistyped_user_fails() {
    let cluster = Cluster::up();
    coracle(&cluster, "user add joanna").ok();
    let refusal = coracle(&cluster, "user revoke johanna").fails();
    assert!(
        refusal.contains("known users are: \"joanna\"."),
        "{refusal}"
    );
    coracle(&cluster, "user revoke joanna").ok();

    // An earlier version has recorded no name.
    cluster.apply(
        "{apiVersion: rbac.authorization.k8s.io/v1, kind: RoleBinding, metadata: {name: ann},
        roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: view},
        subjects: [{kind: User, name: ann}]}",
    );
    for user in ["ann", "joe --force", "joe"] {
        coracle(&cluster, &format!("user revoke {user}")).ok();
    }
}

fn a_host_opens_no_node_port_but_keeps_that_of_an_earlier_run() {
    let mut cluster = Cluster::not_started();
    let any_port = format!("{}:0", cluster.ip());
    cluster.start(&["--listen", &any_port, "--ingress-http", &any_port]);
    let run = |options: &str| coracle(&cluster, &format!("{WEB} {options}")).ok();
    run("");
    run("--host web.example.com");
    assert_eq!(node_port(&cluster), None);

    run("--host web.example.com --publish");
    let port = node_port(&cluster).unwrap();
    run("--host web.example.com");
    assert_eq!(node_port(&cluster), Some(port));
    let again = run("");
    assert!(again.contains("http://web.example.com:"), "{again}");
}

fn a_new_claim_is_replicated_and_an_existing_one_keeps_its_class() {
    let cluster = Cluster::up();
    let class = |name: &str| cluster.field(&format!("pvc/{name}"), "/spec/storageClassName");
    coracle(&cluster, &format!("{WEB} --volume /data")).ok();
    assert_eq!(class("web"), "replicated");
    let status = coracle(&cluster, "status").reported();
    assert!(
        status.contains("No scheduled backup: default/web."),
        "{status}"
    );
    let _disk = cluster.other_disk("nas");
    cluster.write("passphrase", PASSPHRASE);
    let schedule = Advice::at(&status, "Schedule backups with").fill("DIR", "nas");
    schedule.fill("FILE", "passphrase").run(&cluster).ok();

    let old = format!("{WEB} --name old --volume /data");
    coracle(&cluster, &format!("{old} --volume-class local")).ok();
    coracle(&cluster, &old).ok();
    assert_eq!(class("old"), "local");
}

fn a_tag_that_is_pushed_again_rolls_out() {
    let registry = Registry::open();
    let cluster = Cluster::up();
    let run = format!("run {}/idle:1 --no-service", registry.host);
    for version in ["first", "second"] {
        let program = Guest::new().print(&format!("{version}\n"));
        let program = program.sleep(1_000).forever();
        registry.push("idle:1", &program.wat()).ok();
        coracle(&cluster, &run).ok();
        super::develop::until_contains(version, || coracle(&cluster, "logs idle").stdout);
    }
    let again = coracle(&cluster, &run).ok();
    assert!(again.contains("deployment.apps/idle unchanged"), "{again}");
}

fn no_text_of_others_controls_the_terminal() {
    const HOSTILE: &str = "a\u{1b}[2Jb\u{202e}";
    let cluster = Cluster::up();
    cluster
        .coracle(&["token", "create", "--description", HOSTILE])
        .ok();
    let containers = json!([{"name": "c", "image": "a\u{202e}"}]);
    let spec = json!({"schedulerName": "none", "containers": containers});
    cluster.create("pod/odd", json!({"spec": spec}));
    coracle(&cluster, WEB).ok();
    let planted = format!(
        "CREATE TABLE t (x);
         CREATE TRIGGER r BEFORE INSERT ON t BEGIN SELECT RAISE(FAIL, '{HOSTILE}'); END;
         INSERT INTO t VALUES (1)"
    );
    for text in [
        coracle(&cluster, "token list").ok(),
        coracle(&cluster, "list").ok(),
        cluster
            .coracle(&["sql", "deployment/web", &planted])
            .fails(),
    ] {
        assert!(text.contains("\\u{202e}"), "{text:?}");
        assert!(!text.contains(['\u{1b}', '\u{202e}']), "{text:?}");
    }
}

fn an_editor_gets_no_privileged_pod_until_an_administrator_allows_it() {
    const RUN: &str = "--as ann run p --image=i --privileged --dry-run=server";
    let cluster = Cluster::up();
    cluster.kubectl("create rolebinding ann --clusterrole edit --user ann");
    // The role gets its rules a moment after the start.
    let error = super::develop::until_contains("PodSecurity", || cluster.kubectl_fails(RUN));
    Advice::at(&error, "or allow it with").run(&cluster).ok();
    cluster.kubectl(RUN);
}
