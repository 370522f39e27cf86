//! Following the commands that messages advise, where no other test provokes the message.

pub(crate) mod containers;
pub(crate) mod machine;
pub(crate) mod repairs;
pub(crate) mod workloads;

use std::fs;

use rustix::process::Signal;
use serde_json::json;

use super::develop::{Dev, until_contains};
use crate::data::kept_files::local_claim;
use crate::harness::{
    Advice, Cluster, CommandOutput, Guest, Options, User, eventually, finish, http_get,
};
use crate::tests;

tests! {
    a_mistyped_name_leads_to_the_list_of_names: [],
    an_empty_cluster_leads_to_its_first_workloads: [],
    a_client_without_credentials_is_led_to_them: [],
    a_member_is_added_and_removed_by_following_the_messages: [Kubectl, Members(2)],
    a_cargo_project_is_run_with_dev_instead_of_run: [WasmTargets],
    a_database_is_taken_along_to_another_account_as_the_error_advises: [],
    a_pod_starts_after_each_step_that_why_advises: [Kubectl],
    a_held_workload_continues_as_why_advises: [Kubectl],
    a_stuck_deletion_finishes_as_why_advises: [Kubectl],
    an_administrator_shares_a_host_and_grants_a_role_as_advised: [Kubectl],
}

const IMAGE: &str = "localhost:1/idle:1";
/// How many Secrets the removal of a member names.
const SECRETS_SHOWN: usize = 40;

fn coracle(user: &User, line: &str) -> CommandOutput {
    user.coracle(&line.split(' ').collect::<Vec<_>>())
}

fn why(user: &User, object: &str) -> String {
    user.coracle(&["why", object]).stdout
}

fn idle_program() -> String {
    Guest::new().sleep(1000).forever().wat()
}

fn with_idle_image() -> Cluster {
    let cluster = Cluster::up();
    cluster.import(IMAGE, &idle_program());
    cluster
}

fn without_a_node() -> Cluster {
    Cluster::with(&Options {
        arguments: &["--nodes", "0", "--name", "desk"],
        ..Options::default()
    })
}

fn a_mistyped_name_leads_to_the_list_of_names() {
    let cluster = without_a_node();
    let error = |line: &str| coracle(&cluster, line).fails();
    cluster.create_deployment("shop", IMAGE);
    coracle(&cluster, "token create --description laptop").ok();
    let check = |advice: Advice, name: &str| {
        let list = advice.run(&cluster).ok();
        assert!(list.contains(name), "{list}");
    };
    let unknown = error("delete web");
    check(Advice::at(&unknown, "was not found; `coracle list"), "shop");
    let unknown = error("token revoke abcdef");
    check(Advice::at(&unknown, "; `coracle token list"), "laptop");
    let unknown = error("members transfer-leader 9");
    check(Advice::at(&unknown, "no such member;"), "desk");
    let unknown = error("members remove table");
    check(Advice::at(&unknown, "no member is named"), "desk");
    let unknown = error("kubeconfig --server table");
    check(Advice::at(&unknown, "no member is named"), "desk");
    let unknown = error("volume purge a --yes");
    let kept = Advice::at(&unknown, "no kept files have the ID");
    kept.run(&cluster).ok();
}

fn an_empty_cluster_leads_to_its_first_workloads() {
    let cluster = Cluster::up();
    cluster.write("once.wat", &Guest::new().print("done\n").exit(0).wat());
    cluster.write(
        "map.yaml",
        "{apiVersion: v1, kind: ConfigMap, metadata: {name: map}}",
    );
    let here = coracle(&cluster, "list").ok();
    let anywhere = coracle(&cluster, "list -A").ok();
    for run in [
        Advice::at(&here, "No workloads in the namespace"),
        Advice::at(&anywhere, "No workloads; `coracle run"),
    ] {
        let output = run.with("once.wat --job").run(&cluster).ok();
        assert!(output.contains("done"), "{output}");
    }
    let error = coracle(&cluster, "run map.yaml").fails();
    for apply in [
        Advice::at(&error, "pass a manifest or a Compose file to").with("map.yaml"),
        Advice::at(&anywhere, "`coracle run` and `coracle apply").with("-f map.yaml"),
        Advice::at(&here, "` create them, and `-A`").with("-f map.yaml"),
    ] {
        apply.run(&cluster).ok();
        cluster.delete("configmap/map");
    }
}

fn a_client_without_credentials_is_led_to_them() {
    let cluster = without_a_node();
    let error = http_get(&cluster.address(), "/").unwrap_err();
    let credentials = Advice::at(&error, "Use https://;").run(&cluster).ok();
    assert!(credentials.contains("CORACLE_CA"), "{credentials}");

    let error = cluster
        .http()
        .refusal_of_a_page("/coracle/v1/dashboard/links");
    let dashboard = Advice::at(&error, "a browser cannot create a link");
    let link = dashboard.run(&cluster).ok();
    assert!(link.starts_with("http"), "{link}");
}

fn a_member_is_added_and_removed_by_following_the_messages() {
    let a = Cluster::with(&Options {
        arguments: &["--name", "a"],
        ..Options::default()
    });
    let join = format!("join {} --data-dir data", a.address());
    let error = coracle(&User::new(), &join).fails();
    let token = Advice::at(&error, "get a token with").run(&a).ok();
    let mut b = a.joined(token.trim(), &["--name", "b"]);
    local_claim(&a, "notes", "b");
    local_claim(&a, "drafts", "b");
    for number in 0..=SECRETS_SHOWN {
        a.create(&format!("secret/login-{number}"), json!({}));
    }

    let warning = coracle(&a, "members remove b").fails();
    Advice::at(&warning, "move each one first")
        .fill("CLAIM", "notes")
        .fill("NAMESPACE", "default")
        .fill("NODE", "a")
        .run(&a)
        .ok();
    let removal = coracle(&a, "members remove b --yes");
    let secrets = Advice::at(&removal.stderr, " more: kubectl get secrets");
    let secrets = secrets.run(&a).ok();
    assert_eq!(secrets.matches("login-").count(), SECRETS_SHOWN + 1);
    let delete = Advice::awaited(|| why(&a, "pvc/drafts"), "Only if you have no backup");
    delete.run(&a).ok();
    a.until_gone("pvc/drafts");
    b.wait_for_exit();
    let delete = Advice::at(&b.output(), "delete its data: `coracle down");
    delete.with("--yes").run(&b).ok();
    assert!(!b.data_dir().exists());

    let replace = Advice::at(&removal.stderr, "If it is lost or no longer yours");
    let replaced = replace.with("--yes").run(&a).ok();
    let print = Advice::at(&replaced, "` on a member prints a new one");
    a.write("copy", &print.run(&a).ok());
    coracle(&a, "list --kubeconfig copy").ok();
    let add_user = Advice::at(&replaced, "Run `coracle user add");
    add_user.with("jane").run(&a).ok();
    let save = Advice::at(&replaced, "Backups get a new key too");
    save.with("a.backup").run(&a).ok();

    fs::create_dir(a.path("backups")).unwrap();
    let schedule = format!("settings --backup-dir backups {}", a.passphrase_option());
    let scheduled = coracle(&a, &schedule).ok();
    let status = Advice::at(&scheduled, "` shows whether the backups need attention");
    until_contains("last complete one", || status.run(&a).reported());
}

fn a_cargo_project_is_run_with_dev_instead_of_run() {
    let cluster = Cluster::up();
    fs::create_dir_all(cluster.path("project/src")).unwrap();
    cluster.write(
        "project/Cargo.toml",
        "package = {name = 'idle', edition = '2024'}\nworkspace = {}",
    );
    let source = r#"fn main() {
        let listener = std::net::TcpListener::bind("0.0.0.0:8080").unwrap();
        println!("listening");
        listener.incoming().for_each(drop);
    }"#;
    cluster.write("project/src/main.rs", source);
    let error = coracle(&cluster, "run project/Cargo.toml").fails();
    let advice = Advice::at(&error, "is not a program; run");
    assert_eq!(advice.arguments(), ["dev"]);
    let dev = Dev::in_project(&cluster, &[]);
    until_contains("listening", || dev.output());
    dev.leaves_nothing_after(Signal::INT);

    let mut build = Advice::at(&error, "in its directory, or build it with").command(&cluster);
    build.current_dir(cluster.path("project"));
    build.env_remove("CARGO_TARGET_DIR");
    finish(build).ok();
    coracle(&cluster, "run project/target/wasm32-wasip2/debug/idle.wasm").ok();
}

fn a_database_is_taken_along_to_another_account_as_the_error_advises() {
    let cluster = with_idle_image();
    cluster.create_deployment("web", IMAGE);
    cluster.until_ready("deployment/web");
    let sql = |text| cluster.coracle(&["sql", "deployment/web", text]);
    sql("CREATE TABLE items AS SELECT 'tea' AS name").ok();
    cluster.create("serviceaccount/web", json!({}));
    let template = json!({"spec": {"serviceAccountName": "web"}});
    cluster.patch("deployment/web", json!({"spec": {"template": template}}));

    let error = sql("SELECT * FROM items").fails();
    for step in [
        Advice::at(&error, "To take the database along"),
        Advice::at(&error, ".db` and `coracle sql"),
    ] {
        step.run(&cluster).ok();
    }
    assert!(sql("SELECT * FROM items").ok().contains("tea"));
}

fn a_pod_starts_after_each_step_that_why_advises() {
    let cluster = Cluster::up();
    cluster.write("idle.wat", &idle_program());
    let node = format!("node/{}", cluster.names("nodes")[0]);
    cluster.patch(&node, json!({"spec": {"unschedulable": true}}));
    let uncordon = Advice::awaited(|| why(&cluster, &node), "Uncordon it.");
    uncordon.run(&cluster).ok();

    let source = json!({"secretKeyRef": {"name": "login", "key": "password"}});
    let variables = [json!({"name": "PASSWORD", "valueFrom": source})];
    let container = json!({"name": "main", "image": IMAGE, "env": variables});
    cluster.create("pod/web", json!({"spec": {"containers": [container]}}));
    let explain = || why(&cluster, "pod/web");
    let import = Advice::awaited(explain, "Or import the image on any member");
    import.fill("FILE", "idle.wat").run(&cluster).ok();
    let create = Advice::awaited(explain, "the pod then starts automatically");
    create.fill("KEY=VALUE", "user=jane").run(&cluster).ok();
    let describe = Advice::awaited(explain, "Add the key, or use an existing one");
    assert!(describe.run(&cluster).ok().contains("user:"));
    cluster.patch("secret/login", json!({"stringData": {"password": "horse"}}));
    cluster.until_ready("pod/web");

    let volumes = [json!({"name": "data", "persistentVolumeClaim": {"claimName": "absent"}})];
    cluster.create_pod("db", IMAGE, json!({"volumes": volumes}));
    cluster.create_pod("lost", IMAGE, json!({"nodeName": "absent"}));
    let spec = json!({"selector": {"app": "absent"}, "ports": [{"port": 80}]});
    cluster.create("service/web", json!({"spec": spec}));
    for advice in [
        Advice::awaited(
            || why(&cluster, "pod/lost"),
            "Set spec.nodeName to another node",
        ),
        Advice::awaited(
            || why(&cluster, "pod/db"),
            "Create the claim, or use an existing one",
        ),
        Advice::awaited(
            || why(&cluster, "service/web"),
            "Compare the selector with the labels",
        ),
    ] {
        advice.run(&cluster).ok();
    }
}

fn a_held_workload_continues_as_why_advises() {
    let cluster = with_idle_image();
    let spec = json!({"restartPolicy": "Never", "containers": [{"name": "main", "image": IMAGE}]});
    let spec = json!({"suspend": true, "template": {"spec": spec}});
    cluster.create("job/later", json!({"spec": spec}));
    let resume = Advice::awaited(|| why(&cluster, "job/later"), "kubectl patch ");
    resume.run(&cluster).ok();
    assert_eq!(cluster.field("job/later", "/spec/suspend"), "false");

    cluster.create_deployment("web", IMAGE);
    cluster.until_ready("deployment/web");
    cluster.patch("deployment/web", json!({"spec": {"paused": true}}));
    cluster.import(
        "crashing:1",
        &Guest::new().print("no database\n").exit(1).wat(),
    );
    cluster.set_image("deployment/web", "web", "crashing:1");
    let explain = || why(&cluster, "deployment/web");
    let resume = Advice::awaited(explain, "The rollout is paused");
    resume.run(&cluster).ok();
    let events = || cluster.events("reason=BackOff");
    let logs = Advice::awaited(events, "for the logs of its first failure");
    assert_eq!(logs.run(&cluster).ok(), "no database\n");
    let undo = Advice::awaited(explain, "kubectl rollout undo ");
    undo.run(&cluster).ok();
    cluster.until_ready("deployment/web");

    let changed = coracle(&cluster, "settings --pod-toleration 1m");
    let restart = Advice::at(&changed.stderr, "existing pods keep the toleration");
    restart.with("deployment/web").run(&cluster).ok();
    cluster.until_ready("deployment/web");
}

fn a_stuck_deletion_finishes_as_why_advises() {
    let cluster = with_idle_image();
    local_claim(&cluster, "notes", &cluster.names("nodes")[0]);
    let volumes = [json!({"name": "data", "persistentVolumeClaim": {"claimName": "notes"}})];
    cluster.create_pod("reader", IMAGE, json!({"volumes": volumes}));
    cluster.until_ready("pod/reader");
    cluster.patch(
        "pod/reader",
        json!({"metadata": {"finalizers": ["example.com/gone"]}}),
    );
    cluster.request("DELETE", "pvc/notes", &json!({})).ok();

    let explain = || why(&cluster, "pvc/notes");
    let delete = Advice::awaited(explain, "Delete the pod if you no longer need its data");
    delete.with("--wait=false").run(&cluster).ok();
    let explain = || why(&cluster, "pod/reader");
    let edit = Advice::awaited(explain, "Remove a finalizer only if");
    // The node may still be updating the pod, which would make the edit a conflict.
    eventually("the finalizer is removed", || {
        let mut command = edit.command(&cluster);
        command.env("KUBE_EDITOR", "sed -i.old /example.com.gone/d");
        let edited = finish(command);
        (edited.code == Some(0)).then_some(()).ok_or(edited)
    });
    cluster.until_gone("pod/reader");
    cluster.until_gone("pvc/notes");
}

fn an_administrator_shares_a_host_and_grants_a_role_as_advised() {
    let mut cluster = Cluster::not_started();
    let any_port = format!("{}:0", cluster.ip());
    cluster.start(&["--listen", &any_port, "--ingress-http", &any_port]);
    cluster.kubectl("create namespace shop");
    cluster.kubectl("create ingress web --rule=example.com/*=web:80");
    let second = "create ingress web -n shop --rule=example.com/shop*=web:80";
    let error = cluster.kubectl_fails(second);
    let share = Advice::at(&error, "an administrator can share it with");
    share.run(&cluster).ok();
    cluster.kubectl(second);

    let added = coracle(&cluster, "user add jane").ok();
    let grant = Advice::at(&added, "Roles decide what the user may do");
    let grant = grant.with("jane --clusterrole view --user jane");
    grant.run(&cluster).ok();
    coracle(&cluster, "list --kubeconfig jane.kubeconfig").ok();

    let create = "create configmap own --kubeconfig jane.kubeconfig";
    cluster.kubectl_fails(create);
    let grant = Advice::at(&added, "grants one everywhere, and");
    let grant = grant.with("jane --clusterrole edit --user jane");
    grant.run(&cluster).ok();
    cluster.kubectl(create);
}
